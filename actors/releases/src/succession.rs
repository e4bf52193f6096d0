//! What the successor of a move or a restore inherits, and what its release says about that before it begins.

use std::collections::BTreeMap;

use skein_api_types::releases::{Inheritance, Target, find};
use skein_model::facts::{Facts, SUCCESSORS_LEVEL};
use skein_model::machine::MachineConfig;
use skein_model::{AppId, MachineId, NodeName};

use crate::history::{Entry, UnreadableRelease};

/// Completes a target whose successors are chosen.
pub(crate) fn record(target: &mut Target, facts: &Facts, app: AppId) {
    let inherits = facts.level() >= SUCCESSORS_LEVEL;
    if let Some(moved) = &mut target.moved {
        moved.inherits = inherits;
        if let Some(machine) = moved.machine {
            target.notes.extend(notes(facts, machine.id, machine.successor, &moved.to));
        }
    }

    let mut inheritances = BTreeMap::new();
    let mut lines = Vec::new();
    for (&original, &successor) in &target.successors {
        let Some(wanted) = find(target.wanted(), successor).filter(|wanted| !wanted.volumes.is_empty())
        else {
            continue;
        };
        let lost = facts.latest_release(app).and_then(|latest| latest.machines.get(&original));
        let replacement = wanted.volumes.values().find_map(|volume| facts.replacement(volume));
        let inheritance = Inheritance {
            original,
            name: lost.map(|lost| lost.name.clone()).unwrap_or_default(),
            metadata: replacement.map(|known| known.metadata.clone()).unwrap_or_default(),
        };
        inheritances.insert(successor, inheritance);
        lines.extend(notes(facts, original, successor, &wanted.node));
    }
    target.inheritances = inheritances;
    target.notes.extend(lines);
}

fn notes(facts: &Facts, original: MachineId, successor: MachineId, node: &NodeName) -> Vec<String> {
    let inherits = facts.level() >= SUCCESSORS_LEVEL;
    let mut lines = vec![if inherits {
        format!(
            "Machine {successor} continues {original}, with its name, host name and private DNS names; FLY_MACHINE_ID changes"
        )
    } else {
        format!(
            "warning: until every node is upgraded, Machine {original} gets the new host name and FLY_MACHINE_ID \
             {successor}; an app that names its data after the host, as RabbitMQ does, will not find it"
        )
    }];

    let Some(pair) = facts.own_egress_pair(original) else { return lines };
    let address = pair.addresses.v4;
    if !inherits {
        lines
            .push(format!("warning: its egress address {address} can't follow until every node is upgraded"));
    } else if facts.node_named(node).is_none_or(|node| node.region != pair.region) {
        lines.push(format!(
            "warning: its egress address {address} is in {}, and can't follow to {node}",
            pair.region
        ));
    } else if facts.node_named(node).is_some_and(|node| node.number != pair.node) {
        let host = facts.node_label(pair.node);
        lines.push(format!(
            "warning: it keeps the egress address {address}, which works only while {host} runs, or once another \
             server has taken it over"
        ));
    }
    lines
}

/// The metadata that users or its program have set on a deployed Machine. `facts` are of the same time as `config`.
pub fn own_metadata(
    facts: &Facts,
    app: AppId,
    config: &MachineConfig,
) -> Result<BTreeMap<String, String>, UnreadableRelease> {
    let current = facts.current_release(app).map(Entry::of).transpose()?;
    let group = current.as_ref().and_then(|current| current.target.groups.get(&config.process_group()));
    let mut metadata = config.metadata.clone();
    metadata.retain(|key, value| {
        let is_deployed = group.is_some_and(|group| group.config.metadata.get(key) == Some(&*value));
        !is_deployed && !key.starts_with("skein_") && !key.starts_with("fly_")
    });
    Ok(metadata)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skein_model::facts::{AddressPair, Command, Replacement, SecretsChange, Volume};
    use skein_model::{NodeNumber, VolumeId};

    use super::*;
    use crate::testing::{APP, App, IAD, deploy};

    const LHR: NodeNumber = NodeNumber(2);

    #[test]
    fn move_says_what_its_successor_does_not_inherit() {
        for (level, host_name, egress) in
            [(5, "gets the new host name", "until every node"), (6, "with its name, host name", "is in lhr")]
        {
            let mut app = App::at_level(level);
            app.release(deploy("app", "data", Value::Null)).unwrap();
            let addresses = AddressPair { v4: [192, 0, 2, 1].into(), v6: "2001:db8::1".parse().unwrap() };
            let machine = Some((app.machines[0].id, LHR));
            app.apply(Command::AllocateEgress { app: APP, machine, candidates: vec![(LHR, addresses)] })
                .unwrap();

            let change = json!({"kind": "move", "from": "lhr-1", "to": "iad-1"});
            let notes = app.begin(change, SecretsChange::default()).unwrap().notes;

            assert!(notes[0].contains(host_name) && notes[0].contains("FLY_MACHINE_ID"), "{notes:?}");
            assert!(notes[1].contains("can't follow") && notes[1].contains(egress), "{notes:?}");
        }
    }

    #[test]
    fn restored_volume_replaces_just_its_lost_machine_and_a_copy_of_a_living_one_replaces_none() {
        let mut app = App::new();
        app.release(deploy("app", "data", json!({"regions": ["iad", "lhr", "lhr"]}))).unwrap();
        let machines = app.machines.clone();
        let volume_of = |index: usize| machines[index].config.mounts[0].volume.parse::<VolumeId>().unwrap();
        let model = Volume::clone(app.facts.volume(&volume_of(0)).unwrap());
        app.apply(Command::RemoveNode { number: LHR }).unwrap();
        app.machines.truncate(1);
        let mut attach_copy_of = |index: usize| {
            let id: VolumeId = format!("vol_00000000000{index}").parse().unwrap();
            app.apply(Command::PutVolume { volume: Volume { id: id.clone(), node: IAD, ..model.clone() } })
                .unwrap();
            let metadata = [("role".to_owned(), "primary".to_owned())].into();
            let replacement = Replacement { volume: id.clone(), original: volume_of(index), metadata };
            app.apply(Command::RecordReplacement { replacement }).unwrap();
            let target =
                app.begin(json!({"kind": "attach", "volumes": [id]}), SecretsChange::default()).unwrap();
            let status = Some(skein_model::facts::ReleaseStatus::RolledBack);
            let progress = skein_model::facts::ReleaseProgress { status, ..Default::default() };
            let number = app.facts.latest_release(APP).unwrap().number;
            app.apply(Command::AdvanceRelease { app: APP, number, driver: IAD, progress }).unwrap();
            target
        };

        let beside = attach_copy_of(0);
        assert!(beside.settled.is_empty() && beside.inheritances.is_empty(), "{beside:?}");

        for index in [2, 1] {
            let restored = attach_copy_of(index);
            assert_eq!(restored.settled, [machines[index].id].into());
            let Inheritance { original, name, metadata } =
                restored.inheritances.into_values().next().unwrap();
            assert_eq!(
                (original, &name, &*metadata["role"]),
                (machines[index].id, &machines[index].name, "primary")
            );
        }
    }
}
