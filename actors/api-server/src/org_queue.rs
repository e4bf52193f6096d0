//! Limits how many calls of one organization run at the same time.
//!
//! The cluster store stores changes in the order of their arrival. Without a limit, a script that makes hundreds of
//! calls at once would delay the changes of all other users until its own are stored.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use axum::http::StatusCode;
use skein_model::OrgId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::error::ApiError;

/// The calls of one organization that run at the same time.
const MAX_RUNNING: usize = 4;
/// The calls of one organization that run or wait. Further ones are refused.
const MAX_CALLS: usize = 500;

/// A queue of calls for each organization.
#[derive(Debug, Default)]
pub(super) struct OrgQueues(Mutex<BTreeMap<OrgId, Arc<Semaphore>>>);

impl OrgQueues {
    /// Waits until a call of the organization may run. It counts as running until the permit is dropped.
    ///
    /// # Errors
    /// 429 if too many calls wait.
    pub(super) async fn enter(&self, org: OrgId) -> Result<OwnedSemaphorePermit, ApiError> {
        let queue = {
            let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            // The map has one reference to a queue, and each call has another.
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
            let queue = queues.entry(org).or_insert_with(|| Arc::new(Semaphore::new(MAX_RUNNING)));
            if Arc::strong_count(queue) > MAX_CALLS {
                let error =
                    format!("{MAX_CALLS} calls of this organization are waiting already; try again later");
                return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, error));
            }
            Arc::clone(queue)
        };
        Ok(queue.acquire_owned().await.expect("invariant: the semaphore is never closed"))
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use axum::response::IntoResponse as _;
    use ulid::Ulid;

    use super::*;

    #[test]
    fn calls_beyond_the_limits_wait_or_are_refused_and_other_organizations_go_on() {
        let queues = OrgQueues::default();
        let busy = OrgId(Ulid(1));
        let other = OrgId(Ulid(2));
        let mut context = Context::from_waker(Waker::noop());
        let mut calls: Vec<_> = (0..MAX_CALLS).map(|_| Box::pin(queues.enter(busy))).collect();
        let mut results: Vec<_> = calls.iter_mut().map(|call| call.as_mut().poll(&mut context)).collect();
        assert_eq!(results.iter().filter(|result| result.is_ready()).count(), MAX_RUNNING);

        let Poll::Ready(Err(refusal)) = Box::pin(queues.enter(busy)).as_mut().poll(&mut context) else {
            panic!("a call beyond the limit is not refused");
        };
        assert_eq!(refusal.into_response().status(), StatusCode::TOO_MANY_REQUESTS);
        assert!(matches!(Box::pin(queues.enter(other)).as_mut().poll(&mut context), Poll::Ready(Ok(_))));

        drop(results.remove(0));
        assert!(matches!(calls[MAX_RUNNING].as_mut().poll(&mut context), Poll::Ready(Ok(_))));
    }
}
