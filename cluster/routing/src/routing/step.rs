//! What routing tells its caller to do next.

use std::sync::Arc;
use std::time::{Duration, Instant};

use skein_model::cluster_view::MachineView;
use skein_model::code::ErrorCode;
use skein_model::id::{AppId, NodeNumber};

use crate::estimate::AttemptEnd;

/// The next action of the caller.
#[derive(Debug)]
pub enum Step {
    /// Send the request to this Machine.
    Attempt(AttemptTarget),
    /// Wait. After a [`Wait::Turn`], call `on_wake`.
    Wait(Wait),
    /// Read the rest of the client's body, since a replay sends the whole body again.
    ReadBody,
    /// Routing has failed. Send an error response.
    Fail(RoutingError),
}

/// The end of a request that got no response from an app.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutingError {
    /// Why the request ended.
    pub cause: Cause,
    /// The error code of the proxy's own response.
    pub code: ErrorCode,
    /// Details that the response adds to the help text of the code.
    pub why: Option<String>,
}

impl RoutingError {
    pub(super) fn new(cause: Cause, code: ErrorCode) -> Self {
        Self { cause, code, why: None }
    }

    pub(super) fn because(self, why: impl Into<String>) -> Self {
        Self { why: Some(why.into()), ..self }
    }
}

/// Why a request ended without a response from an app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// No remaining Machine can take the request.
    NoMachine,
    /// An attempt failed, and the request must not be retried.
    Failed,
    /// The app's `fly-replay` instruction cannot be followed.
    NotReplayed,
    /// The app's retry budget is exhausted.
    BudgetSpent,
    QueueFull,
    QueueTimeout,
    /// The request reached its timeout for the start of a Machine.
    NotStarted,
}

#[derive(Debug, Clone)]
pub struct AttemptTarget {
    pub app: AppId,
    pub machine: Arc<MachineView>,
    /// Index of the service in the Machine's configuration.
    pub service: usize,
    /// The intermediate node that forwards the attempt, if this edge cannot reach the Machine's node.
    pub via: Option<NodeNumber>,
    /// Whether the request may switch to another Machine if this Machine's node stops responding.
    pub(super) may_switch_machine: bool,
    /// Whether an intermediate node may forward the attempt.
    pub(super) may_relay: bool,
    /// Whether the next hop was dead or suspect when the Machine was picked.
    pub(super) is_hop_down: bool,
    /// Whether the caller should call [`Routing::hedge`](super::Routing::hedge) while this attempt has no response.
    pub may_hedge: bool,
    /// What to tell the Machine's estimate if the attempt is dropped before it has a result.
    pub end_if_dropped: AttemptEnd,
    /// Whether the Machine was suspected of hanging when it was picked.
    pub(super) is_test: bool,
    pub(super) sent_ms: u64,
}

/// What the request does next.
#[derive(Debug)]
pub enum Choice {
    /// Try this Machine.
    Attempt(AttemptTarget),
    Wait(Wait),
    /// Decide again, because the set of Machines that the request can try has changed.
    Reconsider,
    /// No Machine can take the request. The caller returns this error to the client, unless the request came from a
    /// `fly-replay` redirect with `fallback` set: in that case the caller sends the request back to the Machine that
    /// issued the redirect.
    Fail(RoutingError),
}

/// What a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    Pause(Duration),
    /// The request's turn in its queue ([`Routing::place`](super::Routing::place)), until this time.
    Turn {
        /// When the wait times out.
        until: Instant,
        /// Whether a new cluster view also ends the wait, since it may contain the Machine that is being started.
        or_cluster_view_change: bool,
    },
}

/// How a wait ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitEnd {
    /// It is the request's turn, or there is a new cluster view for which it waited.
    Turn,
    TimedOut,
}
