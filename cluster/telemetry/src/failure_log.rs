//! Logs when spans or log lines cannot be sent to a collector, and when they can be sent again.

use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use skein_cluster::clock;

/// The minimum time between two warnings about a collector, in milliseconds.
const WARNING_INTERVAL_MS: u64 = 60_000;

/// An exporter that logs its failures.
#[derive(Debug)]
pub(super) struct LoggedExporter<E> {
    exporter: E,
    log: Arc<FailureLog>,
}

impl<E> LoggedExporter<E> {
    pub(super) fn new(exporter: E, log: Arc<FailureLog>) -> Self {
        Self { exporter, log }
    }
}

impl<E: SpanExporter> SpanExporter for LoggedExporter<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.exporter.export(batch).await;
        self.log.add(result.as_ref().err().map(ToString::to_string));
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.exporter.force_flush()
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

#[derive(Debug)]
pub(super) struct FailureLog {
    /// The collector's scheme, host and port.
    collector: String,
    /// What is sent, in the plural.
    what: &'static str,
    state: Mutex<LastFailure>,
}

#[derive(Debug, Default)]
struct LastFailure {
    /// The cause of the last request's failure, which the errors of exporters over HTTP do not include.
    cause: Option<String>,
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
        Self { collector, what, state: Mutex::default() }
    }

    /// Stores the error of the last request over HTTP, `None` if there was a response.
    pub(super) fn set_cause(&self, error: Option<&(dyn Error + 'static)>) {
        let mut cause = error;
        // The text of a hyper error does not include its source.
        while let Some(source) = cause.and_then(|error| error.source()) {
            cause = Some(source);
        }
        self.lock().cause = cause.map(|error| error.to_string());
    }

    /// Logs the result of an export if it is due.
    pub(super) fn add(&self, error: Option<String>) {
        let mut state = self.lock();
        let is_due = state.is_due(error.is_some(), clock::monotonic_ms());
        let cause = state.cause.take();
        drop(state);
        match error {
            None if is_due => tracing::info!(collector = %self.collector, "{} can be sent again", self.what),
            Some(error) if is_due => {
                let cause = cause.unwrap_or(error);
                tracing::warn!(collector = %self.collector, %cause, "{} can't be sent and are lost", self.what);
            }
            None | Some(_) => {}
        }
    }

    fn lock(&self) -> MutexGuard<'_, LastFailure> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
}
