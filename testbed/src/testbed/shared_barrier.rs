//! Lets nodes that return together share their barriers.
//!
//! A barrier opens a link to every node. In a large testbed, one for each node of a region would overload the host until
//! none of them succeeds.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

#[derive(Debug, Default)]
pub(super) struct SharedBarrier {
    /// The number of calls so far.
    calls: AtomicU64,
    /// The number of calls before the last successful barrier began. Locked while a barrier runs.
    served: Mutex<u64>,
}

impl SharedBarrier {
    /// Returns once a barrier has succeeded that began after this call: that of another caller, or else `barrier`.
    pub(super) async fn pass<E>(&self, barrier: impl Future<Output = Result<(), E>>) -> Result<(), E> {
        let earlier_calls = self.calls.fetch_add(1, Ordering::SeqCst);
        let mut served = self.served.lock().await;
        if *served <= earlier_calls {
            let calls = self.calls.load(Ordering::SeqCst);
            barrier.await?;
            *served = calls;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Makes four calls, the last three while the first barrier runs. Returns whose barriers ran, and who succeeded.
    async fn four_calls(failing: Option<u8>) -> (Vec<u8>, [bool; 4]) {
        let shared = &SharedBarrier::default();
        let ran = &RefCell::new(Vec::new());
        let call = |caller| {
            shared.pass(async move {
                ran.borrow_mut().push(caller);
                tokio::task::yield_now().await;
                if failing == Some(caller) { Err(()) } else { Ok(()) }
            })
        };
        let results: [_; 4] = tokio::join!(call(1), call(2), call(3), call(4)).into();
        (ran.take(), results.map(|result| result.is_ok()))
    }

    #[tokio::test]
    async fn callers_that_arrive_during_a_barrier_share_the_next_one() {
        assert_eq!(four_calls(None).await, (vec![1, 2], [true; 4]));
    }

    #[tokio::test]
    async fn a_failed_barrier_serves_nobody() {
        assert_eq!(four_calls(Some(2)).await, (vec![1, 2, 3], [true, false, true, true]));
    }
}
