//! A supervisor actor that starts, restarts and stops its children.
//!
//! A child has failed if it panics, returns an error, is killed, or stops with a reason.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ractor::{
    Actor, ActorCell, ActorId, ActorProcessingErr, ActorRef, RpcReplyPort, SpawnErr, SupervisionEvent,
};
use skein_events::{Event, EventKind};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::child::{Child, OnRestartLimit};
use crate::policy::{ExitReason, RestartDecision, Restarts};
use crate::report::{self, ChildReport, ChildStatus, PendingReport};

/// The reason why a child was not added.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddError {
    /// Another child has this name.
    #[error("a child named {0:?} exists")]
    NameTaken(String),
    /// The first start of the child failed. The child was not added.
    #[error("child {0:?} did not start: {1}")]
    Start(String, String),
    /// The supervisor is shutting down or has ended.
    #[error("the supervisor is closing")]
    Closing,
}

#[derive(Debug)]
pub enum SupervisorMessage {
    /// Starts and supervises a child. The reply is sent after the first start.
    Add(Child, RpcReplyPort<Result<(), AddError>>),
    /// Asks whether no child with this name is left.
    IsRemoved(String, RpcReplyPort<bool>),
    /// Answered once no child with this name is left.
    NotifyRemoved(String, RpcReplyPort<()>),
    /// Asks for all children, the first added first.
    Report(RpcReplyPort<Vec<PendingReport>>),
    /// Asks for the completed restarts by kind of actor, including those of removed children.
    CountRestarts(RpcReplyPort<BTreeMap<&'static str, u64>>),
    /// Kills the actor of this child, as a defect would. The reply tells whether one was running.
    Crash(String, RpcReplyPort<bool>),
    /// Ends all restarts. The reply contains the living children, the last added first.
    Close(RpcReplyPort<Vec<ActorCell>>),
    /// The start of a child has completed or failed.
    #[doc(hidden)]
    Started(String, Result<ActorCell, String>),
    /// The wait before a restart has ended.
    #[doc(hidden)]
    Due(String),
}

struct ChildState {
    child: Child,
    order: u64,
    restarts: Restarts,
    restart_count: u64,
    cell: Option<ActorCell>,
    /// Begins with a failure, and is emitted when the actor runs again or is given up.
    restart: Option<Event>,
    /// Answered after the first start.
    add_reply: Option<RpcReplyPort<Result<(), AddError>>>,
    /// Answered when the child is removed.
    removal_replies: Vec<RpcReplyPort<()>>,
}

impl ChildState {
    fn report(&self, status: ChildStatus) -> ChildReport {
        let Child { name, kind, progress, .. } = &self.child;
        let progress = progress.as_ref().map(|progress| progress.report());
        ChildReport { name: name.clone(), kind, status, restarts: self.restart_count, progress }
    }

    fn ask_report(&self) -> PendingReport {
        let answer = self.cell.as_ref().map(|cell| {
            let (reply, answer) = oneshot::channel();
            (self.child.ask_report)(cell, reply.into());
            answer
        });
        let status = if self.add_reply.is_some() { ChildStatus::Starting } else { ChildStatus::Restarting };
        PendingReport(self.report(status), answer)
    }
}

/// Sends a reply. That fails only if the caller is gone.
fn answer<T>(reply: RpcReplyPort<T>, value: T) {
    let _abandoned = reply.send(value);
}

pub struct SupervisorState {
    children: BTreeMap<String, ChildState>,
    /// The children that have failed too often, by name.
    abandoned: BTreeMap<String, ChildReport>,
    restarts_by_kind: BTreeMap<&'static str, u64>,
    next_order: u64,
    /// Children whose end was reported before the supervisor learned that they had started, with their errors.
    early_exits: BTreeMap<ActorId, Option<String>>,
    closing: bool,
    tasks: TaskTracker,
    token: CancellationToken,
    now: fn() -> Instant,
}

/// The supervisor actor. Its argument is the clock.
#[derive(Debug)]
pub struct Supervisor;

/// Starts a supervisor without children.
///
/// # Errors
/// [`SpawnErr`] only when the runtime is shutting down.
pub async fn spawn(
    now: fn() -> Instant,
    parent: Option<ActorCell>,
) -> Result<ActorRef<SupervisorMessage>, SpawnErr> {
    let (actor, _) = match parent {
        Some(parent) => Actor::spawn_linked(None, Supervisor, now, parent).await?,
        None => Actor::spawn(None, Supervisor, now).await?,
    };
    Ok(actor)
}

/// Adds a child and waits for its first start.
pub async fn add(supervisor: &ActorRef<SupervisorMessage>, child: Child) -> Result<(), AddError> {
    ractor::call!(supervisor, SupervisorMessage::Add, child).unwrap_or(Err(AddError::Closing))
}

/// Whether no child with this name is left: its work is done, it has reached its maximum rate of restarts, or
/// there never was one. Returns `false` if the supervisor has ended.
pub async fn is_removed(supervisor: &ActorRef<SupervisorMessage>, name: String) -> bool {
    ractor::call!(supervisor, SupervisorMessage::IsRemoved, name).unwrap_or(false)
}

/// Waits until a child that was told to end is removed, with all that its definition holds. Its name is then free.
pub async fn until_removed(supervisor: &ActorRef<SupervisorMessage>, name: String) {
    // A supervisor that has ended has no children.
    ractor::call!(supervisor, SupervisorMessage::NotifyRemoved, name).unwrap_or_default()
}

/// Returns the children with their states, or `None` if the supervisor has ended.
pub async fn report(supervisor: &ActorRef<SupervisorMessage>) -> Option<Vec<ChildReport>> {
    Some(report::complete(ractor::call!(supervisor, SupervisorMessage::Report).ok()?).await)
}

/// Returns the completed restarts of each kind of actor that the supervisor has had, or nothing if it has ended.
pub async fn count_restarts(supervisor: &ActorRef<SupervisorMessage>) -> BTreeMap<&'static str, u64> {
    ractor::call!(supervisor, SupervisorMessage::CountRestarts).unwrap_or_default()
}

/// Kills the actor of a child, so that it gets no chance to clean up. Returns whether one was running.
pub async fn crash(supervisor: &ActorRef<SupervisorMessage>, name: String) -> bool {
    ractor::call!(supervisor, SupervisorMessage::Crash, name).unwrap_or(false)
}

/// Stops the children one after another, the last added first, and then the supervisor. A child that does
/// not stop within `grace_period` is killed.
pub async fn shutdown(supervisor: &ActorRef<SupervisorMessage>, grace_period: Duration) {
    let children = ractor::call!(supervisor, SupervisorMessage::Close).unwrap_or_default();
    for child in children {
        if child.stop_and_wait(None, Some(grace_period)).await.is_err() {
            child.kill();
        }
    }
    if supervisor.stop_and_wait(None, Some(grace_period)).await.is_err() {
        supervisor.kill();
    }
}

impl Actor for Supervisor {
    type Msg = SupervisorMessage;
    type State = SupervisorState;
    type Arguments = fn() -> Instant;

    async fn pre_start(
        &self,
        _: ActorRef<Self::Msg>,
        now: Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        Ok(SupervisorState {
            children: BTreeMap::new(),
            abandoned: BTreeMap::new(),
            restarts_by_kind: BTreeMap::new(),
            next_order: 0,
            early_exits: BTreeMap::new(),
            closing: false,
            tasks: TaskTracker::new(),
            token: CancellationToken::new(),
            now,
        })
    }

    async fn post_stop(
        &self,
        _: ActorRef<Self::Msg>,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        state.token.cancel();
        Ok(())
    }

    async fn handle(
        &self,
        myself: ActorRef<Self::Msg>,
        message: Self::Msg,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            SupervisorMessage::Add(child, reply) => state.add(&myself, child, reply),
            SupervisorMessage::IsRemoved(name, reply) => answer(reply, !state.children.contains_key(&name)),
            SupervisorMessage::NotifyRemoved(name, reply) => match state.children.get_mut(&name) {
                Some(entry) => entry.removal_replies.push(reply),
                None => answer(reply, ()),
            },
            SupervisorMessage::Report(reply) => {
                let abandoned = state.abandoned.values().map(|report| PendingReport(report.clone(), None));
                answer(reply, state.in_order().map(ChildState::ask_report).chain(abandoned).collect());
            }
            SupervisorMessage::CountRestarts(reply) => answer(reply, state.restarts_by_kind.clone()),
            SupervisorMessage::Crash(name, reply) => {
                let cell = state.children.get(&name).and_then(|entry| entry.cell.as_ref());
                answer(reply, cell.map(ActorCell::kill).is_some());
            }
            SupervisorMessage::Close(reply) => {
                state.closing = true;
                answer(reply, state.in_order().rev().filter_map(|entry| entry.cell.clone()).collect());
            }
            SupervisorMessage::Started(name, result) => state.on_started(&myself, name, result)?,
            SupervisorMessage::Due(name) => {
                if !state.closing
                    && let Some(entry) = state.children.get(&name)
                {
                    state.start(&myself, entry);
                }
            }
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Self::Msg>,
        event: SupervisionEvent,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let (cell, error) = match event {
            SupervisionEvent::ActorTerminated(cell, child_state, reason) => {
                // Releases the child's sockets and tasks before its end is reported.
                drop(child_state);
                (cell, reason)
            }
            SupervisionEvent::ActorFailed(cell, error) => (cell, Some(error.to_string())),
            SupervisionEvent::ActorStarted(_) | SupervisionEvent::ProcessGroupChanged(_) => return Ok(()),
        };
        state.on_ended(&myself, cell.get_id(), error)
    }
}

impl SupervisorState {
    /// The children, the first added first.
    fn in_order(&self) -> impl DoubleEndedIterator<Item = &ChildState> {
        let mut entries: Vec<_> = self.children.values().collect();
        entries.sort_unstable_by_key(|entry| entry.order);
        entries.into_iter()
    }

    fn add(
        &mut self,
        myself: &ActorRef<SupervisorMessage>,
        child: Child,
        reply: RpcReplyPort<Result<(), AddError>>,
    ) {
        if self.closing {
            return answer(reply, Err(AddError::Closing));
        }
        if self.children.contains_key(&child.name) {
            return answer(reply, Err(AddError::NameTaken(child.name)));
        }
        self.next_order += 1;
        self.abandoned.remove(&child.name);
        self.restarts_by_kind.entry(child.kind).or_default();
        let entry = ChildState {
            restarts: Restarts::new(child.restart_policy, child.restart_limit),
            restart_count: 0,
            order: self.next_order,
            cell: None,
            restart: None,
            add_reply: Some(reply),
            removal_replies: Vec::new(),
            child,
        };
        self.start(myself, &entry);
        self.children.insert(entry.child.name.clone(), entry);
    }

    fn remove(&mut self, name: &str) {
        let replies = self.children.remove(name).map(|entry| entry.removal_replies);
        replies.into_iter().flatten().for_each(|reply| answer(reply, ()));
    }

    /// Starts a child in a task, because the start waits for the child's `pre_start` and must not block the
    /// message handler.
    fn start(&self, myself: &ActorRef<SupervisorMessage>, entry: &ChildState) {
        let name = entry.child.name.clone();
        let start = entry.child.start.clone();
        let cell = myself.get_cell();
        let myself = myself.clone();
        self.tasks.spawn(async move {
            let result = start(cell).await.map_err(|error| error.to_string());
            if let Err(lost) = myself.cast(SupervisorMessage::Started(name, result)) {
                tracing::debug!(%lost, "the supervisor ended before its child had started");
            }
        });
    }

    fn on_started(
        &mut self,
        myself: &ActorRef<SupervisorMessage>,
        name: String,
        result: Result<ActorCell, String>,
    ) -> Result<(), ActorProcessingErr> {
        let Some(entry) = self.children.get_mut(&name) else { return Ok(()) };
        match result {
            Ok(cell) => {
                let id = cell.get_id();
                entry.cell = Some(cell);
                if let Some(reply) = entry.add_reply.take() {
                    answer(reply, Ok(()));
                } else {
                    entry.restart_count += 1;
                    *self.restarts_by_kind.entry(entry.child.kind).or_default() += 1;
                    tracing::info!("the actor {name} was restarted");
                    entry.restart.take().into_iter().for_each(skein_events::finish);
                }
                match self.early_exits.remove(&id) {
                    Some(error) => self.on_ended(myself, id, error),
                    None => Ok(()),
                }
            }
            Err(error) => match entry.add_reply.take() {
                Some(reply) => {
                    self.remove(&name);
                    answer(reply, Err(AddError::Start(name, error)));
                    Ok(())
                }
                None => {
                    tracing::error!(child = name, error, "a restart failed");
                    self.restart_or_remove(myself, &name, ExitReason::Failed)
                }
            },
        }
    }

    fn on_ended(
        &mut self,
        myself: &ActorRef<SupervisorMessage>,
        id: ActorId,
        error: Option<String>,
    ) -> Result<(), ActorProcessingErr> {
        let by_id = |entry: &&mut ChildState| entry.cell.as_ref().is_some_and(|cell| cell.get_id() == id);
        match self.children.values_mut().find(by_id) {
            Some(entry) => {
                entry.cell = None;
                let name = entry.child.name.clone();
                let Some(error) = error else {
                    return self.restart_or_remove(myself, &name, ExitReason::Finished);
                };
                tracing::error!(actor = name, %error, "an actor failed");
                let restart = skein_events::event(
                    EventKind::ActorRestart,
                    format!("the actor {name} has failed, and is restarted"),
                );
                entry.restart = Some(restart.with_error(Some(error)));
                self.restart_or_remove(myself, &name, ExitReason::Failed)
            }
            None => {
                self.early_exits.insert(id, error);
                Ok(())
            }
        }
    }

    fn restart_or_remove(
        &mut self,
        myself: &ActorRef<SupervisorMessage>,
        name: &str,
        reason: ExitReason,
    ) -> Result<(), ActorProcessingErr> {
        if self.closing {
            return Ok(());
        }
        let Some(entry) = self.children.get_mut(name) else { return Ok(()) };
        match entry.restarts.on_exit((self.now)(), reason) {
            RestartDecision::Ignore => self.remove(name),
            RestartDecision::Restart { after } => {
                let myself = myself.clone();
                let name = name.to_owned();
                let token = self.token.clone();
                self.tasks.spawn(async move {
                    tokio::select! {
                        () = token.cancelled() => {}
                        () = tokio::time::sleep(after) => {
                            // Sending fails only if the supervisor is gone.
                            let _ = myself.cast(SupervisorMessage::Due(name));
                        }
                    }
                });
            }
            RestartDecision::LimitReached => {
                tracing::error!(child = name, "an actor failed too often and is not restarted");
                if let Some(restart) = entry.restart.take() {
                    skein_events::finish(Event {
                        text: format!("the actor {name} has failed too often"),
                        ..restart
                    });
                }
                let on_restart_limit = entry.child.on_restart_limit;
                self.abandoned.insert(name.to_owned(), entry.report(ChildStatus::Abandoned));
                self.remove(name);
                if on_restart_limit == OnRestartLimit::Escalate {
                    return Err(format!("child {name:?} failed too often").into());
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
