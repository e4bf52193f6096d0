//! What the engine asks of each family of faults in [`crate::kinds`].

use std::fmt;

use async_trait::async_trait;
use skein_model::app_faults::AppFault;
use skein_model::fault::LinkRule;
use skein_model::node_faults::NodeFaults;
use skein_model::random::Seed;
use skein_model::{MachineId, NodeName};
use skein_testbed::{NodeSpec, NodeView, Testbed, TestbedError};

use crate::error::ChaosError;
use crate::evidence::{self, Evidence};
use crate::inventory::KnownMachine;
use crate::observation::Observation;
use crate::place::UnknownPlace;

/// A fault of one family. It prints the words from which it was parsed.
///
/// The defaults describe a fault that nodes imitate until it is healed. A fault that names several nodes is split, so
/// that `cause`, `undo`, `remains` and `confirm` see one node each.
#[async_trait]
pub(crate) trait Family: fmt::Display + Send + Sync {
    /// Describes the value that is out of range, if there is one.
    fn problem(&self) -> Option<&'static str> {
        None
    }

    /// Whether the fault is over as soon as it has been injected.
    fn is_momentary(&self) -> bool {
        false
    }

    /// Changes a momentary fault into its lasting form, if it has one.
    fn make_lasting(&mut self) {}

    /// Whether nodes imitate the fault. The testbed causes all others itself.
    fn is_imitated(&self) -> bool {
        true
    }

    /// Whether the traces of requests link to the fault.
    fn affects_requests(&self) -> bool {
        true
    }

    /// Whether a node that the fault names has to be running.
    fn needs_process(&self) -> bool {
        true
    }

    /// Finds what the fault applies to, and replaces the words that leave a choice of Machines. Its nodes are already
    /// chosen.
    async fn resolve(&mut self, _testbed: &Testbed, _rng: &mut Seed) -> Result<Resolution, ChaosError> {
        Ok(Resolution::default())
    }

    /// Does the part of the fault that no node imitates. This may complete a name in it.
    async fn cause(&mut self, _testbed: &Testbed, _machines: &[KnownMachine]) -> Result<(), ChaosError> {
        Ok(())
    }

    /// Undoes [`Self::cause`].
    async fn undo(&self, _testbed: &Testbed) -> Result<(), TestbedError> {
        Ok(())
    }

    /// Returns the rules that the fault adds to the links between `nodes`, ordered by sender and receiver.
    fn link_rules(&self, _nodes: &[NodeSpec]) -> Result<Vec<DirectedRule>, UnknownPlace> {
        Ok(Vec::new())
    }

    /// Adds the fault to what `node` imitates. `machines` are the affected Machines of all nodes.
    fn add_to(&self, _faults: &mut NodeFaults, _node: &NodeName, _machines: &[AffectedMachine]) {}

    /// For a fault of links between nodes, returns the peers to which the links of each node have it.
    fn affected_peers(&self, _nodes: &[NodeSpec]) -> Option<Vec<Vec<NodeName>>> {
        None
    }

    /// Whether the fault is still in effect. `same_process` is its node, unless that has been started again or removed
    /// since the injection.
    fn remains(&self, _nodes: &[NodeView], _same_process: Option<&NodeView>) -> bool {
        true
    }

    fn healing_stage(&self, _nodes: &[NodeView]) -> HealingStage {
        HealingStage::Imitated
    }

    /// Whether the watchdog of a node may end its process because of the fault. Healing then starts the node.
    fn trips_watchdog(&self) -> bool {
        false
    }

    /// Whether the nodes of the fault have to stay dead until it is healed.
    fn keeps_nodes_dead(&self) -> bool {
        false
    }

    /// Returns what shows in the reports of the nodes that the fault has an effect.
    fn confirm(&self, evidence: Evidence<'_>) -> Option<String>;

    /// Returns what the private network shows of the fault with this id.
    fn confirm_in_private_network(&self, id: &str, now: &Observation) -> Option<String> {
        evidence::in_private_network(id, now, "packet", 1.0)
    }
}

/// What a fault applies to at the moment of its injection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Resolution {
    /// The affected Machines, for a fault of Machines.
    pub(crate) machines: Vec<KnownMachine>,
    /// What the nodes do or measure in the private network. The ids are 0 until the fault has its number.
    pub(crate) app_faults: Vec<AppFault>,
    /// Why the fault can have no effect.
    pub(crate) warning: Option<String>,
}

/// The rule for one direction of a link. The ends are indexes of nodes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DirectedRule {
    pub(crate) sender: usize,
    pub(crate) receiver: usize,
    pub(crate) rule: LinkRule,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AffectedMachine {
    pub(crate) machine: MachineId,
    pub(crate) node: NodeName,
}

/// The order in which all faults are healed. Imitated faults come first, so that nodes which come back can reach each
/// other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HealingStage {
    Imitated,
    PausedNodes,
    RunningNodes,
    DeadNodes,
}
