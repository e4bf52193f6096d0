//! Applies an app's `idle_timeout` to an attempt: the attempt fails if the Machine neither reads the
//! request's body nor responds for that time. Most apps set no `idle_timeout`, so this code is separate, and
//! their requests need neither the timer nor its memory.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Checks per limit. The limit can be exceeded by a tenth.
const CHECKS: u32 = 10;

/// Completes when the count of `frames_read` has not changed for `limit`. `None` means that the edge waits
/// for the client, which has its own timeout.
pub(super) async fn until_stalled(limit: Duration, frames_read: impl Fn() -> Option<u64>) {
    let mut last_count = frames_read();
    let mut last_change = Instant::now();
    while last_change.elapsed() < limit {
        sleep((limit / CHECKS).min(limit.saturating_sub(last_change.elapsed()))).await;
        let count = frames_read();
        if count.is_none() || count != last_count {
            last_count = count;
            last_change = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_restarts_while_the_body_moves_or_waits_for_the_client() {
        let frames_read = Cell::new(Some(0));
        let begun = Instant::now();
        let reading = async {
            for part in [Some(1), Some(2), Some(3), None, Some(3)] {
                sleep(Duration::from_secs(4)).await;
                frames_read.set(part);
            }
        };
        tokio::join!(until_stalled(Duration::from_secs(5), || frames_read.get()), reading);
        let seconds = begun.elapsed().as_secs_f64();
        assert!((25.0..=25.6).contains(&seconds), "5 s after the last part: {seconds}");
    }
}
