//! Counts the telemetry that does not reach a collector.

use std::sync::atomic::{AtomicU64, Ordering};

use skein_cluster::metrics::{Families, Table};
use skein_otlp::Signal;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Loss {
    /// Too much was waiting for the collector.
    Queue,
    /// The collector has refused it, or was removed.
    Collector,
    /// The collector does not take the signal.
    Unsupported,
    /// A Machine has written more lines in a second than are exported.
    Rate,
}

#[derive(Debug, Default)]
pub(crate) struct Losses(Table<(Signal, Loss), AtomicU64>);

impl Losses {
    pub(crate) fn add(&self, signal: Signal, loss: Loss, items: usize) {
        if items > 0 {
            self.0.of(&(signal, loss)).fetch_add(items as u64, Ordering::Relaxed);
        }
    }

    pub(crate) fn metrics(&self) -> Families {
        let all = self.0.all();
        let samples = all.iter().map(|((signal, loss), count)| {
            let reason = match loss {
                Loss::Queue => "queue",
                Loss::Collector => "collector",
                Loss::Unsupported => "unsupported",
                Loss::Rate => "rate",
            };
            let labels = vec![("signal", signal.as_str().to_owned()), ("reason", reason.to_owned())];
            (labels, count.load(Ordering::Relaxed))
        });
        let mut families = Families::default();
        let help = "Spans, log records and metrics that were lost, once for each collector that lacks them.";
        families.counters("skein_telemetry_dropped", help, samples);
        families
    }
}
