//! Asks the nodes whether their telemetry reaches their collectors.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use skein_api_client::{CallError, Client};
use skein_model::NodeName;
use skein_model::collector::{CollectorState, CollectorStatus, app_label};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::out::{self, Table};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize)]
pub(crate) struct NodeCollector {
    node: NodeName,
    #[serde(flatten)]
    pub(super) status: CollectorStatus,
}

#[derive(Debug, Default)]
pub(crate) struct CollectorReport {
    pub(crate) collectors: Vec<NodeCollector>,
    /// The nodes that are unreachable or too old to tell, with the reason.
    pub(super) unknown: BTreeMap<NodeName, String>,
}

impl CollectorReport {
    /// Needs the operator's token.
    pub(crate) async fn ask(client: &Client) -> Result<Self, CallError> {
        let mut report = Self::default();
        let mut calls = JoinSet::new();
        for node in client.nodes().await? {
            if node.alive && !node.suspect {
                let call = client.collectors_of(&node.name);
                calls.spawn(async move { (node.name, call.await) });
            } else {
                report.unknown.insert(node.name, "it does not answer".to_owned());
            }
        }
        for (node, answer) in BTreeMap::from_iter(calls.join_all().await) {
            match answer {
                Ok(all) => report
                    .collectors
                    .extend(all.into_iter().map(|status| NodeCollector { node: node.clone(), status })),
                Err(error) => drop(report.unknown.insert(node, error.to_string())),
            }
        }
        Ok(report)
    }

    /// Waits for the first answer of the collectors that `is_wanted` selects. One that gives none in time is failing.
    pub(crate) async fn settled(
        client: &Client,
        timeout: Duration,
        is_wanted: impl Fn(&CollectorStatus) -> bool,
    ) -> Result<Self, CallError> {
        let deadline = Instant::now() + timeout;
        loop {
            let mut report = Self::ask(client).await?;
            report.collectors.retain(|collector| is_wanted(&collector.status));
            let states = report.collectors.iter_mut().map(|collector| &mut collector.status.state);
            let pending: Vec<_> = states.filter(|state| **state == CollectorState::Pending).collect();
            if pending.is_empty() || Instant::now() >= deadline {
                for state in pending {
                    *state = CollectorState::Failing { cause: format!("no answer within {timeout:?}") };
                }
                return Ok(report);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// A sentence for each collector and cause.
    pub(super) fn failures(&self) -> Vec<String> {
        let mut nodes: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        for NodeCollector { node, status } in &self.collectors {
            if let CollectorState::Failing { cause } = &status.state {
                nodes.entry((&status.origin, cause, advice(status))).or_default().push(node.as_str());
            }
        }
        let failures = nodes.into_iter();
        failures
            .map(|((origin, cause, advice), nodes)| {
                format!("the collector {origin} lacks telemetry of {}: {cause}{advice}", nodes.join(", "))
            })
            .collect()
    }

    pub(crate) fn warn(&self) {
        self.failures().iter().for_each(|failure| out::note(&format!("warning: {failure}")));
    }

    pub(super) fn warn_of_unknown(&self) {
        for (node, reason) in &self.unknown {
            out::note(&format!("warning: the collectors of {node} are not known: {reason}"));
        }
    }

    pub(super) fn table(&self) -> Table {
        let mut table = Table::new(&["NODE", "COLLECTOR", "SET FOR", "STATE"]);
        for NodeCollector { node, status } in &self.collectors {
            let state = match &status.state {
                CollectorState::Unused => "unused",
                CollectorState::Pending => "no answer yet",
                CollectorState::Receiving => "receiving",
                CollectorState::Failing { .. } => "failing",
            };
            table.row([
                node.as_str(),
                &status.origin,
                if status.is_shared { "cluster" } else { "node" },
                state,
            ]);
        }
        table
    }
}

/// The host resolves the names in a node's own settings, since they can't be bound to an app.
fn advice(status: &CollectorStatus) -> &'static str {
    let is_private =
        status.origin.parse().is_ok_and(|url: http::Uri| url.host().and_then(app_label).is_some());
    if is_private && !status.is_shared {
        "; name an app of the cluster with `skein telemetry set`"
    } else {
        ""
    }
}
