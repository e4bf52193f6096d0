//! What all TCP connections of Skein have in common.

mod happy_eyeballs;
mod liveness;

pub use happy_eyeballs::{connect, connect_to_any};
pub use liveness::{SWEEP_INTERVAL, abort_dead_connections, keep_alive};
