//! When Machines have used their dependencies while faults were injected.

use serde::{Deserialize, Serialize};

use super::link::Link;
use crate::id::{AppName, MachineId, NodeNumber, OrgId};

/// The server's end of a connection that a Machine has opened.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Dependency {
    /// `None` for a host outside the cluster.
    pub app: Option<AppName>,
    /// Several, if the proxy has yet to choose one of them.
    pub machines: Vec<(MachineId, NodeNumber)>,
    /// The numbers of the faults between apps that applied to the connection.
    pub faults: Vec<u64>,
}

/// In microseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    pub from_us: u64,
    pub until_us: u64,
}

/// A fault between a Machine and one of its dependencies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DependencyFault {
    pub machine: MachineId,
    /// The organization of that Machine.
    pub org: OrgId,
    /// `None` for a host outside the cluster.
    pub dependency: Option<AppName>,
    pub fault: Link,
    pub is_momentary: bool,
    /// When the Machine used the dependency under the fault.
    pub periods: Vec<Period>,
}

impl Period {
    pub fn intersection(self, other: Self) -> Option<Self> {
        let common =
            Self { from_us: self.from_us.max(other.from_us), until_us: self.until_us.min(other.until_us) };
        (common.from_us <= common.until_us).then_some(common)
    }
}

impl DependencyFault {
    /// Packets do not show for which request a Machine calls its dependency, so the sentence leaves that open.
    pub fn cause(&self) -> Link {
        let dependency = self.dependency.as_ref().map_or("a host outside the cluster", AppName::as_str);
        let when = if self.is_momentary { "just after" } else { "under" };
        let Link { to, text } = &self.fault;
        Link { to: *to, text: format!("during the request, its Machine used {dependency} {when} {text}") }
    }
}
