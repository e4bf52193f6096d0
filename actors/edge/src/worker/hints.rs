//! Informs edges that a Machine of this node has capacity again. [`skein_model::slot_reservations`] decides which edge
//! is next. If a hint is lost, the edge tries again after 200 ms.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::admission::AdmissionRequest;
use skein_cluster::backhaul::Backhaul;
use skein_cluster::{LocalMachine, LocalReader};
use skein_model::region::Regions;
use skein_model::wire::{FreeSlot, Query, Target};
use skein_model::{MachineId, NodeNumber, RegionCode, codec};
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use crate::worker::queue::Queue;

/// The timeout for an edge's answer whether a request waits there. The capacity that is reserved for the edge
/// is released much earlier.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends the hints that a Machine of this node has capacity again.
#[derive(Debug)]
pub(crate) struct Hints {
    pub(crate) node: NodeNumber,
    pub(crate) region: RegionCode,
    pub(crate) regions: Arc<Regions>,
    pub(crate) local: LocalReader,
    pub(crate) backhaul: Backhaul,
    pub(crate) queue: Arc<Queue>,
    pub(crate) tasks: TaskTracker,
    /// The number of hints that reached an edge with a waiting request.
    pub(crate) useful: AtomicU64,
}

impl Hints {
    /// Called after a request was refused because the Machines were full. From now on, hints are sent when one of the
    /// requested Machines has capacity. Its [`Slots`](skein_model::load::Slots) have recorded which edges wait.
    pub(crate) fn watch(self: &Arc<Self>, admission_request: AdmissionRequest) {
        let is_requested = |machine: &&Arc<LocalMachine>| {
            machine.app == admission_request.app && matches!(admission_request.target, Target::Any)
                || admission_request.target == Target::Machine(machine.id)
        };
        for machine in self.local.load().values().filter(is_requested) {
            let Some((service, ..)) = machine.config.tcp_service(admission_request.port) else { continue };
            let Some(slots) = machine.slots.get(service) else { continue };
            let hints = Arc::clone(self);
            let machine = machine.id;
            slots.on_free(|| {
                let is_scheduled = Arc::new(AtomicBool::new(false));
                Box::new(move || hints.on_slot_freed(machine, service, &is_scheduled))
            });
        }
    }

    /// Handles a released slot. `is_scheduled` ensures that one task handles any number of slots.
    fn on_slot_freed(self: &Arc<Self>, machine: MachineId, service: usize, is_scheduled: &Arc<AtomicBool>) {
        // There is no runtime only while the node shuts down.
        if let Ok(runtime) = Handle::try_current()
            && !is_scheduled.swap(true, Ordering::AcqRel)
        {
            let hints = Arc::clone(self);
            let is_scheduled = Arc::clone(is_scheduled);
            let offer = async move {
                is_scheduled.store(false, Ordering::Release);
                hints.offer(machine, service);
            };
            self.tasks.spawn_on(offer, &runtime);
        }
    }

    /// Offers the free capacity to the edges that are next.
    fn offer(self: &Arc<Self>, id: MachineId, service: usize) {
        let machines = self.local.load();
        let Some(machine) = machines.get(&id) else { return };
        let (Some(slots), Some(config)) = (machine.slots.get(service), machine.config.services.get(service))
        else {
            return;
        };
        let Some(hard_limit) = config.limits().hard else { return };
        loop {
            let mut has_withdrawn = false;
            for edge in slots.offer(hard_limit, clock::now()) {
                if edge == self.node && self.wake_local(machine, service) {
                    self.useful.fetch_add(1, Ordering::Relaxed);
                } else if edge == self.node {
                    slots.withdraw(edge);
                    has_withdrawn = true;
                } else {
                    let free_slot = FreeSlot {
                        app: machine.app,
                        machine: id,
                        service: u16::try_from(service).unwrap_or(u16::MAX),
                        load: slots.in_flight(),
                    };
                    self.tasks.spawn(Arc::clone(self).send_hint(edge, free_slot));
                }
            }
            if !has_withdrawn {
                return;
            }
        }
    }

    /// Wakes a waiting request at this node's own edge. Returns whether there was one.
    fn wake_local(&self, machine: &LocalMachine, service: usize) -> bool {
        let serves_port = |port| machine.config.tcp_service(port).is_some_and(|(index, ..)| index == service);
        let within = |name: &str, region| self.regions.matches(name, region) == Some(true);
        self.queue
            .on_capacity(machine.app, serves_port, |filter| filter.takes(machine.id, self.region, within))
    }

    async fn send_hint(self: Arc<Self>, edge: NodeNumber, free_slot: FreeSlot) {
        let machine = free_slot.machine;
        let service = usize::from(free_slot.service);
        let answer = self.backhaul.ask(edge, Query::SlotFree(free_slot), ANSWER_TIMEOUT).await;
        // An edge that does not answer counts as one without waiting requests.
        if answer.is_ok_and(|answer| codec::decode::<bool>(&answer) == Ok(true)) {
            self.useful.fetch_add(1, Ordering::Relaxed);
            return;
        }
        if let Some(slots) = self.local.load().get(&machine).and_then(|machine| machine.slots.get(service)) {
            slots.withdraw(edge);
            self.offer(machine, service);
        }
    }
}
