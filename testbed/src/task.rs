//! One type for the futures of tasks.

use std::pin::Pin;

/// Boxes the future of a task. Otherwise, tokio's code for tasks would be compiled again for each `async` block.
pub fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> Pin<Box<dyn Future<Output = T> + Send>> {
    Box::pin(task)
}
