//! Sends each running node the faults that it has to imitate.

use std::collections::BTreeMap;
use std::time::Duration;

use skein_api_client::{Call, CallError, Client};
use skein_api_types::{LinkJson, LinksJson};
use skein_model::NodeName;
use skein_model::app_faults::{AppEffect, AppFault};
use skein_model::node_faults::NodeFaults;
use skein_testbed::{CutLinks, NodeSpec, NodeView, Testbed};

use crate::error::ChaosError;
use crate::family::AffectedMachine;
use crate::fault::Fault;
use crate::node_faults::node_faults;
use crate::rules::rules;

/// The timeout for setting the faults of a node.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The faults that were last sent to each node.
#[derive(Debug, Default)]
pub(crate) struct AppliedFaults(BTreeMap<NodeName, Applied>);

/// What one process of a node was sent. `None` if the last call failed or was interrupted, so that the node
/// may have the old or the new value.
#[derive(Debug)]
struct Applied {
    incarnation: u64,
    links: Option<LinksJson>,
    faults: Option<NodeFaults>,
    app_faults: Option<Vec<AppFault>>,
}

impl Applied {
    /// A process that has just started has no faults.
    fn none(incarnation: u64) -> Self {
        Self {
            incarnation,
            links: Some(LinksJson::default()),
            faults: Some(NodeFaults::default()),
            app_faults: Some(Vec::new()),
        }
    }
}

impl AppliedFaults {
    /// Sends the active faults, with the Machines that they affect, to all running nodes that do not have them
    /// yet.
    ///
    /// # Errors
    /// The first failure. The other nodes get their faults nevertheless.
    pub(crate) async fn update(
        &mut self,
        testbed: &Testbed,
        active: &[(Fault, Vec<AffectedMachine>)],
        app_faults: &[AppFault],
    ) -> Result<(), ChaosError> {
        let nodes = testbed.nodes();
        let specs: Vec<NodeSpec> = nodes.iter().map(|node| node.spec.clone()).collect();
        let link_rules = rules(active.iter().map(|(fault, _)| fault), &specs)?;
        testbed.set_cut_links(cut_links(&specs, &link_rules));
        self.0.retain(|name, _| specs.iter().any(|node| node.name == *name));
        let mut failed = None;
        for (node, rules) in nodes.iter().zip(link_rules) {
            // A node that does not run gets its faults after its start.
            let Some(api) = node.api() else { continue };
            let name = &node.spec.name;
            let incarnation = node.incarnation;
            let applied = self.0.entry(name.clone()).or_insert_with(|| Applied::none(incarnation));
            if applied.incarnation != incarnation {
                *applied = Applied::none(incarnation);
            }
            let faults = node_faults(active.iter().map(|(fault, targets)| (fault, &targets[..])), name);
            let client = testbed.client(api, CALL_TIMEOUT);
            let mut result = send(&client, Client::set_links, LinksJson { rules }, &mut applied.links).await;
            result = result.and(send_app_faults(&client, app_faults, &mut applied.app_faults).await);
            // A restarted node is ready once all others have seen it. A fault such as a full disk would
            // prevent that, so the node gets its faults afterwards.
            if node.ready {
                result =
                    result.and(send(&client, Client::set_node_faults, faults, &mut applied.faults).await);
            }
            // A node that ends or starts gets its faults again when it is ready.
            let is_in_service =
                |now: &NodeView| now.spec == node.spec && now.incarnation == incarnation && now.ready;
            if let Err(source) = result
                && (matches!(source, CallError::Refused { status: 400..500, .. })
                    || testbed.nodes().iter().any(is_in_service))
            {
                failed = failed.or(Some(ChaosError::Apply { node: name.clone(), source }));
            }
        }
        failed.map_or(Ok(()), Err)
    }
}

/// Returns the links that drop all packets. `rules` has the rules of each of `nodes`, in order.
fn cut_links(nodes: &[NodeSpec], rules: &[Vec<LinkJson>]) -> CutLinks {
    let mut links = CutLinks::default();
    for (sender, rules) in nodes.iter().zip(rules) {
        for link in rules.iter().filter(|link| link.rule.cut || link.rule.loss >= 1.0) {
            links.insert(&sender.name, &link.peer);
        }
    }
    links
}

async fn send_app_faults(
    client: &Client,
    faults: &[AppFault],
    applied: &mut Option<Vec<AppFault>>,
) -> Result<(), CallError> {
    let only_measures = faults.iter().all(|fault| fault.effect == AppEffect::Measure);
    match send(client, |client, faults: &Vec<_>| client.set_app_faults(faults), faults.to_vec(), applied)
        .await
    {
        // A node of an earlier version measures nothing, and stops its Machines all the same.
        Err(CallError::Refused { status: 404 | 405, .. }) if only_measures => Ok(()),
        result => result,
    }
}

/// Sends a value if the node does not have it.
async fn send<T: PartialEq>(
    client: &Client,
    set: fn(&Client, &T) -> Call<()>,
    value: T,
    applied: &mut Option<T>,
) -> Result<(), CallError> {
    if applied.as_ref() == Some(&value) {
        return Ok(());
    }
    // If this future is dropped during the call, the value of the node is unknown.
    let previous = applied.take();
    let result = set(client, &value).await;
    *applied = match result {
        Ok(()) => Some(value),
        // The node has changed nothing. A node of an earlier version answers so if it does not know a fault.
        Err(CallError::Refused { status: 400..500, .. }) => previous,
        Err(_) => None,
    };
    result
}
