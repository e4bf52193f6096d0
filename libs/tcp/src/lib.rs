//! What all TCP connections of Skein have in common.

mod liveness;

pub use liveness::{SWEEP_INTERVAL, abort_dead_connections, keep_alive};
