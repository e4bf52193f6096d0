//! The time of a run, whose end may become known only while it lasts.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

#[derive(Debug, Clone)]
pub(crate) struct RunClock {
    /// When the load began. All other times count from here.
    pub(crate) began: Instant,
    /// When the load ends; `None` while that is not known.
    end: watch::Sender<Option<Duration>>,
}

impl RunClock {
    pub(crate) fn start() -> Self {
        Self { began: Instant::now(), end: watch::Sender::new(None) }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    pub(crate) fn set_end(&self, end: Option<Duration>) {
        self.end.send_if_modified(|known| std::mem::replace(known, end) != end);
    }

    pub(crate) fn known_end(&self) -> Option<Duration> {
        *self.end.borrow()
    }

    /// Whether the load is known to be over at this time.
    pub(crate) fn is_over_at(&self, at: Duration) -> bool {
        self.known_end().is_some_and(|end| end <= at)
    }

    /// Waits until the end of the load is known, and returns it.
    pub(crate) async fn end(&self) -> Duration {
        let mut ends = self.end.subscribe();
        let end = ends.wait_for(Option::is_some).await.ok().and_then(|end| *end);
        end.expect("invariant: this clock keeps the channel open")
    }

    /// Sleeps until `at`. Returns `false` as soon as the load is known to be over by then.
    pub(crate) async fn reach(&self, at: Duration) -> bool {
        let due = self.began + at;
        tokio::select! {
            biased;
            end = self.end() => {
                if end <= at {
                    return false;
                }
            }
            () = tokio::time::sleep_until(due) => {}
        }
        tokio::time::sleep_until(due).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sleeper_wakes_when_the_end_turns_out_to_be_before_its_time() {
        let clock = RunClock::start();
        assert!(clock.reach(Duration::from_secs(5)).await);

        let set_end = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            clock.set_end(Some(Duration::from_secs(10)));
        };
        let (is_reached, ()) = tokio::join!(clock.reach(Duration::from_secs(60)), set_end);
        assert!(!is_reached);
        assert_eq!(clock.elapsed(), Duration::from_secs(6));

        assert!(clock.reach(Duration::from_secs(9)).await);
        assert_eq!(clock.elapsed(), Duration::from_secs(9));
    }
}
