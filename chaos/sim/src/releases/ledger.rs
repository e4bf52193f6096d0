//! What clients were told, and what the volumes really have. It judges by outcomes alone.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use skein_model::VolumeId;
use skein_model::machine::{MachineJson, MachineState};

use super::world::{APP, World};

/// The variable by which a client knows its Machine, whatever its id.
pub(super) const LABEL: &str = "LABEL";

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The numbers of the writes that each volume has.
    pub(super) files: BTreeMap<String, BTreeSet<u64>>,
    /// The label of the Machine that has acknowledged each write.
    pub(super) acknowledged: BTreeMap<u64, String>,
    /// By label, the starts that clients have asked for, less the jobs that have run to their end.
    pub(super) starts_left: BTreeMap<String, i64>,
    /// By label, whether the last acknowledged order was to run. Jobs have no entry.
    pub(super) should_run: BTreeMap<String, bool>,
}

pub(super) fn label(machine: &MachineJson) -> String {
    machine.config.env.get(LABEL).cloned().unwrap_or_else(|| machine.config.process_group().to_string())
}

impl Ledger {
    pub(super) fn of(&self, volume: &VolumeId) -> BTreeSet<u64> {
        self.files.get(volume.as_str()).cloned().unwrap_or_default()
    }

    /// For the volumes of a lost server.
    pub(super) fn excuse(&mut self, volume: &VolumeId) {
        let lost = self.of(volume);
        self.acknowledged.retain(|write, _| !lost.contains(write));
    }
}

/// What has to hold at every moment.
pub(super) fn check_moment(world: &World) -> anyhow::Result<()> {
    let connected = world.nodes.iter().filter(|node| node.away_ms.is_none());
    let mut running = BTreeSet::new();
    for machine in connected.flat_map(|node| node.machines.values()) {
        let label = label(&machine.json);
        ensure!(
            machine.json.state != MachineState::Started || running.insert(label.clone()),
            "{label} runs beside its successor"
        );
    }
    for (label, left) in &world.ledger.starts_left {
        ensure!(*left >= 0, "{label} has run again unasked");
    }
    Ok(())
}

/// What has to hold once all nodes have been back for a while.
pub(super) fn check_rest(world: &World) -> anyhow::Result<()> {
    let ledger = &world.ledger;
    let mut volumes_of = BTreeMap::new();
    for machine in world.machines() {
        let label = label(&machine.json);
        ensure!(!machine.json.cordoned, "{label} is cordoned");
        let should_run = ledger.should_run.get(&label);
        ensure!(
            should_run.is_none_or(|wanted| *wanted == machine.runs()),
            "{label} is {}",
            machine.json.state
        );
        let volumes = Vec::from_iter(machine.json.config.mounts.iter().map(|mount| mount.volume.as_str()));
        ensure!(volumes_of.insert(label.clone(), volumes).is_none(), "{label} exists twice");
    }

    let existing = Vec::from_iter(world.facts.volumes_of(APP).map(|volume| volume.id.as_str()));
    for (write, label) in &ledger.acknowledged {
        // A Machine that still exists has to find its own writes.
        let mut reachable =
            volumes_of.get(label).unwrap_or(&existing).iter().filter(|id| existing.contains(id));
        ensure!(
            reachable.any(|volume| ledger.files.get(*volume).is_some_and(|writes| writes.contains(write))),
            "the write {write} of {label} is lost"
        );
    }
    Ok(())
}
