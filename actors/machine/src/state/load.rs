//! Samples the load of Machines at intervals, and publishes its class ([`LoadClass`]: the load relative to
//! the limits) when the class changes. The exact number of requests in flight changes too often for gossip.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skein_clock as clock;
use skein_model::MachineId;
use skein_model::load::LoadClass;

use super::table::MachineTable;

/// The time between two samples.
const INTERVAL: Duration = Duration::from_millis(100);

/// The time between two samples while no Machine has requests. The longer time saves CPU time.
const QUIET_INTERVAL: Duration = Duration::from_millis(500);

/// Takes samples until it is dropped.
pub(crate) async fn sample(table: Arc<MachineTable>) {
    let mut classes = BTreeMap::new();
    loop {
        let busy = take_sample(&table, &mut classes);
        let quiet_interval = if classes.is_empty() { clock::IDLE_TICK } else { QUIET_INTERVAL };
        clock::next_tick(if busy { INTERVAL } else { quiet_interval }).await;
    }
}

/// Takes a sample. `classes` holds the classes of the last sample, by Machine and service. Returns whether
/// requests are in flight.
fn take_sample(table: &MachineTable, classes: &mut BTreeMap<MachineId, Vec<LoadClass>>) -> bool {
    let locals = table.locals();
    classes.retain(|id, _| locals.contains_key(id));
    for (id, local) in &locals {
        let last = classes.entry(*id).or_default();
        last.resize(local.slots.len(), LoadClass::BelowSoft);
        let before = last.iter().max().copied();
        for ((class, slots), service) in last.iter_mut().zip(&local.slots).zip(&local.config.services) {
            *class = class.next(slots.in_flight(), service.limits());
        }
        // The load of a Machine is that of its most loaded service.
        let now = last.iter().max().copied();
        if now != before {
            table.set_load(*id, now.unwrap_or(LoadClass::BelowSoft));
        }
    }
    locals.values().flat_map(|local| &local.slots).any(|slots| slots.in_flight() > 0)
}
