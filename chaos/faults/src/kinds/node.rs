//! Faults of whole nodes, which the testbed causes itself: `kill`, `pause`, `restart` and others.

use std::fmt;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use skein_testbed::{NodeView, ProcessState, Testbed, TestbedError};

use crate::card::{Card, Target};
use crate::error::ChaosError;
use crate::evidence::{self, Evidence};
use crate::family::{Family, HealingStage};
use crate::form::{Arguments, Form, Topic};
use crate::inventory::KnownMachine;
use crate::lookup;
use crate::observation::Observation;

pub(crate) const FORMS: &[Form] = &[
    Form::new(Topic::Nodes, "kill NODE"),
    Form::new(Topic::Nodes, "pause NODE"),
    Form::new(Topic::Nodes, "restart NODE"),
    Form::new(Topic::Nodes, "drain NODE"),
    Form::new(Topic::Recovery, "clone NODE"),
    Form::new(Topic::Recovery, "restore NODE"),
    Form::new(Topic::Recovery, "crash-actor NODE ACTOR"),
];

pub(crate) const CARDS: &[Card] = &[
    Card::new(Target::Node, "kill _"),
    Card::new(Target::Node, "pause _"),
    Card::new(Target::Node, "restart _"),
];

/// The values of `kind` in JSON.
pub(crate) const KINDS: &[&str] = &["kill", "pause", "restart", "restore", "clone", "crash_actor", "drain"];

/// A fault of whole nodes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Node {
    #[serde(flatten)]
    pub effect: ProcessFault,
    pub node: String,
}

/// What the testbed does to a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum ProcessFault {
    /// A node's process is killed (SIGKILL). Healing starts the node again.
    Kill,
    /// A node's process is stopped (SIGSTOP). Healing resumes it (SIGCONT).
    Pause,
    /// A node is drained, terminated and started again. This fault needs no healing.
    Restart,
    /// A node is restarted with a copy of its cluster store that lacks the changes of the last seconds. This fault
    /// needs no healing.
    Restore,
    /// A second process is started from a copy of a node's data directory, and has to be refused. This fault needs no
    /// healing.
    Clone,
    /// An actor of a node is killed, and its supervisor has to restart it. This fault needs no healing.
    CrashActor {
        /// The name of the actor, or its first words.
        actor: String,
    },
    /// A node is drained. Healing ends the drain.
    Drain,
}

impl Node {
    /// Whether the fault changes the process of its nodes. Two such faults of one node exclude each other.
    pub fn changes_process(&self) -> bool {
        !matches!(self.effect, ProcessFault::CrashActor { .. })
    }
}

pub(crate) fn parse(arguments: &Arguments<'_>) -> Result<Node, String> {
    let [node, rest @ ..] = &arguments.words[..] else { return Err(arguments.mismatch()) };
    let effect = match (arguments.name, rest) {
        ("kill", []) => ProcessFault::Kill,
        ("pause", []) => ProcessFault::Pause,
        ("restart", []) => ProcessFault::Restart,
        ("restore", []) => ProcessFault::Restore,
        ("clone", []) => ProcessFault::Clone,
        ("crash-actor", [_, ..]) => ProcessFault::CrashActor { actor: rest.join(" ") },
        ("drain", []) => ProcessFault::Drain,
        _ => return Err(arguments.mismatch()),
    };
    Ok(Node { effect, node: (*node).to_owned() })
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = &self.node;
        match &self.effect {
            ProcessFault::Kill => write!(f, "kill {node}"),
            ProcessFault::Pause => write!(f, "pause {node}"),
            ProcessFault::Restart => write!(f, "restart {node}"),
            ProcessFault::Restore => write!(f, "restore {node}"),
            ProcessFault::Clone => write!(f, "clone {node}"),
            ProcessFault::CrashActor { actor } => write!(f, "crash-actor {node} {actor}"),
            ProcessFault::Drain => write!(f, "drain {node}"),
        }
    }
}

#[async_trait]
impl Family for Node {
    fn is_momentary(&self) -> bool {
        match self.effect {
            ProcessFault::Restart
            | ProcessFault::Restore
            | ProcessFault::Clone
            | ProcessFault::CrashActor { .. } => true,
            ProcessFault::Kill | ProcessFault::Pause | ProcessFault::Drain => false,
        }
    }

    fn is_imitated(&self) -> bool {
        false
    }

    fn affects_requests(&self) -> bool {
        self.effect != ProcessFault::Clone
    }

    fn needs_process(&self) -> bool {
        self.effect != ProcessFault::Restart
    }

    async fn cause(&mut self, testbed: &Testbed, _machines: &[KnownMachine]) -> Result<(), ChaosError> {
        let node = &self.node;
        match &mut self.effect {
            ProcessFault::Kill => testbed.kill(node).await?,
            ProcessFault::Pause => testbed.pause(node).await?,
            ProcessFault::Drain => drain(testbed, node).await?,
            ProcessFault::Restart => drop(testbed.restart(node).await?),
            ProcessFault::Restore => testbed.restore_cluster_store(node).await?,
            ProcessFault::Clone => testbed.start_copy(node).await?,
            ProcessFault::CrashActor { actor } => *actor = lookup::crash_actor(testbed, node, actor).await?,
        }
        Ok(())
    }

    async fn undo(&self, testbed: &Testbed) -> Result<(), TestbedError> {
        match self.effect {
            ProcessFault::Kill => testbed.restart(&self.node).await.map(drop),
            ProcessFault::Pause => testbed.resume(&self.node).await,
            ProcessFault::Drain => testbed.undrain(&self.node).await,
            ProcessFault::Restart
            | ProcessFault::Restore
            | ProcessFault::Clone
            | ProcessFault::CrashActor { .. } => Ok(()),
        }
    }

    fn remains(&self, _nodes: &[NodeView], same_process: Option<&NodeView>) -> bool {
        let Some(node) = same_process else { return false };
        match self.effect {
            ProcessFault::Kill => node.has_exited(),
            ProcessFault::Pause => node.process_state == ProcessState::Paused,
            ProcessFault::Drain => !node.has_exited(),
            ProcessFault::Restart
            | ProcessFault::Restore
            | ProcessFault::Clone
            | ProcessFault::CrashActor { .. } => false,
        }
    }

    fn healing_stage(&self, _nodes: &[NodeView]) -> HealingStage {
        match self.effect {
            ProcessFault::Kill => HealingStage::DeadNodes,
            ProcessFault::Pause => HealingStage::PausedNodes,
            ProcessFault::Drain
            | ProcessFault::Restart
            | ProcessFault::Restore
            | ProcessFault::Clone
            | ProcessFault::CrashActor { .. } => HealingStage::RunningNodes,
        }
    }

    fn keeps_nodes_dead(&self) -> bool {
        self.effect == ProcessFault::Kill
    }

    fn confirm(&self, evidence: Evidence<'_>) -> Option<String> {
        let Evidence { before, now, .. } = evidence;
        let node = &self.node;
        match &self.effect {
            ProcessFault::Kill | ProcessFault::Pause => evidence::silence(node, before, now),
            ProcessFault::Clone => confirm_refused_copy(node, before, now),
            ProcessFault::CrashActor { actor } => confirm_restarted_actor(node, actor, before, now),
            ProcessFault::Drain => confirm_drain(node, now),
            ProcessFault::Restart | ProcessFault::Restore => confirm_drain(node, now)
                .or_else(|| evidence::silence(node, before, now))
                .or_else(|| confirm_new_process(node, before, now)),
        }
    }
}

/// Drains a node. Ends the drain if it fails, for example because a request is in flight for too long.
async fn drain(testbed: &Testbed, node: &str) -> Result<(), TestbedError> {
    let drained = testbed.drain(node).await;
    if matches!(drained, Err(TestbedError::Call { .. }))
        && let Err(error) = testbed.undrain(node).await
    {
        tracing::warn!(%error, node, "a failed drain could not be ended");
    }
    drained
}

/// The node has refused a connection: a copy asks the original whether it still runs.
fn confirm_refused_copy(node: &str, before: &Observation, now: &Observation) -> Option<String> {
    let refused = |observation: &Observation| Some(observation.report(node)?.metrics.refused_connections);
    (refused(now)? > refused(before)?).then(|| format!("{node} refused a connection of its copy"))
}

/// The node has restarted an actor of this kind. The name of an actor begins with its kind, unless it is a task.
fn confirm_restarted_actor(
    node: &str,
    actor: &str,
    before: &Observation,
    now: &Observation,
) -> Option<String> {
    let old = &before.report(node)?.metrics.actor_restarts;
    let new = &now.report(node)?.metrics.actor_restarts;
    let kind = actor.split(' ').next().filter(|kind| new.contains_key(*kind)).unwrap_or("task");
    (new.get(kind)? > old.get(kind).unwrap_or(&0)).then(|| format!("{node} restarted a {kind} actor"))
}

fn confirm_new_process(node: &str, before: &Observation, now: &Observation) -> Option<String> {
    (now.report(node)?.pid != before.report(node)?.pid).then(|| format!("{node} has a new process"))
}

fn confirm_drain(node: &str, now: &Observation) -> Option<String> {
    let viewers = now.viewers(node, |peer| peer.draining);
    let itself = now.peer(node, node).is_some_and(|own| own.draining);
    match (viewers.is_empty(), itself) {
        (false, _) => Some(format!("{} saw that {node} drains", viewers.join(", "))),
        (true, true) => Some(format!("{node} reported that it drains")),
        (true, false) => None,
    }
}
