//! The hubs of a node, and what they divert. A change is in the kernel when its function returns.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use skein_model::NetworkId;
use skein_model::sixpn::PrivateAddress;

use super::namespace::{Hub, HubCounts};
use super::rules::{Diversions, Port};

/// The functions block, usually for less than a millisecond for each Machine whose entries change. No packet needs the lock.
#[derive(Default)]
pub(crate) struct Hubs(Mutex<Table>);

#[derive(Default)]
struct Table {
    hubs: BTreeMap<NetworkId, Hub>,
    diversions: Diversions,
    /// The counts of the hubs that were removed.
    retired: HubCounts,
    is_closed: bool,
}

/// The Machines that have a link to a hub.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LinkedMachines {
    pub(crate) direct: usize,
    pub(crate) diverted: usize,
}

impl Table {
    /// Brings a hub up to date, or else removes it.
    fn apply(&mut self, network: NetworkId) {
        let Some(hub) = self.hubs.get_mut(&network) else { return };
        if let Err(error) = hub.apply(&self.diversions) {
            tracing::error!(%error, "a hub refused a change and is removed; the node forwards its packets");
            self.remove(network);
        }
    }

    fn divert(&mut self, diversions: Diversions) {
        if diversions == self.diversions {
            return;
        }
        self.diversions = diversions;
        for network in Vec::from_iter(self.hubs.keys().copied()) {
            self.apply(network);
        }
    }

    fn remove(&mut self, network: NetworkId) {
        let Some(mut hub) = self.hubs.remove(&network) else { return };
        if let Err(error) = hub.remove_links() {
            tracing::warn!(%error, "the links of a hub last until the kernel has removed its namespace");
        }
        self.retired += hub.counts();
    }
}

impl Hubs {
    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets whether the router gets all packets.
    pub(crate) fn divert_all(&self, all: bool) {
        let mut table = self.lock();
        let diversions = Diversions { all, ..table.diversions.clone() };
        table.divert(diversions);
    }

    /// Replaces the Machines whose packets the router always gets, in both directions.
    pub(crate) fn divert_machines(&self, machines: BTreeSet<PrivateAddress>) {
        let mut table = self.lock();
        let diversions = Diversions { all: table.diversions.all, machines };
        table.divert(diversions);
    }

    /// Removes all hubs, and takes no further ones.
    pub(crate) fn close(&self) {
        let mut table = self.lock();
        table.is_closed = true;
        for network in Vec::from_iter(table.hubs.keys().copied()) {
            table.remove(network);
        }
    }

    pub(crate) fn counts(&self) -> HubCounts {
        let mut table = self.lock();
        let mut counts = table.retired;
        for hub in table.hubs.values_mut() {
            counts += hub.counts();
        }
        counts
    }

    pub(crate) fn linked_machines(&self) -> LinkedMachines {
        let table = self.lock();
        let machines = || table.hubs.values().flat_map(|hub| hub.ports.keys());
        let diverted = machines().filter(|machine| table.diversions.includes(**machine)).count();
        LinkedMachines { direct: machines().count() - diverted, diverted }
    }

    pub(super) fn contains(&self, network: NetworkId) -> bool {
        self.lock().hubs.contains_key(&network)
    }

    pub(super) fn insert(&self, network: NetworkId, hub: Hub) {
        let mut table = self.lock();
        if !table.is_closed {
            table.hubs.insert(network, hub);
        }
    }

    /// # Errors
    /// Those of `change`, and [`io::ErrorKind::NotConnected`] if the hub was removed.
    pub(super) fn with<T>(
        &self,
        network: NetworkId,
        change: impl FnOnce(&mut Hub) -> io::Result<T>,
    ) -> io::Result<T> {
        change(self.lock().hubs.get_mut(&network).ok_or(io::ErrorKind::NotConnected)?)
    }

    /// Lets the hub take the packets of a Machine at a port. Those of a Machine with a policy go to the router at once.
    pub(super) fn open_port(&self, machine: PrivateAddress, port: Port) {
        let mut table = self.lock();
        if let Some(hub) = table.hubs.get_mut(&machine.network) {
            hub.ports.insert(machine, port);
            table.apply(machine.network);
        }
    }

    /// Removes the entries of a Machine, and its hub if that has no other.
    pub(super) fn close_port(&self, machine: PrivateAddress) {
        let mut table = self.lock();
        let Some(hub) = table.hubs.get_mut(&machine.network) else { return };
        hub.ports.remove(&machine);
        if hub.ports.is_empty() {
            table.remove(machine.network);
        } else {
            table.apply(machine.network);
        }
    }

    /// Removes a hub whose interface can't be read.
    pub(super) fn remove(&self, network: NetworkId) {
        self.lock().remove(network);
    }
}
