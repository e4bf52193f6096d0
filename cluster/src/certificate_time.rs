//! The time against which the certificates of nodes are checked.

use std::sync::atomic::{AtomicU64, Ordering};

use skein_clock as clock;

/// The milliseconds that are added to the clock when the certificates of nodes are checked. The value is 0 except while
/// `skein chaos` injects old certificates.
static NODE_CERTIFICATE_AGE_MS: AtomicU64 = AtomicU64::new(0);

/// Makes this process check the certificates of nodes as if `days` more days had passed.
pub fn set_node_certificate_age_days(days: u32) {
    NODE_CERTIFICATE_AGE_MS.store(u64::from(days) * 24 * 3600 * 1000, Ordering::Relaxed);
}

/// Returns the time with which the validity of nodes' certificates is compared, in milliseconds since 1970.
pub fn node_certificate_time_ms() -> u64 {
    clock::unix_ms() + NODE_CERTIFICATE_AGE_MS.load(Ordering::Relaxed)
}
