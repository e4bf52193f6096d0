//! The definition of a supervisor's child. It outlives the child's actors, so it holds what must survive a
//! restart, such as a bound socket.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use ractor::{Actor, ActorCell, RpcReplyPort, SpawnErr};

use crate::policy::{RestartLimit, RestartPolicy};
use skein_progress::Progress;

/// Starts a child that is linked to the given supervisor.
pub type Start =
    Arc<dyn Fn(ActorCell) -> Pin<Box<dyn Future<Output = Result<ActorCell, SpawnErr>> + Send>> + Send + Sync>;

/// Asks an actor to describe its state in a few words.
pub type AskReport = fn(&ActorCell, RpcReplyPort<String>);

/// The reaction to a child that has reached its maximum rate of restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnRestartLimit {
    /// The supervisor fails too, so that its own supervisor decides.
    Escalate,
    /// The child is removed, and the other children continue.
    Abandon,
}

/// An actor that a supervisor can show in its report.
pub trait Supervised: Actor {
    /// The kind of actor, such as `listener`.
    const KIND: &str;

    /// The message that asks the actor to describe its state in a few words.
    fn report(reply: RpcReplyPort<String>) -> Self::Msg;
}

#[derive(Clone)]
pub struct Child {
    /// The name in logs and reports. It is unique within the supervisor and not registered with ractor.
    pub name: String,
    pub kind: &'static str,
    pub restart_policy: RestartPolicy,
    pub restart_limit: RestartLimit,
    pub on_restart_limit: OnRestartLimit,
    /// Called for the first start and for each restart.
    pub start: Start,
    pub ask_report: AskReport,
    pub progress: Option<Progress>,
}

impl Child {
    /// A child that is restarted without limit after a failure, and removed when it stops itself.
    pub fn new<A: Supervised>(name: String, start: Start) -> Self {
        Self {
            name,
            kind: A::KIND,
            restart_policy: RestartPolicy::Transient,
            restart_limit: RestartLimit { restarts: u32::MAX, ..RestartLimit::default() },
            on_restart_limit: OnRestartLimit::Abandon,
            start,
            progress: None,
            // If the actor has just ended, the dropped reply tells so.
            ask_report: |actor, reply| drop(actor.send_message(A::report(reply))),
        }
    }

    /// As [`Self::new`], for an actor that gets the same arguments at each start.
    pub fn of<A>(name: String, actor: A, arguments: A::Arguments) -> Self
    where
        A: Supervised<Arguments: Clone + Sync> + Copy,
    {
        let start: Start = Arc::new(move |supervisor| {
            let spawning = Actor::spawn_linked(None, actor, arguments.clone(), supervisor);
            Box::pin(async move { Ok(spawning.await?.0.get_cell()) })
        });
        Self::new::<A>(name, start)
    }
}

impl fmt::Debug for Child {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Child").field("name", &self.name).finish_non_exhaustive()
    }
}
