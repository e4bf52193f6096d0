//! The background task that assigns static egress addresses to this node's Machines: each Machine gets a pair of its
//! app, which is free again after the Machine is destroyed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use imbl::OrdMap;
use skein_clock as clock;
use skein_machine::Machines;
use skein_model::facts::{Command, EgressPair, Facts};
use skein_model::record::MachineRecord;
use skein_model::sixpn::PrivateAddress;
use skein_model::{MachineId, NodeNumber};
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
    /// The pairs from which each Machine of this node may have connections, by the IPv4 address.
    assigned: BTreeMap<MachineId, BTreeSet<Ipv4Addr>>,
    /// The Machines that have a pair but are unknown to this node, and when their use of the pair ends.
    missing: BTreeMap<MachineId, Instant>,
}

/// Runs until cancelled.
pub(crate) async fn run(egress: Egress, machines: Machines, router: PacketRouter, cancel: CancellationToken) {
    let mut records = machines.records();
    egress.records.get_or_init(|| records.clone());
    let mut problems = egress.problems.subscribe();
    let mut states = egress.cluster_store.watch();
    let mut previous = Assignments::default();
    loop {
        let known = records.borrow_and_update().clone();
        let (_, facts) = states.borrow_and_update().clone();
        let own = egress.own;
        let ended = previous.end_destroyed(&facts, &known, own, clock::now());
        previous.end_connections(&facts, &known, &egress, &router);
        let commands = take_over(&facts, &egress).chain(assign(&facts, &known, &egress)).chain(ended);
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
            Ok(()) = problems.changed() => {}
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

/// Records the pairs of this node's Machines that have none, or that have changed to another.
fn assign(facts: &Facts, known: &OrdMap<MachineId, MachineRecord>, egress: &Egress) -> Vec<Command> {
    let command = |record: &MachineRecord| {
        let pair = egress.choose(facts, record.app, record.id)?;
        let is_due = facts.egress_of_machine(record.id) != Some(pair) && !facts.is_egress_full(pair);
        is_due.then(|| egress.assignment(facts, record.id, pair))
    };
    known.values().filter_map(command).collect()
}

impl Assignments {
    /// Ends a Machine's connections if one of its pairs was released, since another app may get that, or if it has got
    /// a pair of its own. Connections from a pair that is only unreachable may outlast the outage.
    fn end_connections(
        &mut self,
        facts: &Facts,
        known: &OrdMap<MachineId, MachineRecord>,
        egress: &Egress,
        router: &PacketRouter,
    ) {
        let mut before = std::mem::take(&mut self.assigned);
        for record in known.values() {
            let mut used = before.remove(&record.id).unwrap_or_default();
            let current = egress.choose(facts, record.app, record.id);
            let is_allowed = |v4: &Ipv4Addr| match current {
                Some(own) if own.machine.is_some() => own.addresses.v4 == *v4,
                Some(_) | None => facts.egress_by_address(record.app, (*v4).into()).is_some(),
            };
            if !used.iter().all(is_allowed)
                && let Some(app) = facts.app(record.app)
            {
                router.end_outside_connections(PrivateAddress {
                    network: app.network,
                    node: egress.own,
                    number: record.number,
                });
                used.clear();
            }

            used.extend(current.map(|pair| pair.addresses.v4));
            if !used.is_empty() {
                self.assigned.insert(record.id, used);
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
        // A successor gets its pair when the move begins, and is made when the copy is complete.
        let is_awaited = |machine| {
            facts.ids_of_machine(machine).nth(1).is_some()
                && facts.egress_of_machine(machine).is_some_and(|pair| facts.rollout(pair.app).is_some())
        };
        let missing = facts.egress_assignments().filter(|assignment| {
            assignment.node == own
                && !known.contains_key(&assignment.machine)
                && !is_awaited(assignment.machine)
        });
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
        let mut previous =
            Assignments { assigned: [(destroyed, [v4].into())].into(), ..Assignments::default() };
        let now = clock::now();
        let mut ended_after = |delay| previous.end_destroyed(&facts, &OrdMap::new(), own, now + delay);
        let ended = |machines: &[MachineId]| {
            Some(Command::EndEgress { machines: machines.iter().copied().collect() })
        };
        assert_eq!(ended_after(Duration::ZERO), ended(&[destroyed]));
        assert_eq!(ended_after(UNKNOWN_MACHINE_TIMEOUT), ended(&[destroyed, new]));
    }
}
