//! Logs when spans or log lines cannot be sent to a collector, and when they can be sent again.

use std::sync::{Mutex, PoisonError};

use skein_clock as clock;

/// The minimum time between two warnings about a collector, in milliseconds.
const WARNING_INTERVAL_MS: u64 = 60_000;

#[derive(Debug)]
pub(super) struct FailureLog {
    /// The collector's scheme, host and port.
    collector: String,
    /// What is sent, in the plural.
    what: &'static str,
    state: Mutex<LastFailure>,
    last_objection_ms: Mutex<Option<u64>>,
}

#[derive(Debug, Default)]
struct LastFailure {
    /// Whether the last line was a warning.
    has_warned: bool,
    last_warning_ms: Option<u64>,
}

impl LastFailure {
    /// Whether the result of an export is logged: a failure if none was logged, and the next success. After a warning,
    /// there is none for [`WARNING_INTERVAL_MS`].
    fn is_due(&mut self, has_failed: bool, now_ms: u64) -> bool {
        let since_warning = self.last_warning_ms.map(|last_ms| now_ms.saturating_sub(last_ms));
        let is_too_early = has_failed && since_warning.is_some_and(|ms| ms < WARNING_INTERVAL_MS);
        if has_failed == self.has_warned || is_too_early {
            return false;
        }
        self.has_warned = has_failed;
        if has_failed {
            self.last_warning_ms = Some(now_ms);
        }
        true
    }
}

impl FailureLog {
    pub(super) fn new(collector: String, what: &'static str) -> Self {
        Self { collector, what, state: Mutex::default(), last_objection_ms: Mutex::default() }
    }

    fn is_due(&self, has_failed: bool) -> bool {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).is_due(has_failed, clock::monotonic_ms())
    }

    /// Like [`Self::add`], for a failure that needs no warning.
    pub(super) fn add_unsupported(&self) {
        if self.is_due(true) {
            tracing::info!(collector = %self.collector, "the collector takes no {}", self.what);
        }
    }

    /// Logs that the collector rejects or warns of the content of a batch, at most once in [`WARNING_INTERVAL_MS`].
    pub(super) fn add_objection(&self, app: Option<&str>, rejected: usize, cause: &str) {
        let now_ms = clock::monotonic_ms();
        let mut last_ms = self.last_objection_ms.lock().unwrap_or_else(PoisonError::into_inner);
        if last_ms.is_none_or(|last_ms| now_ms >= last_ms + WARNING_INTERVAL_MS) {
            *last_ms = Some(now_ms);
            tracing::warn!(collector = %self.collector, app, rejected, cause, "the collector objects to some {}", self.what);
        }
    }

    /// Logs the result of an export if it is due.
    pub(super) fn add(&self, error: Option<&str>) {
        let is_due = self.is_due(error.is_some());
        match error {
            None if is_due => tracing::info!(collector = %self.collector, "{} can be sent again", self.what),
            Some(cause) if is_due => {
                tracing::warn!(collector = %self.collector, %cause, "{} can't be sent", self.what);
            }
            None | Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_failure_and_next_success_are_logged_with_one_warning_a_minute() {
        let mut state = LastFailure::default();
        for (ms, has_failed, is_due) in [
            (1_000, false, false),
            (2_000, true, true),
            (3_000, true, false),
            (4_000, false, true),
            (5_000, false, false),
            (6_000, true, false),
            (7_000, false, false),
            (61_999, true, false),
            (62_000, true, true),
            (200_000, true, false),
            (200_001, false, true),
        ] {
            assert_eq!(state.is_due(has_failed, ms), is_due, "at {ms} ms");
        }
    }

    /// Returns the log lines of this thread during `work`.
    fn logged(work: impl FnOnce()) -> String {
        let log = tempfile::NamedTempFile::new().unwrap();
        let lines = tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap()).finish();
        // While only one subscriber exists, another test's thread can disable a call site for all threads.
        let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
        tracing::subscriber::with_default(lines, work);
        std::fs::read_to_string(log.path()).unwrap()
    }

    #[test]
    fn failure_and_objection_are_logged_once_with_their_causes() {
        let log = FailureLog::new("http://collector".into(), "spans");
        let lines = logged(|| {
            for _ in 0..3 {
                log.add(Some("Connection refused"));
                log.add_objection(Some("shop"), 1, "too old");
            }
        });
        for words in ["spans can't be sent", "Connection refused", "too old"] {
            assert_eq!(lines.matches(words).count(), 1, "{lines}");
        }
    }
}
