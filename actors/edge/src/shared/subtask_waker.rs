//! Separate wakers for several futures that one task polls.
//!
//! A task that polls several futures is woken for any of them, and cannot tell which one is ready. A future
//! with a [`SubtaskWaker`] is polled only after its own waker was called. A wake while the task runs does not
//! wake the task again.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use atomic_waker::AtomicWaker;

/// Whether a future was woken since it was last polled, and the task that waits for the wake.
#[derive(Debug)]
pub(crate) struct SubtaskWaker {
    woken: AtomicBool,
    waiting: AtomicWaker,
}

impl Wake for SubtaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.woken.swap(true, Ordering::AcqRel) {
            self.waiting.wake();
        }
    }
}

impl SubtaskWaker {
    /// Creates the state and its waker. The state starts as woken, since the future needs its first poll.
    pub(crate) fn new() -> (Arc<Self>, Waker) {
        let subtask = Arc::new(Self { woken: AtomicBool::new(true), waiting: AtomicWaker::new() });
        let waker = Waker::from(Arc::clone(&subtask));
        (subtask, waker)
    }

    /// Whether the future was woken since the last [`Self::take_wake`].
    pub(crate) fn is_woken(&self) -> bool {
        self.woken.load(Ordering::Acquire)
    }

    /// Returns whether the future was woken since the last call, and resets that state.
    pub(crate) fn take_wake(&self) -> bool {
        // Load first: an atomic swap would dirty the cache line on every poll.
        self.is_woken() && self.woken.swap(false, Ordering::AcqRel)
    }

    /// Registers the task of `cx` to be woken. Returns false if the future was woken already.
    pub(crate) fn register_task(&self, cx: &Context<'_>) -> bool {
        if self.is_woken() {
            return false;
        }
        self.waiting.register(cx.waker());
        !self.is_woken()
    }

    /// Drops the registered waker.
    pub(crate) fn unregister_task(&self) {
        self.waiting.take();
    }
}

/// The result of the future that completed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum First<A, B> {
    Main(A),
    Rare(B),
}

/// Polls `main` whenever the task runs, and `rare` only after its own wake. A future that waits for
/// minutes, such as a timeout, thus costs a busy connection almost nothing.
pub(crate) async fn select_with_rare<A, B>(
    mut main: Pin<&mut impl Future<Output = A>>,
    rare: impl Future<Output = B>,
) -> First<A, B> {
    let mut rare = pin!(rare);
    let (subtask, waker) = SubtaskWaker::new();
    std::future::poll_fn(|cx| {
        if let Poll::Ready(value) = main.as_mut().poll(cx) {
            return Poll::Ready(First::Main(value));
        }
        while !subtask.register_task(cx) {
            subtask.take_wake();
            if let Poll::Ready(value) = rare.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Poll::Ready(First::Rare(value));
            }
        }
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn rare_future_is_polled_only_after_its_own_wake() {
        let work = Notify::new();
        let rare_event = Notify::new();
        let done = AtomicUsize::new(0);
        let polled = AtomicUsize::new(0);
        let mut main = pin!(async {
            loop {
                work.notified().await;
                done.fetch_add(1, Ordering::SeqCst);
            }
        });
        let rare = async {
            let mut waiting = pin!(rare_event.notified());
            std::future::poll_fn(|cx| {
                polled.fetch_add(1, Ordering::SeqCst);
                waiting.as_mut().poll(cx)
            })
            .await;
        };
        let events = async {
            for expected in 1..=10 {
                work.notify_one();
                while done.load(Ordering::SeqCst) < expected {
                    tokio::task::yield_now().await;
                }
            }
            assert_eq!(polled.load(Ordering::SeqCst), 1, "only the first poll");
            rare_event.notify_one();
        };
        let (first, ()) = tokio::join!(select_with_rare(main.as_mut(), rare), events);
        let _: First<(), ()> = first;
        assert_eq!(first, First::Rare(()));
        assert_eq!(polled.load(Ordering::SeqCst), 2);
    }
}
