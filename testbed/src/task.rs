//! Helpers for the tasks of the launcher.

use std::pin::Pin;

use tokio::runtime::{Handle, RuntimeFlavor};

/// Boxes the future of a task. Otherwise, tokio's code for tasks would be compiled again for each `async` block.
pub fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> Pin<Box<dyn Future<Output = T> + Send>> {
    Box::pin(task)
}

/// Runs `work`, which may wait for a stalled disk or a full pipe, while the fronts continue on another thread.
pub(crate) fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        Ok(_) | Err(_) => work(),
    }
}
