use proptest::prelude::*;
use ulid::Ulid;

use super::*;
use crate::facts::Command;
use crate::load::LoadClass;
use crate::machine::MachineState;
use crate::testing;

fn record(id: u64, app: u128, config: u8, started: bool) -> Arc<MachineRecord> {
    let state = if started { MachineState::Started } else { MachineState::Stopped };
    let app = AppId(Ulid(app));
    let config = ConfigHash([config; 16]);
    Arc::new(MachineRecord { app, config, state, ..testing::record(id) })
}

fn node(number: u32, version: u64, alive: bool, machines: Vec<Arc<MachineRecord>>) -> NodeFacts {
    NodeFacts { alive, ..testing::facts(testing::node(number, "iad"), version, machines) }
}

fn cluster_store(apps: &[u128]) -> Arc<Facts> {
    cluster_store_with(apps, 0, &[])
}

/// A cluster store that has assigned the node numbers up to `assigned` and removed these nodes.
fn cluster_store_with(apps: &[u128], assigned: u32, removed: &[u32]) -> Arc<Facts> {
    let app = |app: &u128| testing::create_app(AppId(Ulid(*app)), &format!("app-{app}"));
    let mut commands: Vec<Command> = apps.iter().map(app).collect();
    commands.push(Command::CreateJoinToken { token: testing::join_token([0; 32]) });
    commands.extend((1..=assigned).map(|number| testing::add_node([0; 32], "iad", [number as u8; 32])));
    let existing = removed.iter().filter(|number| **number <= assigned);
    commands.extend(existing.map(|number| Command::RemoveNode { number: NodeNumber(*number) }));
    Arc::new(testing::state(commands))
}

fn config() -> Arc<MachineConfig> {
    Arc::new(MachineConfig { image: "skein/hello".into(), ..MachineConfig::default() })
}

fn fold_one(prev: &ClusterView, facts: NodeFacts) -> ClusterView {
    fold(prev, Changes { nodes: vec![facts], ..Changes::default() })
}

#[test]
fn machine_that_leaves_its_node_leaves_its_app() {
    let base = fold(
        &ClusterView::default(),
        Changes { cluster_store: Some((1, cluster_store(&[1]))), ..Changes::default() },
    );
    let with = fold_one(&base, node(1, 1, true, vec![record(5, 1, 0, true)]));
    assert_eq!(with.apps[&AppId(Ulid(1))].machines.len(), 1);
    let without = fold_one(&with, node(1, 2, true, vec![]));
    assert!(without.apps[&AppId(Ulid(1))].machines.is_empty());
}

#[test]
fn machine_is_becoming_ready_from_its_start_until_it_is_healthy() {
    let mut cluster_view = fold(
        &ClusterView::default(),
        Changes { cluster_store: Some((1, cluster_store(&[1]))), ..Changes::default() },
    );
    let mut version = 0;
    let mut is_becoming_ready = |change: fn(&mut MachineRecord)| {
        version += 1;
        let mut record = MachineRecord::clone(&record(5, 1, 0, true));
        record.healthy = false;
        record.changed_ms = 10;
        change(&mut record);
        cluster_view = fold_one(&cluster_view, node(1, version, true, vec![Arc::new(record)]));
        cluster_view.machine(MachineId::from_bits(5)).unwrap().is_becoming_ready()
    };
    assert!(
        !is_becoming_ready(|record| record.state = MachineState::Starting),
        "the state alone shows that the Machine starts"
    );
    assert!(is_becoming_ready(|_| {}));
    assert!(is_becoming_ready(|record| record.start_ms = 7), "a new record of the same start");
    assert!(!is_becoming_ready(|record| record.healthy = true));
    assert!(!is_becoming_ready(|_| {}), "the Machine became unhealthy after it was healthy");
    let cordon: fn(&mut MachineRecord) = |record| (record.cordoned, record.changed_ms) = (true, 20);
    assert!(!is_becoming_ready(cordon), "a cordon is not a start");
    assert!(is_becoming_ready(|record| (record.cordoned, record.changed_ms) = (true, 30)), "a restart");
}

#[test]
fn state_begins_with_a_restart_and_not_with_a_new_record() {
    let mut cluster_view = ClusterView::default();
    for (now_ms, load, changed_ms, expected) in [
        (100, LoadClass::BelowSoft, 1, 100),
        (200, LoadClass::SoftToHard, 1, 100),
        (300, LoadClass::SoftToHard, 2, 300),
    ] {
        let mut record = MachineRecord::clone(&record(5, 1, 0, true));
        record.load = load;
        record.changed_ms = changed_ms;
        let nodes = vec![node(1, now_ms, true, vec![Arc::new(record)])];
        cluster_view = fold(&cluster_view, Changes { now_ms, nodes, ..Changes::default() });
        let machine = &cluster_view.nodes[&NodeNumber(1)].machines[&MachineId::from_bits(5)];
        assert_eq!((machine.seen_ms, machine.state_ms), (now_ms, expected));
    }
}

#[test]
fn restarted_machine_is_becoming_ready_only_if_it_was_healthy_before() {
    use MachineState::{Restarting, Started, Starting, Stopped, Suspended, Updating};
    for (states, is_becoming_ready) in [
        (&[(Started, true), (Restarting, false)][..], true),
        (&[(Started, true), (Updating, false), (Restarting, false)], true),
        (&[(Suspended, false), (Updating, false)], true),
        (&[(Started, true), (Restarting, false), (Started, false), (Restarting, false)], true),
        (&[(Started, false), (Restarting, false)], false),
        (&[(Starting, false), (Restarting, false)], false),
        (&[(Stopped, false), (Updating, false)], false),
        (&[(Restarting, false)], false),
    ] {
        let mut cluster_view = fold(
            &ClusterView::default(),
            Changes { cluster_store: Some((1, cluster_store(&[1]))), ..Changes::default() },
        );
        for (version, (state, healthy)) in (1..).zip(states) {
            let mut record = MachineRecord::clone(&record(5, 1, 0, true));
            record.state = *state;
            record.healthy = *healthy;
            record.changed_ms = version;
            cluster_view = fold_one(&cluster_view, node(1, version, true, vec![Arc::new(record)]));
        }
        assert_eq!(
            cluster_view.machine(MachineId::from_bits(5)).unwrap().is_becoming_ready(),
            is_becoming_ready,
            "{states:?}"
        );
    }
}

#[test]
fn machine_in_a_crash_loop_is_expected_to_become_ready_only_three_times() {
    let mut cluster_view = fold(
        &ClusterView::default(),
        Changes { cluster_store: Some((1, cluster_store(&[1]))), ..Changes::default() },
    );
    let mut results = Vec::new();
    for version in 1..=10 {
        let mut record = MachineRecord::clone(&record(5, 1, 0, true));
        let ends = version % 2 == 0;
        record.state = if ends { MachineState::Restarting } else { MachineState::Started };
        record.healthy = version == 1;
        record.changed_ms = version;
        cluster_view = fold_one(&cluster_view, node(1, version, true, vec![Arc::new(record)]));
        results.extend(
            ends.then_some(cluster_view.machine(MachineId::from_bits(5)).unwrap().is_becoming_ready()),
        );
    }
    assert_eq!(results, [true, true, true, false, false]);
}

#[test]
fn previous_configuration_is_used_until_the_new_one_arrives() {
    let configs = |hash, image: &str| {
        let config = Arc::new(MachineConfig { image: image.into(), ..MachineConfig::default() });
        Changes { configs: vec![(ConfigHash([hash; 16]), config)], ..Changes::default() }
    };
    let mut cluster_view = fold(&ClusterView::default(), configs(1, "old"));
    let known = |cluster_view: &ClusterView| {
        let machine = cluster_view.machine(MachineId::from_bits(5)).unwrap();
        (machine.config.is_some(), machine.last_config().map(|config| config.image.clone()))
    };
    for (version, (hash, expected)) in
        (1..).zip([(1, (true, Some("old"))), (2, (false, Some("old"))), (3, (false, Some("old")))])
    {
        cluster_view = fold_one(&cluster_view, node(1, version, true, vec![record(5, 1, hash, true)]));
        assert_eq!(known(&cluster_view), (expected.0, expected.1.map(str::to_owned)), "{hash}");
    }
    assert_eq!(cluster_view.missing_configs(), [(ConfigHash([3; 16]), NodeNumber(1))]);
    assert_eq!(known(&fold(&cluster_view, configs(3, "new"))), (true, Some("new".to_owned())));
}

#[test]
fn older_gossip_state_is_ignored() {
    let newer = fold_one(&ClusterView::default(), node(1, 5, true, vec![record(5, 1, 0, true)]));
    let after = fold_one(&newer, node(1, 4, true, vec![]));
    assert_eq!(after.nodes[&NodeNumber(1)].machines.len(), 1);
}

#[test]
fn machines_of_a_dead_node_stay_in_the_cluster_view() {
    let base = fold(
        &ClusterView::default(),
        Changes {
            cluster_store: Some((1, cluster_store(&[1]))),
            nodes: vec![node(1, 1, true, vec![record(5, 1, 0, true)])],
            ..Changes::default()
        },
    );
    let dead = fold_one(&base, node(1, 1, false, vec![record(5, 1, 0, true)]));
    assert!(!dead.nodes[&NodeNumber(1)].alive);
    assert_eq!(dead.apps[&AppId(Ulid(1))].machines.len(), 1);
}

#[test]
fn removed_node_is_gone_even_if_gossip_reports_it() {
    let cluster_store_of_two = |removed: &[u32]| cluster_store_with(&[1], 2, removed);
    let base = fold(
        &ClusterView::default(),
        Changes {
            cluster_store: Some((1, cluster_store_of_two(&[]))),
            // Gossip reports node 3 before the cluster store does.
            nodes: (1..4).map(|n| node(n, 1, true, vec![record(u64::from(n), 1, 7, true)])).collect(),
            ..Changes::default()
        },
    );
    assert_eq!(base.apps[&AppId(Ulid(1))].machines.len(), 3);
    let removed =
        fold(&base, Changes { cluster_store: Some((2, cluster_store_of_two(&[2]))), ..Changes::default() });
    let again = fold_one(&removed, node(2, 9, true, vec![record(2, 1, 7, true)]));
    for cluster_view in [&removed, &again] {
        let nodes: Vec<_> = cluster_view.nodes.keys().map(|number| number.0).collect();
        assert_eq!(nodes, [1, 3]);
        let machines = &cluster_view.apps[&AppId(Ulid(1))].machines;
        assert_eq!(machines.keys().map(|(_, node)| node.0).collect::<Vec<_>>(), [1, 3]);
        assert!(cluster_view.machine(MachineId::from_bits(2)).is_none());
        assert_eq!(
            cluster_view.missing_configs().len(),
            2,
            "configurations of a removed node are not requested"
        );
    }
}

#[test]
fn late_configuration_is_added_to_its_machines() {
    let base = fold(
        &ClusterView::default(),
        Changes {
            cluster_store: Some((1, cluster_store(&[1]))),
            nodes: vec![node(1, 1, true, vec![record(5, 1, 3, false)])],
            ..Changes::default()
        },
    );
    assert_eq!(base.missing_configs(), [(ConfigHash([3; 16]), NodeNumber(1))]);
    let key = (MachineId::from_bits(5), NodeNumber(1));
    let after = fold(
        &base,
        Changes {
            nodes: vec![node(1, 2, true, vec![record(5, 1, 3, true)])],
            configs: vec![(ConfigHash([3; 16]), config())],
            ..Changes::default()
        },
    );
    let machine = &after.apps[&AppId(Ulid(1))].machines[&key];
    assert!(machine.config.is_some() && after.missing_configs().is_empty());
}

#[derive(Debug, Clone)]
enum Step {
    Node(u32, bool, Vec<(u64, u128, u8, bool)>),
    ClusterStore(Vec<u128>),
    /// The cluster store assigns the next node number.
    Admit,
    Remove(u32),
    Config(u8),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let machines = proptest::collection::vec((0u64..6, 0u128..4, 0u8..3, any::<bool>()), 0..6);
    let step = prop_oneof![
        4 => (1u32..4, any::<bool>(), machines).prop_map(|(n, alive, m)| Step::Node(n, alive, m)),
        1 => proptest::sample::subsequence(vec![0u128, 1, 2, 3], 0..4).prop_map(Step::ClusterStore),
        1 => Just(Step::Admit),
        1 => (1u32..4).prop_map(Step::Remove),
        1 => (0u8..3).prop_map(Step::Config),
    ];
    proptest::collection::vec(step, 1..30)
}

type Contents = (
    Vec<(NodeNumber, u64, bool, Vec<(Arc<MachineRecord>, bool)>)>,
    Vec<(AppId, Vec<(MachineId, NodeNumber, Arc<MachineRecord>, bool)>)>,
);

/// The nodes and apps of a cluster view with their Machines, without the times at which changes arrived.
fn contents(cluster_view: &ClusterView) -> Contents {
    let nodes = cluster_view.nodes.iter().map(|(number, node)| {
        let machines = node.machines.values().map(|m| (Arc::clone(&m.record), m.config.is_some()));
        (*number, node.version, node.alive, machines.collect())
    });
    let apps = cluster_view.apps.iter().map(|(id, app)| {
        let machine = |((id, node), m): (&(MachineId, NodeNumber), &Arc<MachineView>)| {
            (*id, *node, Arc::clone(&m.record), m.config.is_some())
        };
        (*id, app.machines.iter().map(machine).collect())
    });
    (nodes.collect(), apps.collect())
}

proptest! {
    #[test]
    fn folding_in_steps_equals_folding_at_once(steps in steps()) {
        let mut cluster_view = ClusterView::default();
        let mut last_nodes = std::collections::BTreeMap::new();
        let mut all = Changes::default();
        let mut apps = vec![];
        let mut assigned = 0;
        let mut removed = vec![];
        for (version, step) in (1u64..).zip(steps) {
            let mut changes = Changes::default();
            let registered = matches!(step, Step::ClusterStore(_) | Step::Admit | Step::Remove(_));
            match step {
                Step::Node(number, alive, machines) => {
                    let machines = machines.into_iter().map(|(id, app, c, s)| record(id, app, c, s)).collect();
                    let facts = node(number, version, alive, machines);
                    last_nodes.insert(number, facts.clone());
                    changes.nodes.push(facts);
                }
                Step::ClusterStore(now) => apps = now,
                Step::Admit => assigned = (assigned + 1).min(4),
                Step::Remove(number) if number <= assigned && !removed.contains(&number) => removed.push(number),
                Step::Remove(_) => {}
                Step::Config(hash) => {
                    all.configs.push((ConfigHash([hash; 16]), config()));
                    changes.configs.push((ConfigHash([hash; 16]), config()));
                }
            }
            if registered {
                let state = (version, cluster_store_with(&apps, assigned, &removed));
                all.cluster_store = Some(state.clone());
                changes.cluster_store = Some(state);
            }
            cluster_view = fold(&cluster_view, changes);
            let mut all_at_once = all.clone();
            all_at_once.nodes = last_nodes.values().cloned().collect();
            prop_assert_eq!(contents(&cluster_view), contents(&fold(&ClusterView::default(), all_at_once)));
        }
    }

    #[test]
    fn folding_the_same_change_twice_has_no_effect(machines in proptest::collection::vec((0u64..6, 0u128..4, 0u8..3, any::<bool>()), 0..6)) {
        let machines: Vec<_> = machines.into_iter().map(|(id, app, c, s)| record(id, app, c, s)).collect();
        let base = fold(&ClusterView::default(), Changes { cluster_store: Some((1, cluster_store(&[0, 1]))), ..Changes::default() });
        let once = fold_one(&base, node(1, 1, true, machines.clone()));
        prop_assert_eq!(contents(&fold_one(&once, node(1, 1, true, machines))), contents(&once));
    }
}
