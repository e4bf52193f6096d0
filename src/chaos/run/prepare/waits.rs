//! Says what a run waits for, once the wait has lasted for a while.

use std::time::Duration;

use skein_chaos::{RunProgress, TimelineEntry, TimelineEntryKind};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::{out, progress};

/// A wait is first mentioned after this time, and again whenever its length has doubled.
const QUIET_TIME: Duration = Duration::from_secs(10);

/// Awaits `work`, and calls `tell` with the time that has passed while it takes long.
pub(super) async fn telling<T>(work: impl Future<Output = T>, tell: impl AsyncFn(Duration)) -> T {
    let began = Instant::now();
    let reminders = async {
        let mut waited = QUIET_TIME;
        loop {
            sleep_until(began + waited).await;
            tell(waited).await;
            waited *= 2;
        }
    };
    tokio::select! {
        result = Box::pin(work) => result,
        never = reminders => never,
    }
}

/// Prints what is waited for. `details` are lines that were already printed unless output is muted.
pub(super) fn tell(what: &str, waited: Duration, details: &[String]) {
    let line = format!("waiting for {what} ({} s so far)", waited.as_secs());
    if !out::is_muted() {
        return progress::note(&line);
    }

    out::announce(&line);
    for detail in details {
        out::announce(&format!("  {detail}"));
    }
}

/// What the run waits for after this progress. Any other progress ends a wait.
pub(super) fn awaited(progress: &RunProgress) -> Option<String> {
    match progress {
        RunProgress::TimelineEntry(TimelineEntry { kind: TimelineEntryKind::Seen, text, .. }) => {
            text.strip_prefix("waiting for ").map(str::to_owned)
        }
        RunProgress::TimelineEntry(_) | RunProgress::Second { .. } => None,
    }
}

/// Tells each value of `awaited` that stays for long. Returns when its sender is dropped.
pub(super) async fn follow(mut awaited: watch::Receiver<Option<String>>) {
    loop {
        let current = awaited.borrow_and_update().clone();
        let changed = match current {
            Some(what) => telling(awaited.changed(), async |waited| tell(&what, waited, &[])).await,
            None => awaited.changed().await,
        };
        if changed.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_entry_that_announces_a_wait_begins_one() {
        let entry = |kind, text: &str| {
            RunProgress::TimelineEntry(TimelineEntry { at_ms: 0, kind, text: text.to_owned() })
        };

        assert_eq!(
            awaited(&entry(TimelineEntryKind::Seen, "waiting for `GET /`")).as_deref(),
            Some("`GET /`")
        );
        assert_eq!(awaited(&entry(TimelineEntryKind::Seen, "iad-1 is dead")), None);
        assert_eq!(awaited(&entry(TimelineEntryKind::Broken, "waiting for it has failed")), None);
    }
}
