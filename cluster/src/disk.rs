//! Small changes of files from synchronous code that a task calls.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work`, which may wait for a stalled disk, while the other tasks of this thread continue on another one. On a
/// runtime with a single thread, they have to wait.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    let has_workers =
        Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_workers { tokio::task::block_in_place(work) } else { work() }
}
