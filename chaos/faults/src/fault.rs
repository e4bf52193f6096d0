//! A fault of any family, as JSON has it.

use std::fmt;
use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};
use skein_model::random::Seed;
use skein_testbed::{NodeSpec, Testbed, TestbedError};

use crate::error::ChaosError;
use crate::family::{Family, Resolution};
use crate::inventory::KnownMachine;
use crate::kinds::certificate::Expire;
use crate::kinds::connection::{ConnectionFault, Connections};
use crate::kinds::inside::{Inside, NodeFault};
use crate::kinds::link::{AppLink, Link, LinkFault};
use crate::kinds::machine::{Machine, MachineFault};
use crate::kinds::node::{Node, ProcessFault};
use crate::place::{self, Place};

/// Each `node` is a list with commas of nodes, regions, `leader` and `random`. An injected fault has only nodes there.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Fault {
    /// A node's process is killed (SIGKILL). Healing starts the node again.
    Kill { node: String },
    /// A node's process is stopped (SIGSTOP). Healing resumes it (SIGCONT).
    Pause { node: String },
    /// A node is drained, terminated and started again. This fault needs no healing.
    Restart { node: String },
    /// A node is restarted with a copy of its cluster store that lacks the changes of the last seconds. This fault
    /// needs no healing.
    Restore { node: String },
    /// A second process is started from a copy of a node's data directory, and has to be refused. This fault needs no
    /// healing.
    Clone { node: String },
    /// An actor of a node is killed, and its supervisor has to restart it. This fault needs no healing.
    CrashActor {
        node: String,
        /// The name of the actor, or its first words.
        actor: String,
    },
    /// A node is drained. Healing ends the drain.
    Drain { node: String },
    /// The packets of some links are dropped, delayed, duplicated, reordered or limited to a rate.
    Link {
        from: Place,
        to: Place,
        /// Whether packets in the other direction are unaffected.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        one_way: bool,
        #[serde(flatten)]
        effect: LinkFault,
    },
    /// The same between Machines. A [`Self::Link`] becomes this when it is injected with a place that is no node or region.
    AppLink {
        from: Place,
        to: Place,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        one_way: bool,
        #[serde(flatten)]
        effect: LinkFault,
    },
    /// TCP connections between Machines are reset or refused.
    Connections {
        from: Place,
        to: Place,
        /// Whether the connections that `to` opens are unaffected.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        one_way: bool,
        effect: ConnectionFault,
    },
    /// Some Machines misbehave.
    Machine {
        /// Ids of Machines or names of apps, with commas, or `random`.
        machine: String,
        /// A region, a node, the id of a Machine or `random`, to select only some Machines of the app.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        place: Option<String>,
        #[serde(flatten)]
        effect: MachineFault,
    },
    /// A part of a node misbehaves. This lasts through restarts of the node.
    Inside {
        node: String,
        #[serde(flatten)]
        effect: NodeFault,
    },
    /// All edges present an expired certificate for a host name.
    Expire {
        /// The host name, in lower case.
        host: String,
    },
}

impl Fault {
    /// Returns the nodes, with commas, if this is a fault of nodes.
    pub fn node(&self) -> Option<&str> {
        match self {
            Self::Kill { node }
            | Self::Pause { node }
            | Self::Restart { node }
            | Self::Restore { node }
            | Self::Clone { node }
            | Self::CrashActor { node, .. }
            | Self::Drain { node }
            | Self::Inside { node, .. } => Some(node),
            Self::Link { .. }
            | Self::AppLink { .. }
            | Self::Connections { .. }
            | Self::Machine { .. }
            | Self::Expire { .. } => None,
        }
    }

    /// Returns the same fault for each of its nodes, or the fault itself if it is no fault of nodes.
    pub(crate) fn for_each_node(&self) -> Vec<Self> {
        let Some(nodes) = self.node() else { return vec![self.clone()] };
        let with_node = |name: &str| {
            let mut fault = self.clone();
            fault.set_node(name.to_owned());
            fault
        };
        place::words(nodes).map(with_node).collect()
    }

    /// Returns the two sides of a fault that has places.
    pub fn places(&self) -> Option<[&Place; 2]> {
        let (Self::Link { from, to, .. }
        | Self::AppLink { from, to, .. }
        | Self::Connections { from, to, .. }) = self
        else {
            return None;
        };
        Some([from, to])
    }

    pub fn places_mut(&mut self) -> Option<[&mut Place; 2]> {
        let (Self::Link { from, to, .. }
        | Self::AppLink { from, to, .. }
        | Self::Connections { from, to, .. }) = self
        else {
            return None;
        };
        Some([from, to])
    }

    /// Whether the fault acts between Machines, in a cluster with these nodes.
    pub fn is_between_apps(&self, nodes: &[NodeSpec]) -> bool {
        let Some(places) = self.places() else { return false };
        !matches!(self, Self::Link { .. }) || !places.iter().all(|place| place.has_only_nodes(nodes))
    }

    /// The fault as it is if it has a duration: `reset` then goes on.
    #[must_use]
    pub fn lasting(self) -> Self {
        let mut family = self.family();
        family.make_lasting();
        family.into()
    }

    /// The same fault between Machines instead of nodes.
    pub(crate) fn between_apps(self) -> Self {
        let Self::Link { from, to, one_way, effect } = self else { return self };
        Self::AppLink { from, to, one_way, effect }
    }

    /// Replaces the nodes of a fault of nodes.
    pub(crate) fn set_node(&mut self, name: String) {
        match self {
            Self::Kill { node }
            | Self::Pause { node }
            | Self::Restart { node }
            | Self::Restore { node }
            | Self::Clone { node }
            | Self::CrashActor { node, .. }
            | Self::Drain { node }
            | Self::Inside { node, .. } => *node = name,
            Self::Link { .. }
            | Self::AppLink { .. }
            | Self::Connections { .. }
            | Self::Machine { .. }
            | Self::Expire { .. } => {}
        }
    }

    /// Whether the fault is over as soon as it has been injected, so that there is nothing to heal.
    pub fn is_momentary(&self) -> bool {
        self.family().is_momentary()
    }

    /// Returns a description of the value that is out of range, or `None` if all values are valid. Faults
    /// from the API and from files are checked with this.
    pub fn problem(&self) -> Option<&'static str> {
        self.family().problem()
    }

    /// See [`Family::resolve`].
    pub(crate) async fn resolve(
        &mut self,
        testbed: &Testbed,
        rng: &mut Seed,
    ) -> Result<Resolution, ChaosError> {
        let mut family = self.family();
        let resolution = family.resolve(testbed, rng).await?;
        *self = family.into();
        Ok(resolution)
    }

    /// See [`Family::cause`].
    pub(crate) async fn cause(
        &mut self,
        testbed: &Testbed,
        machines: &[KnownMachine],
    ) -> Result<(), ChaosError> {
        let mut family = self.family();
        family.cause(testbed, machines).await?;
        *self = family.into();
        Ok(())
    }

    /// See [`Family::undo`].
    pub(crate) async fn undo(&self, testbed: &Testbed) -> Result<(), TestbedError> {
        self.family().undo(testbed).await
    }

    /// Returns a copy of the fault in the type of its family.
    pub(crate) fn family(&self) -> OfFamily {
        let of_node = |node, effect| OfFamily::Node(Node { effect, node });
        match self.clone() {
            Self::Kill { node } => of_node(node, ProcessFault::Kill),
            Self::Pause { node } => of_node(node, ProcessFault::Pause),
            Self::Restart { node } => of_node(node, ProcessFault::Restart),
            Self::Restore { node } => of_node(node, ProcessFault::Restore),
            Self::Clone { node } => of_node(node, ProcessFault::Clone),
            Self::Drain { node } => of_node(node, ProcessFault::Drain),
            Self::CrashActor { node, actor } => of_node(node, ProcessFault::CrashActor { actor }),
            Self::AppLink { from, to, one_way, effect } => {
                OfFamily::AppLink(AppLink(Link { from, to, one_way, effect }))
            }
            Self::Link { from, to, one_way, effect } => OfFamily::Link(Link { from, to, one_way, effect }),
            Self::Connections { from, to, one_way, effect } => {
                OfFamily::Connections(Connections { from, to, one_way, effect })
            }
            Self::Machine { machine, place, effect } => OfFamily::Machine(Machine { machine, place, effect }),
            Self::Inside { node, effect } => OfFamily::Inside(Inside { node, effect }),
            Self::Expire { host } => OfFamily::Expire(Expire { host }),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.family().fmt(f)
    }
}

/// A fault in the type of its family.
pub(crate) enum OfFamily {
    Node(Node),
    Link(Link),
    AppLink(AppLink),
    Connections(Connections),
    Machine(Machine),
    Inside(Inside),
    Expire(Expire),
}

impl Deref for OfFamily {
    type Target = dyn Family;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Node(fault) => fault,
            Self::Link(fault) => fault,
            Self::AppLink(fault) => fault,
            Self::Connections(fault) => fault,
            Self::Machine(fault) => fault,
            Self::Inside(fault) => fault,
            Self::Expire(fault) => fault,
        }
    }
}

impl DerefMut for OfFamily {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Self::Node(fault) => fault,
            Self::Link(fault) => fault,
            Self::AppLink(fault) => fault,
            Self::Connections(fault) => fault,
            Self::Machine(fault) => fault,
            Self::Inside(fault) => fault,
            Self::Expire(fault) => fault,
        }
    }
}

impl From<OfFamily> for Fault {
    fn from(fault: OfFamily) -> Self {
        match fault {
            OfFamily::Node(fault) => fault.into(),
            OfFamily::Link(fault) => fault.into(),
            OfFamily::AppLink(AppLink(link)) => Self::from(link).between_apps(),
            OfFamily::Connections(fault) => fault.into(),
            OfFamily::Machine(fault) => fault.into(),
            OfFamily::Inside(fault) => fault.into(),
            OfFamily::Expire(fault) => fault.into(),
        }
    }
}

impl From<Node> for Fault {
    fn from(Node { effect, node }: Node) -> Self {
        match effect {
            ProcessFault::Kill => Self::Kill { node },
            ProcessFault::Pause => Self::Pause { node },
            ProcessFault::Restart => Self::Restart { node },
            ProcessFault::Restore => Self::Restore { node },
            ProcessFault::Clone => Self::Clone { node },
            ProcessFault::Drain => Self::Drain { node },
            ProcessFault::CrashActor { actor } => Self::CrashActor { node, actor },
        }
    }
}

impl From<Link> for Fault {
    fn from(Link { from, to, one_way, effect }: Link) -> Self {
        Self::Link { from, to, one_way, effect }
    }
}

impl From<Connections> for Fault {
    fn from(Connections { from, to, one_way, effect }: Connections) -> Self {
        Self::Connections { from, to, one_way, effect }
    }
}

impl From<Machine> for Fault {
    fn from(Machine { machine, place, effect }: Machine) -> Self {
        Self::Machine { machine, place, effect }
    }
}

impl From<Inside> for Fault {
    fn from(Inside { node, effect }: Inside) -> Self {
        Self::Inside { node, effect }
    }
}

impl From<Expire> for Fault {
    fn from(Expire { host }: Expire) -> Self {
        Self::Expire { host }
    }
}
