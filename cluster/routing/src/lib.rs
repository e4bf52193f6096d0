//! How a request finds its Machine: balancing, queues, retries, replays, autostart, and the record of these decisions.
//!
//! [`routing::Routing`] is the state machine that the edge and the simulator drive. Like the model, this crate does no
//! I/O, and takes the time and random numbers as parameters.

pub mod autostop;
pub mod balance;
pub mod budget;
pub mod estimate;
pub mod explain;
pub mod headers;
pub mod health;
pub mod outlier;
pub mod queue;
pub mod replay;
pub mod retry;
pub mod routing;
