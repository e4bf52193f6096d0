//! Finds the pairs of this region from which connections can't leave, so that Machines change to others. A Machine that
//! is left without a reachable pair gets an event and an error. [`check`] decides this for one pair.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use serde_json::json;
use skein_machine::Machines;
use skein_model::facts::{EgressPair, Facts};
use skein_model::suspicion::Proximity as _;
use skein_model::wire::{EgressOffer, Query};
use skein_model::{MachineId, NodeNumber, codec};
use skein_progress as progress;
use tokio_util::sync::CancellationToken;

use super::Egress;

/// The interval between checks, and the timeout of each.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until cancelled. Costs nothing while this node's region has no static addresses.
pub(crate) async fn run(egress: Egress, machines: Machines, cancel: CancellationToken) {
    let mut states = egress.cluster_store.watch();
    let mut unreachable = BTreeSet::new();
    loop {
        let (_, facts) = states.borrow_and_update().clone();
        let region = facts.node(egress.own).map(|node| node.region);
        let pairs =
            Vec::from_iter(facts.egress().map(|pair| &**pair).filter(|pair| Some(pair.region) == region));
        let found = progress::step("ask the nodes of addresses", problems(&egress, &facts, &pairs)).await;
        if *egress.problems.borrow() != found {
            egress.problems.send_replace(found);
        }

        report(&mut unreachable, &facts, &egress, &machines);
        match unreachable.first() {
            Some(machine) => {
                progress::failed(format_args!("the address of Machine {machine} can't be reached"))
            }
            None => progress::succeeded(),
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(CHECK_INTERVAL), if !pairs.is_empty() => {}
            changed = states.changed(), if pairs.is_empty() => if changed.is_err() { return },
        }
    }
}

async fn problems(egress: &Egress, facts: &Facts, pairs: &[&EgressPair]) -> BTreeMap<Ipv4Addr, String> {
    let mut problems = BTreeMap::new();
    for node in BTreeSet::from_iter(pairs.iter().map(|pair| pair.node)) {
        let offer = offer(egress, facts, node).await;
        for pair in pairs.iter().filter(|pair| pair.node == node) {
            problems.extend(problem(&offer, pair).map(|problem| (pair.addresses.v4, problem)));
        }
    }
    problems
}

/// Informs each Machine whose pair can't be used any more, or can be used again.
fn report(unreachable: &mut BTreeSet<MachineId>, facts: &Facts, egress: &Egress, machines: &Machines) {
    let records = machines.records().borrow().clone();
    unreachable.retain(|machine| records.contains_key(machine));
    for (&machine, record) in &records {
        let Some(pair) = egress.choose(facts, record.app, machine) else {
            if unreachable.remove(&machine) {
                machines.set_egress_error(machine, None);
            }
            continue;
        };
        let ip = pair.addresses.v4;
        let lacks_room = pair.node != egress.own
            && facts.egress_of_machine(machine) != Some(pair)
            && facts.is_egress_full(pair);
        let problem = egress.problems.borrow().get(&ip).cloned();
        let problem = problem.or_else(|| lacks_room.then(|| "it has no room for more Machines".to_owned()));
        let has_changed =
            if problem.is_some() { unreachable.insert(machine) } else { unreachable.remove(&machine) };
        if !has_changed {
            continue;
        }

        let node = facts.node(pair.node).map_or_else(|| pair.node.to_string(), |node| node.name.to_string());
        let kind = if problem.is_some() { "egress_unreachable" } else { "egress_restored" };
        tracing::warn!(%machine, egress_ip = %ip, node, problem, "event {kind}");
        machines.set_egress_error(machine, problem.as_ref().map(|problem| format!("{ip}: {problem}")));
        machines.add_event(machine, kind, json!({ "egress_ip": ip, "node": node, "error": problem }));
    }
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
    // A query is relayed around a link that is cut, and a connection is not.
    let peers = egress.backhaul.proximity();
    if peers.suspect(node) && !peers.is_restarting(node) {
        return Err(format!("the link to {name} is cut"));
    }
    codec::decode(&answer).map_err(|error| error.to_string())
}
