//! Static egress addresses: the addresses from which Machines connect to other hosts. An app has them in pairs of
//! IPv4 and IPv6. Each pair belongs to the node on whose host the addresses are configured.
//!
//! The cluster store stores which pair each Machine uses, so that a Machine's pair does not change when the app gets more
//! pairs or more Machines. The Machine's node changes it when it can't reach that pair ([`Facts::choose_egress`]).
//!
//! Source: `networking/egress-ips` of `superfly/docs`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::FactKey;
use super::level::FAILOVER_LEVEL;
use super::types::addresses::{
    AddressPair, EgressAssignment, EgressPair, MAX_EGRESS_MACHINES, MAX_EGRESS_PAIRS,
};
use crate::id::{AppId, MachineId, NodeNumber};

impl Facts {
    /// All pairs, ordered by IPv4 address.
    pub fn egress(&self) -> impl Iterator<Item = &Arc<EgressPair>> {
        self.egress.values()
    }

    /// The pairs of an app, ordered by IPv4 address.
    pub fn egress_of(&self, app: AppId) -> impl Iterator<Item = &Arc<EgressPair>> {
        self.egress.values().filter(move |pair| pair.app == app)
    }

    /// The pair of an app whose IPv4 or IPv6 address is `ip`.
    pub fn egress_by_address(&self, app: AppId, ip: IpAddr) -> Option<&Arc<EgressPair>> {
        self.egress_of(app).find(|pair| ip == pair.addresses.v4 || ip == pair.addresses.v6)
    }

    /// The pair that a Machine uses; `None` if it connects from the address of its node.
    pub fn egress_of_machine(&self, machine: MachineId) -> Option<&Arc<EgressPair>> {
        self.egress.get(&self.egress_assignments.get(&machine)?.v4)
    }

    /// The pair from which a Machine on `node` should connect; `None` if its app has none for it.
    ///
    /// The Machine keeps a pair that is reserved for it, and a shared one while that is reachable. Otherwise it prefers a
    /// reachable pair, then one with room, then one on its own node.
    pub fn choose_egress(
        &self,
        app: AppId,
        machine: MachineId,
        node: NodeNumber,
        is_reachable: impl Fn(&EgressPair) -> bool,
    ) -> Option<&Arc<EgressPair>> {
        let current = self.egress_of_machine(machine);
        if current
            .is_some_and(|pair| pair.machine.is_some() || is_reachable(pair) || self.level() < FAILOVER_LEVEL)
        {
            return current;
        }

        let region = self.nodes.get(&node)?.region;
        let mut shared = Vec::from_iter(
            self.egress_of(app).filter(|pair| pair.region == region && pair.machine.is_none()),
        );
        // Ids are random, so Machines spread over equally good pairs.
        let first = (machine.bits() as usize).checked_rem(shared.len())?;
        shared.rotate_left(first);
        shared.into_iter().min_by_key(|pair| {
            (!is_reachable(pair), current != Some(pair), self.is_egress_full(pair), pair.node != node)
        })
    }

    pub fn is_egress_full(&self, pair: &EgressPair) -> bool {
        self.egress_assignments().filter(|assignment| assignment.v4 == pair.addresses.v4).count()
            >= MAX_EGRESS_MACHINES
    }

    /// The record that assigns a pair to a Machine. [`Self::egress_of_machine`] returns the pair itself.
    pub fn egress_assignment(&self, machine: MachineId) -> Option<&EgressAssignment> {
        self.egress_assignments.get(&machine)
    }

    /// Which Machines use which pairs.
    pub fn egress_assignments(&self) -> impl Iterator<Item = &EgressAssignment> {
        self.egress_assignments.values()
    }

    /// The number of Machines that use each pair, by IPv4 address.
    pub fn machines_per_egress_pair(&self) -> BTreeMap<Ipv4Addr, usize> {
        let mut machine_counts = BTreeMap::new();
        for assignment in self.egress_assignments.values() {
            *machine_counts.entry(assignment.v4).or_default() += 1;
        }
        machine_counts
    }

    /// Allocates to the app the first address pair in `candidates` that is not in use and whose node exists. If
    /// `reserve_for` is set, the pair is reserved for that Machine and assigned to it.
    pub(super) fn allocate_egress(
        &mut self,
        app: AppId,
        reserve_for: Option<(MachineId, NodeNumber)>,
        candidates: &[(NodeNumber, AddressPair)],
        created_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if !self.apps.contains_key(&app) {
            return Err(Refusal::NotFound("app".into()));
        }
        if self.egress_of(app).count() >= MAX_EGRESS_PAIRS {
            return Err(Refusal::TooManyEgress);
        }
        let reserved_machine = reserve_for.map(|(machine, _)| machine);
        if let Some(machine) = reserved_machine
            && let Some(pair) = self.egress_of(app).find(|pair| pair.machine == reserved_machine)
        {
            return Err(Refusal::MachineHasEgress { machine, addresses: pair.addresses });
        }
        let is_free = |pair: &AddressPair| !self.egress.values().any(|used| used.addresses.overlaps(pair));
        let free = candidates.iter().find_map(|(node, pair)| {
            let node = self.nodes.get(node).filter(|_| is_free(pair))?;
            Some((node.number, node.region, *pair))
        });
        let (node, region, addresses) =
            free.ok_or_else(|| Refusal::PoolEmpty("static egress address".into()))?;
        let pair = EgressPair { addresses, app, machine: reserved_machine, node, region, created_ms };
        self.egress.insert(addresses.v4, Arc::new(pair.clone()));
        changed.insert(FactKey::Egress(addresses.v4));
        if let Some((machine, node)) = reserve_for {
            self.put_egress_assignment(EgressAssignment { machine, node, v4: addresses.v4 }, changed);
        }
        Ok(Outcome::Egress(pair))
    }

    /// Releases a pair of the app. Its Machines no longer use it.
    pub(super) fn release_egress(
        &mut self,
        app: AppId,
        v4: Ipv4Addr,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.egress_pair(app, v4)?;
        self.remove_egress_if(|pair| pair.addresses.v4 == v4, changed);
        Ok(Outcome::Done)
    }

    /// Turns a pair that is reserved for one Machine into a pair that all Machines of the app in the region can share.
    pub(super) fn share_egress_pair(
        &mut self,
        app: AppId,
        v4: Ipv4Addr,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let pair = EgressPair { machine: None, ..self.egress_pair(app, v4)? };
        self.put_egress(pair, changed);
        Ok(Outcome::Done)
    }

    /// Moves a pair to another node of the region, on whose host the addresses are now configured. Only the pair of a
    /// removed node can move.
    pub(super) fn move_egress(
        &mut self,
        v4: Ipv4Addr,
        to: NodeNumber,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let pair = self.egress.get(&v4).ok_or_else(|| Refusal::NotFound("address".into()))?;
        let region = self.nodes.get(&to).map(|node| node.region);
        if self.nodes.contains_key(&pair.node) || region != Some(pair.region) {
            return Err(Refusal::EgressCannotMove(v4));
        }
        let pair = EgressPair { node: to, ..EgressPair::clone(pair) };
        self.put_egress(pair, changed);
        Ok(Outcome::Done)
    }

    /// Assigns a random pair of the app in the node's region to each of these Machines that has none. If all pairs are
    /// full, the remaining Machines get none. That is an error ([`Refusal::EgressFull`]) only if no Machine got a pair.
    pub(super) fn assign_egress(
        &mut self,
        app: AppId,
        node: NodeNumber,
        machines: &BTreeSet<MachineId>,
        random: u32,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let region = self.nodes.get(&node).ok_or_else(|| Refusal::NotFound("node".into()))?.region;
        let mut machine_counts = self.machines_per_egress_pair();
        let shared = self.egress_of(app).filter(|pair| pair.region == region && pair.machine.is_none());
        let shared: Vec<Ipv4Addr> = shared.map(|pair| pair.addresses.v4).collect();
        let unassigned = machines.iter().filter(|machine| !self.egress_assignments.contains_key(*machine));
        let unassigned: Vec<MachineId> = unassigned.copied().collect();
        let mut is_full = false;
        // The Machines take the pairs in turn, beginning at a random pair.
        for (machine, index) in unassigned.into_iter().zip(random as usize..) {
            let has_room =
                |v4: &&Ipv4Addr| machine_counts.get(v4).is_none_or(|used| *used < MAX_EGRESS_MACHINES);
            let with_room: Vec<Ipv4Addr> = shared.iter().filter(has_room).copied().collect();
            let Some(v4) = with_room.get(index % with_room.len().max(1)).copied() else {
                is_full = !shared.is_empty();
                break;
            };
            *machine_counts.entry(v4).or_default() += 1;
            self.put_egress_assignment(EgressAssignment { machine, node, v4 }, changed);
        }
        if is_full && changed.is_empty() { Err(Refusal::EgressFull(region)) } else { Ok(Outcome::Done) }
    }

    /// Records the shared pair that a Machine's node has chosen. A pair that is reserved for the Machine stays.
    pub(super) fn use_egress(
        &mut self,
        app: AppId,
        assignment: EgressAssignment,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let region = self.nodes.get(&assignment.node).ok_or_else(|| Refusal::NotFound("node".into()))?.region;
        let pair = self.egress_pair(app, assignment.v4)?;
        if pair.region != region || pair.machine.is_some() {
            return Err(Refusal::NotFound("address".into()));
        }
        if self
            .egress_of_machine(assignment.machine)
            .is_some_and(|used| used.machine.is_some() || **used == pair)
        {
            return Ok(Outcome::Done);
        }
        if self.is_egress_full(&pair) {
            return Err(Refusal::EgressFull(region));
        }

        self.put_egress_assignment(assignment, changed);
        Ok(Outcome::Done)
    }

    /// Removes the assignments of destroyed Machines, and releases their own pairs unless successors have these.
    pub(super) fn unassign_egress(
        &mut self,
        machines: &BTreeSet<MachineId>,
        changed: &mut BTreeSet<FactKey>,
    ) {
        for machine in machines {
            self.pass_egress_pair_on(*machine, changed);
        }
        self.remove_egress_if(|pair| pair.machine.is_some_and(|owner| machines.contains(&owner)), changed);
        self.remove_egress_assignments_if(|assignment| machines.contains(&assignment.machine), changed);
    }

    /// Releases the pairs of a destroyed app.
    pub(super) fn release_egress_of(&mut self, app: AppId, changed: &mut BTreeSet<FactKey>) {
        self.remove_egress_if(|pair| pair.app == app, changed);
    }

    /// Removes the assignments of the Machines of a removed node. The pairs stay allocated, because external services
    /// may have their addresses on an allow list. They can later be moved to another node or released.
    pub(super) fn unassign_egress_on_node(&mut self, node: NodeNumber, changed: &mut BTreeSet<FactKey>) {
        self.remove_egress_assignments_if(|assignment| assignment.node == node, changed);
    }

    fn egress_pair(&self, app: AppId, v4: Ipv4Addr) -> Result<EgressPair, Refusal> {
        let pair = self.egress.get(&v4).filter(|pair| pair.app == app);
        pair.map(|pair| EgressPair::clone(pair)).ok_or_else(|| Refusal::NotFound("address".into()))
    }

    fn put_egress(&mut self, pair: EgressPair, changed: &mut BTreeSet<FactKey>) {
        changed.insert(FactKey::Egress(pair.addresses.v4));
        self.egress.insert(pair.addresses.v4, Arc::new(pair));
    }

    fn put_egress_assignment(&mut self, assignment: EgressAssignment, changed: &mut BTreeSet<FactKey>) {
        changed.insert(FactKey::EgressAssignment(assignment.machine));
        self.egress_assignments.insert(assignment.machine, assignment);
    }

    fn remove_egress_if(
        &mut self,
        is_removed: impl Fn(&EgressPair) -> bool,
        changed: &mut BTreeSet<FactKey>,
    ) {
        let removed: BTreeSet<Ipv4Addr> =
            self.egress.values().filter(|pair| is_removed(pair)).map(|pair| pair.addresses.v4).collect();
        for v4 in &removed {
            self.egress.remove(v4);
            changed.insert(FactKey::Egress(*v4));
        }
        if !removed.is_empty() {
            self.remove_egress_assignments_if(|assignment| removed.contains(&assignment.v4), changed);
        }
    }

    fn remove_egress_assignments_if(
        &mut self,
        is_removed: impl Fn(&EgressAssignment) -> bool,
        changed: &mut BTreeSet<FactKey>,
    ) {
        let removed = self.egress_assignments.values().filter(|assignment| is_removed(assignment));
        let removed: Vec<MachineId> = removed.map(|assignment| assignment.machine).collect();
        for machine in removed {
            self.egress_assignments.remove(&machine);
            changed.insert(FactKey::EgressAssignment(machine));
        }
    }
}

#[cfg(test)]
mod tests;
