//! Counts what `[[expect.count]]` names: the rise of the nodes' counters, and lines of their logs.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Seek as _, SeekFrom};
use std::path::PathBuf;

use skein_api_types::RunningNodeJson;
use skein_faults::node_metrics::NodeMetrics;
use skein_faults::observation::Observation;
use skein_model::NodeName;
use skein_testbed::NODE_LOG;

use super::RunError;
use crate::scenario::{Counted, ExpectedCount};

/// The rise of all metrics since the first observation, on all nodes together.
#[derive(Debug, Default)]
pub(super) struct MetricRises {
    /// The last metrics of each node that has answered.
    last: BTreeMap<NodeName, NodeMetrics>,
    rises: BTreeMap<String, f64>,
}

impl MetricRises {
    pub(super) fn on_observation(&mut self, observation: &Observation) {
        for (node, report) in &observation.nodes {
            let Some(report) = report else { continue };
            let last = self.last.insert(node.clone(), report.metrics.clone());
            for (key @ (name, _), value) in &report.metrics.series {
                // A series that was missing has begun at 0. A lower value means that the node has restarted.
                let before =
                    last.as_ref().map_or(*value, |last| last.series.get(key).copied().unwrap_or_default());
                *self.rises.entry(name.clone()).or_default() +=
                    if *value < before { *value } else { value - before };
            }
        }
    }

    /// Returns `None` if no node has reported the metric.
    pub(super) fn of(&self, name: &str) -> Option<u64> {
        self.rises.get(name).map(|rise| *rise as u64)
    }
}

/// The log of each node, with its length when the load began.
#[derive(Debug)]
pub(super) struct Logs(Vec<(PathBuf, u64)>);

impl Logs {
    pub(super) fn before_load(nodes: &[RunningNodeJson]) -> Result<Self, RunError> {
        let logs = nodes.iter().map(|node| {
            let path = node.data_dir.join(NODE_LOG);
            match path.metadata() {
                Ok(metadata) => Ok((path, metadata.len())),
                Err(cause) => Err(RunError::Log { path, cause }),
            }
        });
        logs.collect::<Result<_, _>>().map(Self)
    }

    /// Adds the logs of the nodes that steps have started.
    pub(super) fn add_new_nodes(&mut self, nodes: &[RunningNodeJson]) {
        for path in nodes.iter().map(|node| node.data_dir.join(NODE_LOG)) {
            if self.0.iter().all(|(known, _)| *known != path) {
                self.0.push((path, 0));
            }
        }
    }

    /// The number of new lines that contain `text`.
    fn count(&self, text: &str) -> Result<u64, RunError> {
        let count_in = |path: &PathBuf, start: u64| -> io::Result<u64> {
            let mut file = File::open(path)?;
            file.seek(SeekFrom::Start(start))?;
            let lines = BufReader::new(file).split(b'\n');
            lines.map(|line| Ok(u64::from(String::from_utf8_lossy(&line?).contains(text)))).sum()
        };
        let counts = self.0.iter().map(|(path, start)| {
            count_in(path, *start).map_err(|cause| RunError::Log { path: path.clone(), cause })
        });
        counts.sum()
    }
}

/// Returns the result of each count.
pub(super) fn results(
    expected: &[ExpectedCount],
    metrics: &MetricRises,
    logs: &Logs,
) -> Result<Vec<Option<u64>>, RunError> {
    let results = expected.iter().map(|expected| match &expected.counted {
        Counted::Metric(name) => Ok(metrics.of(name)),
        Counted::Log(text) => logs.count(text).map(Some),
    });
    results.collect()
}

#[cfg(test)]
mod tests {
    use skein_faults::observation::NodeReport;

    use super::*;

    #[test]
    fn rise_of_a_counter_is_summed_over_labels_and_restarts() {
        let mut rises = MetricRises::default();
        let pages = [
            Some("a{x=\"1\"} 10\n"),
            Some("a{x=\"1\"} 12\na{x=\"2\"} 1\nb 5\n"),
            // A series disappears, as when its Machine is destroyed.
            Some("a{x=\"1\"} 12\n"),
            None,
            Some("a{x=\"1\"} 4\n"),
        ];
        for page in pages {
            let report =
                page.map(|page| NodeReport { metrics: NodeMetrics::read(page), ..NodeReport::default() });
            let nodes = [("iad-1".parse().unwrap(), report)].into();
            rises.on_observation(&Observation { nodes, ..Observation::default() });
        }
        assert_eq!([rises.of("a"), rises.of("b"), rises.of("c")], [Some(7), Some(5), None]);
    }
}
