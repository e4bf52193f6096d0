//! Limits how often each statement of the code writes to the log. Clients and Machines can make many of them run, such
//! as those for refused requests and failed handshakes, and would fill the disk or displace the other lines.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skein_clock as clock;
use tracing::callsite::Identifier;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Level, Metadata};
use tracing_subscriber::layer::{Context, Filter};

/// The lines that a statement may write at once.
const BURST: u64 = 1_000;
/// The time after which it may write another.
const INTERVAL_MS: u64 = 1_000;
/// The least time between two reports of the lines that were left out.
const REPORT_INTERVAL_MS: u64 = 60_000;

/// Clones share their counts.
#[derive(Debug, Clone)]
pub(crate) struct LineLimit {
    /// The targets that have limits of their own, or whose lines were asked for.
    exempt: Vec<&'static str>,
    counts: Arc<Mutex<Counts>>,
}

#[derive(Debug, Default)]
struct Counts {
    /// When each statement has its whole burst again.
    refilled_ms: HashMap<Identifier, u64>,
    left_out: u64,
    next_report_ms: u64,
}

impl Counts {
    fn admit(&mut self, statement: Identifier, now_ms: u64) -> bool {
        let refilled_ms = self.refilled_ms.entry(statement).or_default();
        let next_ms = now_ms.max(*refilled_ms) + INTERVAL_MS;
        if next_ms > now_ms + BURST * INTERVAL_MS {
            self.left_out += 1;
            return false;
        }
        *refilled_ms = next_ms;
        true
    }

    fn take_left_out(&mut self, now_ms: u64) -> Option<u64> {
        if self.left_out == 0 || now_ms < self.next_report_ms {
            return None;
        }
        self.next_report_ms = now_ms + REPORT_INTERVAL_MS;
        Some(std::mem::take(&mut self.left_out))
    }
}

impl LineLimit {
    pub(crate) fn new(exempt: Vec<&'static str>) -> Self {
        Self { exempt, counts: Arc::default() }
    }

    /// The number of lines that were left out, if a report of them is due.
    pub(crate) fn take_left_out(&self) -> Option<u64> {
        self.counts().take_left_out(clock::monotonic_ms())
    }

    /// Whether a statement is limited. Debug and trace lines are not: an operator who turns them on needs them all.
    fn applies_to(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO && !self.exempt.contains(&metadata.target())
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S> Filter<S> for LineLimit {
    // Not `event_enabled`: a filter of one layer that refuses there fails a debug assertion of `tracing-subscriber`.
    fn enabled(&self, metadata: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        !self.applies_to(metadata) || self.counts().admit(metadata.callsite(), clock::monotonic_ms())
    }

    fn callsite_enabled(&self, metadata: &'static Metadata<'static>) -> Interest {
        if self.applies_to(metadata) { Interest::sometimes() } else { Interest::always() }
    }

    // With the default, every disabled statement would ask the filters each time.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::TRACE)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Seek as _};

    use tracing_subscriber::Layer as _;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[test]
    fn statement_that_floods_loses_its_lines_and_the_others_keep_theirs() {
        let limit = LineLimit::new(vec!["asked"]);
        let mut file = tempfile::tempfile().unwrap();
        let lines = tracing_subscriber::fmt::layer().with_writer(file.try_clone().unwrap());
        let subscriber = tracing_subscriber::registry().with(lines.with_filter(limit.clone()));
        tracing::subscriber::with_default(subscriber, || {
            for _ in 0..2 * BURST {
                tracing::info!("flood");
                tracing::info!(target: "asked", "exempt");
                tracing::debug!("detail");
            }
            tracing::warn!("other");
        });

        let mut log = String::new();
        file.rewind().and_then(|()| file.read_to_string(&mut log)).unwrap();
        let count = |word: &str| log.lines().filter(|line| line.ends_with(word)).count() as u64;
        assert!((BURST..BURST + 100).contains(&count("flood")), "{}", count("flood"));
        assert_eq!(["exempt", "detail", "other"].map(count), [2 * BURST, 2 * BURST, 1]);
        assert_eq!(limit.take_left_out(), Some(2 * BURST - count("flood")));
        assert_eq!(limit.take_left_out(), None);
    }
}
