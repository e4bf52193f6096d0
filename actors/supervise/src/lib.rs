//! A supervisor for ractor's actors, its restart policy, and groups of tasks that end together.
//!
//! By default, ractor stops a supervisor when one of its children exits, and it does not restart actors.
//! The policy of this crate is a pure function of the past restarts. It limits their number, so a child
//! that keeps failing is given up instead of being restarted for ever.

mod actor_tasks;
mod address;
mod child;
mod policy;
mod report;
mod supervisor;
mod task_group;

pub use actor_tasks::ActorTasks;
pub use address::Address;
pub use child::{AskReport, Child, OnRestartLimit, Start, Supervised};
pub use policy::{ExitReason, RestartDecision, RestartLimit, RestartPolicy, Restarts};
pub use report::{ChildReport, ChildStatus, PendingReport};
pub use supervisor::{
    AddError, Supervisor, SupervisorMessage, add, count_restarts, crash, is_removed, report, shutdown, spawn,
    until_removed,
};
pub use task_group::TaskGroup;
