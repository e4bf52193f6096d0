//! The faults that `skein chaos` injects into the Machines of this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skein_model::MachineId;
use skein_model::node_faults::MachineFaults;
use tokio::sync::watch;

type Faults = Arc<BTreeMap<MachineId, MachineFaults>>;

#[derive(Debug, Default)]
pub(crate) struct FaultTable(watch::Sender<Faults>);

impl FaultTable {
    /// Replaces the faults of all Machines.
    pub(crate) fn set(&self, faults: BTreeMap<MachineId, MachineFaults>) {
        self.0.send_replace(Arc::new(faults));
    }

    /// Whether the Machine may not get a process.
    pub(crate) fn keeps_down(&self, machine: MachineId) -> bool {
        self.0.borrow().get(&machine).is_some_and(|faults| faults.stays_down)
    }

    pub(crate) fn kept_down(&self) -> BTreeSet<MachineId> {
        self.0.borrow().iter().filter(|(_, faults)| faults.stays_down).map(|(id, _)| *id).collect()
    }

    pub(crate) fn watch(&self, machine: MachineId) -> FaultWatch {
        FaultWatch { machine, current: MachineFaults::default(), all: self.0.subscribe() }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct FaultWatch {
    machine: MachineId,
    /// The faults that [`Self::current`] returned last.
    current: MachineFaults,
    all: watch::Receiver<Faults>,
}

impl FaultWatch {
    /// Returns the present faults of the Machine.
    pub(crate) fn current(&mut self) -> MachineFaults {
        self.current = self.read();
        self.current
    }

    /// Waits until the faults differ from those that [`Self::current`] returned last. Can be cancelled.
    pub(crate) async fn changed(&mut self) {
        while self.read() == self.current {
            if self.all.changed().await.is_err() {
                // The node is shutting down.
                std::future::pending::<()>().await;
            }
        }
    }

    fn read(&mut self) -> MachineFaults {
        self.all.borrow_and_update().get(&self.machine).copied().unwrap_or_default()
    }
}

#[cfg(test)]
impl FaultWatch {
    /// Watches a Machine that has no faults.
    pub(crate) fn none() -> Self {
        FaultTable::default().watch(MachineId::from_bits(1))
    }
}
