//! Adds an event to a Machine when its connections can't leave from its static egress addresses any more, and when they
//! can again. [`check`] decides this for one pair.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use serde_json::json;
use skein_machine::Machines;
use skein_model::facts::{EgressPair, Facts};
use skein_model::wire::{EgressOffer, Query};
use skein_model::{MachineId, NodeNumber, codec};
use skein_progress as progress;
use tokio_util::sync::CancellationToken;

use super::Egress;

/// The interval between checks, and the timeout of each.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until cancelled. Costs nothing while no Machine of this node has static addresses.
pub(crate) async fn run(egress: Egress, machines: Machines, cancel: CancellationToken) {
    let mut states = egress.cluster_store.watch();
    let mut unreachable = BTreeSet::new();
    loop {
        let (_, facts) = states.borrow_and_update().clone();
        let has_pair = |machine: &MachineId| facts.egress_assignment(*machine).is_some();
        let assigned: Vec<MachineId> = machines.records().borrow().keys().copied().filter(has_pair).collect();
        progress::step(
            "ask the nodes of addresses",
            report(&assigned, &mut unreachable, &facts, &egress, &machines),
        )
        .await;
        match unreachable.first() {
            Some(machine) => {
                progress::failed(format_args!("the address of Machine {machine} can't be reached"))
            }
            None => progress::succeeded(),
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(CHECK_INTERVAL), if !assigned.is_empty() => {}
            changed = states.changed(), if assigned.is_empty() => if changed.is_err() { return },
        }
    }
}

/// Adds an event to each Machine whose pair can't be used any more, or can be used again.
async fn report(
    assigned: &[MachineId],
    unreachable: &mut BTreeSet<MachineId>,
    facts: &Facts,
    egress: &Egress,
    machines: &Machines,
) {
    let mut offers: BTreeMap<NodeNumber, Result<EgressOffer, String>> = BTreeMap::new();
    for machine in assigned.iter().copied() {
        let Some(pair) = facts.egress_of_machine(machine) else { continue };
        let EgressPair { node, addresses, .. } = **pair;
        let offer = match offers.entry(node) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(offer(egress, facts, node).await),
        };
        let problem = problem(offer, pair);
        let has_changed = match problem {
            Some(_) => unreachable.insert(machine),
            None => unreachable.remove(&machine),
        };
        if has_changed {
            let node = facts.node(node).map_or_else(|| node.to_string(), |node| node.name.to_string());
            let kind = if problem.is_some() { "egress_unreachable" } else { "egress_restored" };
            tracing::warn!(%machine, egress_ip = %addresses.v4, node, problem, "event {kind}");
            machines.add_event(
                machine,
                kind,
                json!({ "egress_ip": addresses.v4, "node": node, "error": problem }),
            );
        }
    }
    unreachable.retain(|machine| assigned.contains(machine));
}

/// Checks that connections can leave from a pair at this moment.
///
/// # Errors
/// [`io::ErrorKind::HostUnreachable`] if the node of the pair does not answer, or does not have the pair.
pub(super) async fn check(egress: &Egress, facts: &Facts, pair: &EgressPair) -> io::Result<()> {
    match problem(&offer(egress, facts, pair.node).await, pair) {
        Some(problem) => Err(io::Error::new(io::ErrorKind::HostUnreachable, problem)),
        None => Ok(()),
    }
}

/// Why connections can't leave from a pair, given the answer of its node. `None` if they can.
fn problem(offer: &Result<EgressOffer, String>, pair: &EgressPair) -> Option<String> {
    match offer {
        Ok(offer) if offer.pairs.contains(&pair.addresses) => None,
        Ok(_) => Some("its server does not have the address any more".to_owned()),
        Err(error) => Some(error.clone()),
    }
}

/// Asks the node for its addresses, which also shows whether it can be reached.
async fn offer(egress: &Egress, facts: &Facts, node: NodeNumber) -> Result<EgressOffer, String> {
    if node == egress.own {
        return Ok(egress.offer());
    }
    let Some(name) = facts.node(node).map(|node| &node.name) else {
        return Err("the node was removed".to_owned());
    };
    let answer = egress.backhaul.ask(node, Query::EgressOffer, CHECK_INTERVAL).await;
    let answer = answer.map_err(|error| {
        tracing::debug!(%name, %error, "the node of static egress addresses does not answer");
        format!("{name} does not answer")
    })?;
    codec::decode(&answer).map_err(|error| error.to_string())
}
