//! The background task that assigns static egress addresses to this node's Machines: each Machine gets a pair of its
//! app, which is free again after the Machine is destroyed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use imbl::OrdMap;
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_machine::Machines;
use skein_model::facts::{Command, EgressPair, Facts};
use skein_model::record::MachineRecord;
use skein_model::sixpn::PrivateAddress;
use skein_model::{AppId, MachineId, NodeNumber, Random as _};
use skein_progress as progress;
use skein_wireguard::PacketRouter;
use tokio_util::sync::CancellationToken;

use super::Egress;

/// The pause before unfinished work is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// A Machine gets its pair before this node knows the Machine. The use of a pair by a Machine that this node has never
/// had therefore ends only after this time.
const UNKNOWN_MACHINE_TIMEOUT: Duration = Duration::from_secs(60);

/// The assignments of the previous run, which are compared with the current ones.
#[derive(Default)]
struct Assignments {
    /// The pair that each Machine of this node had, by the IPv4 address.
    assigned: BTreeMap<MachineId, Ipv4Addr>,
    /// The Machines that have a pair but are unknown to this node, and when their use of the pair ends.
    missing: BTreeMap<MachineId, Instant>,
}

/// Runs until cancelled.
pub(crate) async fn run(egress: Egress, machines: Machines, router: PacketRouter, cancel: CancellationToken) {
    let mut records = machines.records();
    let mut states = egress.cluster_store.watch();
    let mut previous = Assignments::default();
    loop {
        let known = records.borrow_and_update().clone();
        let (_, facts) = states.borrow_and_update().clone();
        let own = egress.own;
        let ended = previous.end_destroyed(&facts, &known, own, clock::now());
        previous.end_connections(&facts, &known, own, &router);
        let commands = take_over(&facts, &egress).chain(assign(&facts, &known, own)).chain(ended);
        let commands: Vec<Command> = commands.collect();
        let has_work = !commands.is_empty() || !previous.missing.is_empty();
        progress::pending(has_work.then_some("assign addresses"));
        if !has_work {
            progress::succeeded();
        }
        for command in commands {
            if let Err(error) =
                progress::attempt("store an assignment", egress.cluster_store.propose(command)).await
            {
                tracing::debug!(%error, "a change of static egress addresses was not stored; it is retried");
            }
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(RETRY_INTERVAL), if has_work => {}
            changed = states.changed() => if changed.is_err() { return },
            changed = records.changed() => if changed.is_err() { return },
        }
    }
}

/// Takes over the pairs of removed nodes if this server now has their addresses.
fn take_over<'a>(facts: &'a Facts, egress: &'a Egress) -> impl Iterator<Item = Command> + use<'a> {
    let region = facts.node(egress.own).map(|node| node.region);
    let is_abandoned = move |pair: &&Arc<EgressPair>| {
        facts.node(pair.node).is_none()
            && region == Some(pair.region)
            && egress.pool.contains(&pair.addresses)
    };
    let abandoned = facts.egress().filter(is_abandoned);
    abandoned.map(|pair| Command::MoveEgress { v4: pair.addresses.v4, node: egress.own })
}

/// Assigns pairs to the Machines of node `own` that have none, if their apps have pairs in the region that are not
/// full.
fn assign(facts: &Facts, known: &OrdMap<MachineId, MachineRecord>, own: NodeNumber) -> Vec<Command> {
    let Some(region) = facts.node(own).map(|node| node.region) else { return Vec::new() };
    let mut without: BTreeMap<AppId, BTreeSet<MachineId>> = BTreeMap::new();
    if facts.egress().next().is_some() {
        for record in known.values().filter(|record| facts.egress_of_machine(record.id).is_none()) {
            without.entry(record.app).or_default().insert(record.id);
        }
    }
    let without = without.into_iter().filter(|(app, _)| facts.has_egress_room(*app, region));
    let random = || Entropy::default().next_u64() as u32;
    without
        .map(|(app, machines)| Command::AssignEgress { app, node: own, machines, random: random() })
        .collect()
}

impl Assignments {
    /// Ends the connections that left from a pair that the Machine no longer has: another app may get it.
    fn end_connections(
        &mut self,
        facts: &Facts,
        known: &OrdMap<MachineId, MachineRecord>,
        own: NodeNumber,
        router: &PacketRouter,
    ) {
        let pair = |machine| Some(facts.egress_of_machine(machine)?.addresses.v4);
        let current = known.keys().filter_map(|machine| Some((*machine, pair(*machine)?)));
        let before = std::mem::replace(&mut self.assigned, current.collect());
        for (machine, v4) in before {
            let Some(record) = known.get(&machine).filter(|_| self.assigned.get(&machine) != Some(&v4))
            else {
                continue;
            };
            if let Some(app) = facts.app(record.app) {
                let address = PrivateAddress { network: app.network, node: own, number: record.number };
                router.end_outside_connections(address);
            }
        }
    }

    /// Ends the use of pairs by destroyed Machines: at once if they were in `assigned`, and otherwise after
    /// [`UNKNOWN_MACHINE_TIMEOUT`].
    fn end_destroyed(
        &mut self,
        facts: &Facts,
        known: &OrdMap<MachineId, MachineRecord>,
        own: NodeNumber,
        now: Instant,
    ) -> Option<Command> {
        let missing = facts
            .egress_assignments()
            .filter(|assignment| assignment.node == own && !known.contains_key(&assignment.machine));
        let missing = missing.map(|assignment| {
            let machine = assignment.machine;
            let delay =
                if self.assigned.contains_key(&machine) { Duration::ZERO } else { UNKNOWN_MACHINE_TIMEOUT };
            (machine, self.missing.get(&machine).copied().unwrap_or(now + delay))
        });
        self.missing = missing.collect();
        let ended = self.missing.iter().filter(|(_, end)| **end <= now);
        let machines: BTreeSet<MachineId> = ended.map(|(machine, _)| *machine).collect();
        (!machines.is_empty()).then_some(Command::EndEgress { machines })
    }
}

#[cfg(test)]
mod tests {
    use skein_model::facts::{EgressAssignment, Fact};

    use super::*;

    #[test]
    fn use_of_a_pair_ends_at_once_for_destroyed_machines_and_later_for_unknown_ones() {
        let own = NodeNumber(1);
        let v4 = Ipv4Addr::new(198, 51, 100, 1);
        let [destroyed, new] = [1, 2].map(MachineId::from_bits);
        let assignment = |machine| Fact::EgressAssignment(EgressAssignment { machine, node: own, v4 });
        let facts = Facts::from_facts([destroyed, new].map(assignment));
        let mut previous = Assignments { assigned: [(destroyed, v4)].into(), ..Assignments::default() };
        let now = clock::now();
        let mut ended_after = |delay| previous.end_destroyed(&facts, &OrdMap::new(), own, now + delay);
        let ended = |machines: &[MachineId]| {
            Some(Command::EndEgress { machines: machines.iter().copied().collect() })
        };
        assert_eq!(ended_after(Duration::ZERO), ended(&[destroyed]));
        assert_eq!(ended_after(UNKNOWN_MACHINE_TIMEOUT), ended(&[destroyed, new]));
    }
}
