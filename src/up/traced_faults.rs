//! The faults of a testbed, whose traces go to the same collectors as those of its nodes.

use std::sync::Arc;
use std::time::Duration;

use skein_chaos::Faults;
use skein_telemetry::{Collectors, Exporter};
use skein_testbed::Testbed;

/// How long the end of a testbed waits for a collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Dropping this ends the traces of the active faults, and sends what is left.
pub(super) struct TracedFaults {
    faults: Faults,
    exporter: Exporter,
}

impl TracedFaults {
    /// `otlp` has the collectors besides the testbed's own.
    pub(super) fn new(testbed: &Testbed, otlp: &[String]) -> anyhow::Result<Self> {
        let exporter =
            skein_telemetry::exporter("testbed", &[&[testbed.describe().otlp.grpc], otlp].concat())?;
        let sender = exporter.clone();
        let faults =
            Faults::new(testbed.clone(), Arc::new(move |event| sender.event(Collectors::All, event, None)));
        Ok(Self { faults, exporter })
    }

    pub(super) fn router(&self) -> axum::Router {
        skein_chaos::router(self.faults.clone())
    }
}

impl Drop for TracedFaults {
    fn drop(&mut self) {
        self.faults.close();
        self.exporter.finish(FLUSH_TIMEOUT);
    }
}
