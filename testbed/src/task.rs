//! Helpers for the tasks of the launcher.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work`, which may wait for a stalled disk or a full pipe, while the proxies continue on another thread.
pub(crate) fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        Ok(_) | Err(_) => work(),
    }
}
