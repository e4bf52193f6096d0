//! Sizes and timeouts of the cluster store's messages.

use std::time::Duration;

/// The size above which entries and facts are sent in several messages, in bytes. A single larger one is sent whole.
pub(super) const BATCH_BYTES: usize = 256 << 10;
/// The rate of the slowest link over which the cluster store is replicated, in bytes per second. The timeouts can be this
/// generous because a message to a dead node fails earlier, with its connection.
const SLOWEST_RATE: f64 = 8_192.0;

/// The time that is added to a timeout for a message of this size.
pub(super) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs_f64(bytes as f64 / SLOWEST_RATE)
}
