//! Keeps the time for decoding and parsing out of the time of the app.

use tokio::sync::Semaphore;

/// Runs work whose cost grows with a response on a thread of its own, so that it delays no other client's response.
/// Only one such job runs at a time, which leaves the other cores to the app.
pub(crate) async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    static TURN: Semaphore = Semaphore::const_new(1);
    // The semaphore is never closed.
    let _turn = TURN.acquire().await;
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
