//! The actors of a node, as `skein node actors` shows them.

use serde::{Deserialize, Serialize};
use skein_model::NodeName;

/// The response of `GET /skein/v1/nodes/{node}/actors`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActorTreeJson {
    pub node: NodeName,
    pub supervisors: Vec<SupervisorJson>,
}

/// A supervisor and its actors, the first started first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupervisorJson {
    pub name: String,
    /// `running`, or `stopped` while the node shuts down.
    pub status: ActorStatus,
    pub actors: Vec<ActorJson>,
}

/// A supervised actor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActorJson {
    /// The name that the fault `crash-actor` takes.
    pub name: String,
    /// `listener`, `connection-handler`, `dns`, `wireguard-peer`, `machine` or `task`.
    pub kind: String,
    pub status: ActorStatus,
    /// What a running actor says about its state. The text is for people, and its form may change.
    pub state: String,
    pub restarts: u64,
    /// Of the kind `task`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<ProgressJson>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgressJson {
    pub last_success_ago_ms: Option<u64>,
    /// The oldest first.
    pub pending: Vec<String>,
    pub last_error: Option<String>,
    pub last_error_ago_ms: Option<u64>,
    /// Whether nothing has succeeded since the last error.
    pub is_failing: bool,
    pub is_stuck: bool,
}

/// The phase of an actor's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ActorStatus {
    Starting,
    Running,
    /// It has not answered within a second, or its task is stuck.
    Unresponsive,
    /// It has failed, and its successor has not started yet.
    Restarting,
    /// It has failed too often and is not restarted.
    Abandoned,
    Stopped,
}

impl ActorStatus {
    /// The same word as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Unresponsive => "unresponsive",
            Self::Restarting => "restarting",
            Self::Abandoned => "abandoned",
            Self::Stopped => "stopped",
        }
    }
}

/// The request and the response of `POST /skein/v1/faults/crash_actor`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashActorJson {
    /// The name of an actor. In a request, its first words are enough, and select the first such actor.
    pub actor: String,
}
