//! What the run without faults shows of a project: its Machines, and what they have called.

use serde::{Deserialize, Serialize};
use skein_model::dependency_use::{Callee, DependencyUse};
use skein_model::{AppName, NodeName, ProcessGroup, RegionCode};

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Topology {
    /// The Machines of the scenario's apps, ordered by app and node.
    pub members: Vec<Member>,
    /// `None` if the nodes can't see the connections of Machines.
    pub dependencies: Option<Vec<DependencyUse>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub app: AppName,
    pub group: ProcessGroup,
    pub region: RegionCode,
    pub node: NodeName,
    pub has_volume: bool,
    /// Whether it stands for an existing server.
    pub is_external: bool,
}

impl Topology {
    pub(super) fn uses(&self) -> &[DependencyUse] {
        self.dependencies.as_deref().unwrap_or_default()
    }

    /// Says what parallel runs might share beyond their clusters, if there is anything.
    pub fn shared_state(&self) -> Option<String> {
        let Some(uses) = &self.dependencies else {
            return Some("this cluster does not show which hosts its Machines contact".to_owned());
        };
        let is_external =
            |app: &AppName| self.members.iter().any(|member| member.app == *app && member.is_external);

        let contact = uses.iter().find_map(|DependencyUse { caller, callee, .. }| match callee {
            Callee::Host { name, address } => {
                let host = name.clone().unwrap_or_else(|| address.to_string());
                Some(format!("{caller} has contacted {host}, a host outside the cluster"))
            }
            Callee::App { name, .. } => {
                is_external(name).then(|| format!("{caller} has contacted {name}, an external Machine"))
            }
        });
        // The load reaches an external Machine through the proxy, and no other Machine need call it.
        let external = self.members.iter().find(|member| member.is_external);
        contact.or(external.map(|member| format!("{} is an external Machine", member.app)))
    }
}
