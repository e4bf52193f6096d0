//! A timer that limits how long a stream may bring no data.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Sleep, sleep};

/// Measures how long a stream brings no data. The timer runs only while the caller waits.
#[derive(Debug)]
pub(crate) struct IdleTimer {
    limit: Duration,
    timer: Option<Pin<Box<Sleep>>>,
}

impl IdleTimer {
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, timer: None }
    }

    /// Updates the timer after a poll of the stream: `has_data` tells whether there was data. Returns whether the limit
    /// is exceeded, and otherwise registers the task to be woken at the limit.
    pub(crate) fn exceeded_after_poll(&mut self, has_data: bool, cx: &mut Context<'_>) -> bool {
        if has_data {
            self.timer = None;
            return false;
        }
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(self.limit)));
        timer.as_mut().poll(cx) == Poll::Ready(())
    }

    /// Counts the limit from data that arrived `ago`. Has no effect if the limit has passed since then.
    pub(crate) fn restart_from(&mut self, ago: Duration) {
        if ago < self.limit {
            self.timer = Some(Box::pin(sleep(self.limit - ago)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timer_restarts_whenever_data_arrives() {
        let mut timer = IdleTimer::new(Duration::from_secs(5));
        let begun = Instant::now();
        for _ in 0..4 {
            let over =
                poll_fn(
                    |cx| if timer.exceeded_after_poll(false, cx) { Poll::Ready(()) } else { Poll::Pending },
                );
            assert!(tokio::time::timeout(Duration::from_secs(4), over).await.is_err());
            assert!(!poll_fn(|cx| Poll::Ready(timer.exceeded_after_poll(true, cx))).await);
        }
        poll_fn(|cx| if timer.exceeded_after_poll(false, cx) { Poll::Ready(()) } else { Poll::Pending })
            .await;
        assert_eq!(begun.elapsed().as_secs(), 21);
    }
}
