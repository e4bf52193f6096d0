//! The collector of all nodes. It outlasts its app, so that the nodes report why their telemetry goes nowhere.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Facts;
use super::command::Outcome;
use super::fact::FactKey;
use super::types::cluster::App;
use super::types::operations::ClusterCollector;

impl Facts {
    pub fn collector(&self) -> Option<&Arc<ClusterCollector>> {
        self.collector.as_ref()
    }

    /// The app that is the collector, unless it was destroyed.
    pub fn collector_app(&self) -> Option<&Arc<App>> {
        let (app, _) = self.collector()?.app.as_ref()?;
        self.app(*app)
    }

    pub(super) fn set_collector(
        &mut self,
        collector: Option<ClusterCollector>,
        changed: &mut BTreeSet<FactKey>,
    ) -> Outcome {
        self.collector = collector.map(Arc::new);
        changed.insert(FactKey::Collector);
        Outcome::Done
    }
}
