use std::sync::atomic::Ordering;

use chitchat::{ChitchatConfig, FailureDetectorConfig};
use data_encoding::BASE64URL_NOPAD;
use proptest::prelude::*;

use super::*;
use crate::gossip::net::{node, record};
use skein_clock as clock;

const FLOOR: Duration = Duration::from_secs(2);

fn observation(number: u32, generation: u64, version: u64, entries: Vec<(GossipKey, String)>) -> Observation {
    let id = |(key, _): &(GossipKey, String)| match key {
        GossipKey::Machine(id) => Some(*id),
        GossipKey::Node | GossipKey::Trouble | GossipKey::Edge | GossipKey::Disk | GossipKey::Room => None,
    };
    let present = entries.iter().filter_map(id).collect();
    let in_trouble = entries.iter().any(|(key, _)| *key == GossipKey::Trouble);
    let entries = entries.into_iter().map(|(key, text)| (key.to_string(), text)).collect();
    Observation {
        number: NodeNumber(number),
        generation,
        live: true,
        heartbeat: (generation, 1),
        changes: Some(NodeChanges { version, entries, present, in_trouble }),
    }
}

fn node_entry(number: u32) -> (GossipKey, String) {
    (GossipKey::Node, entry::to_text(&node(number)).unwrap())
}

fn machine_entry(id: u64) -> (GossipKey, String) {
    (GossipKey::Machine(MachineId::from_bits(id)), entry::to_text(&record(id)).unwrap())
}

fn apply(
    view: &mut GossipView,
    observations: Vec<Observation>,
    now: Instant,
    counters: &Counters,
) -> Outcome {
    view.apply(observations, &BTreeMap::new(), (now, clock::monotonic_ms()), FLOOR, counters)
}

#[tokio::test]
async fn malformed_entry_is_counted_and_the_other_entries_are_kept() {
    let mut view = GossipView::new(NodeNumber(1));
    let counters = Counters::default();
    let mut future = skein_model::codec::encode(&record(7));
    future[0] = 9;
    let entries = vec![
        node_entry(2),
        machine_entry(5),
        (GossipKey::Machine(MachineId::from_bits(6)), "%%".to_owned()),
        (GossipKey::Machine(MachineId::from_bits(7)), BASE64URL_NOPAD.encode(&future)),
        (GossipKey::Machine(MachineId::from_bits(8)), entry::to_text(&record(9)).unwrap()),
    ];
    apply(&mut view, vec![observation(2, 1, 5, entries)], Instant::now(), &counters);
    let facts = &view.members()[&NodeNumber(2)];
    assert_eq!(facts.machines.keys().copied().collect::<Vec<_>>(), [MachineId::from_bits(5)]);
    assert_eq!(facts.version, 5);
    assert_eq!(counters.bad_entries.load(Ordering::Relaxed), 2);
    assert_eq!(counters.unknown_versions.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn trouble_of_a_node_is_shown_until_it_is_withdrawn() {
    let mut view = GossipView::new(NodeNumber(1));
    let counters = Counters::default();
    let trouble = (GossipKey::Trouble, entry::to_text(&"its disk is full".to_owned()).unwrap());
    let mut trouble_after = |version, entries| {
        apply(&mut view, vec![observation(2, 1, version, entries)], Instant::now(), &counters);
        view.members()[&NodeNumber(2)].trouble.clone()
    };
    assert_eq!(trouble_after(1, vec![node_entry(2)]), None);
    assert_eq!(trouble_after(2, vec![node_entry(2), trouble]).as_deref(), Some("its disk is full"));
    assert_eq!(trouble_after(3, vec![node_entry(2)]), None);
}

#[tokio::test]
async fn malformed_node_record_keeps_the_previous_one() {
    let mut view = GossipView::new(NodeNumber(1));
    let counters = Counters::default();
    let now = Instant::now();
    apply(&mut view, vec![observation(2, 1, 2, vec![node_entry(2), machine_entry(5)])], now, &counters);
    let entries = vec![(GossipKey::Node, "%%".to_owned()), machine_entry(6)];
    apply(&mut view, vec![observation(2, 1, 4, entries)], now, &counters);
    let facts = &view.members()[&NodeNumber(2)];
    assert_eq!(facts.record, node(2));
    assert!(facts.machines.contains_key(&MachineId::from_bits(6)) && facts.machines.len() == 1);
    assert_eq!(counters.bad_entries.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn unknown_keys_and_invalid_node_ids_are_counted_once() {
    let chitchat = |id: ChitchatId, keys: &[(String, String)]| {
        let config = ChitchatConfig {
            listen_addr: id.gossip_advertise_addr,
            chitchat_id: id,
            cluster_id: "c".to_owned(),
            gossip_interval: FLOOR,
            seed_nodes: vec![],
            failure_detector_config: FailureDetectorConfig::default(),
            marked_for_deletion_grace_period: FLOOR,
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let seeds = tokio::sync::watch::channel(Default::default()).1;
        Chitchat::with_chitchat_id_and_seeds(config, seeds, keys.to_vec())
    };
    let mut view = GossipView::new(NodeNumber(1));
    let counters = Counters::default();
    let id = |text: &str| ChitchatId::new(text, 1, socket::address(NodeNumber(2)));
    let keys = ["node", "m/00000000000005", "x/new"];
    let texts = [node_entry(2).1, machine_entry(5).1, "?".to_owned()];
    let keys: Vec<_> = keys.map(str::to_owned).into_iter().zip(texts).collect();
    for _ in 0..2 {
        let observations = view.read(&chitchat(id("2"), &keys), &counters);
        apply(&mut view, observations, Instant::now(), &counters);
    }
    assert_eq!(counters.unknown_keys.load(Ordering::Relaxed), 1);
    assert_eq!(view.members()[&NodeNumber(2)].machines.len(), 1);
    assert_eq!(counters.bad_entries.load(Ordering::Relaxed), 0);
    for spelling in ["02", "3", "two"] {
        for _ in 0..2 {
            assert!(view.read(&chitchat(id(spelling), &keys), &counters).is_empty(), "{spelling}");
        }
    }
    assert_eq!(counters.bad_entries.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn unchanged_machine_record_is_shared_between_generations() {
    let mut view = GossipView::new(NodeNumber(1));
    let counters = Counters::default();
    let now = Instant::now();
    let machine = MachineId::from_bits(5);
    apply(&mut view, vec![observation(2, 1, 2, vec![node_entry(2), machine_entry(5)])], now, &counters);
    let first = Arc::clone(&view.members()[&NodeNumber(2)].machines[&machine]);
    apply(&mut view, vec![observation(2, 2, 2, vec![node_entry(2), machine_entry(5)])], now, &counters);
    let facts = &view.members()[&NodeNumber(2)];
    assert_eq!(facts.generation, 2);
    assert!(Arc::ptr_eq(&first, &facts.machines[&machine]));
}

#[tokio::test(start_paused = true)]
async fn growing_heartbeat_keeps_a_node_alive_but_does_not_revive_it() {
    let mut view = GossipView::new(NodeNumber(1));
    let counters = Counters::default();
    let start = Instant::now();
    let heartbeat_only = |live, heartbeat| Observation {
        number: NodeNumber(2),
        generation: 1,
        live,
        heartbeat: (1, heartbeat),
        changes: None,
    };
    apply(&mut view, vec![observation(2, 1, 1, vec![node_entry(2)])], start, &counters);
    apply(&mut view, vec![heartbeat_only(true, 5)], start, &counters);
    let at = |seconds| start + Duration::from_secs(seconds);
    apply(&mut view, vec![heartbeat_only(false, 5)], at(1), &counters);
    assert!(view.is_alive(NodeNumber(2)), "a recent heartbeat outweighs the failure detector");
    let outcome = apply(&mut view, vec![heartbeat_only(false, 5)], at(2), &counters);
    assert!(outcome.changed && !outcome.learned && !view.is_alive(NodeNumber(2)));
    apply(&mut view, vec![heartbeat_only(false, 6)], at(3), &counters);
    assert!(!view.is_alive(NodeNumber(2)), "a relayed heartbeat may be old");
    let heard = BTreeMap::from([(NodeNumber(2), at(3))]);
    view.apply(vec![heartbeat_only(false, 6)], &heard, (at(3), 1), FLOOR, &counters);
    assert!(view.is_alive(NodeNumber(2)), "a message came from the node itself");
    // chitchat forgets the node after `dead_grace`, but the member remains.
    apply(&mut view, vec![], at(9), &counters);
    assert!(!view.members()[&NodeNumber(2)].alive);
}

#[tokio::test(start_paused = true)]
async fn new_node_is_alive_once_its_heartbeat_grows() {
    let mut view = GossipView::new(NodeNumber(1));
    let counters = Counters::default();
    let now = Instant::now();
    let relayed = |heartbeat| Observation {
        live: false,
        heartbeat: (1, heartbeat),
        ..observation(2, 1, 1, vec![node_entry(2)])
    };

    for _ in 0..2 {
        apply(&mut view, vec![relayed(5)], now, &counters);
        assert!(!view.is_alive(NodeNumber(2)), "this may be the last heartbeat of a dead node");
    }
    apply(&mut view, vec![relayed(6)], now, &counters);

    assert!(view.is_alive(NodeNumber(2)));
}

proptest! {
    #[test]
    fn arbitrary_entries_never_panic_and_listed_records_match_their_keys(
        entries in proptest::collection::vec(
            (prop_oneof![Just("node".to_owned()), "m/0000000000000[0-3]", ".{0,20}"], prop_oneof![
                Just(node_entry(2).1), (0u64..4).prop_map(|id| machine_entry(id).1), ".{0,60}",
            ]),
            0..12,
        ),
    ) {
        let mut view = GossipView::new(NodeNumber(1));
        let counters = Counters::default();
        let present = (0..4).map(MachineId::from_bits).collect();
        let changes = Some(NodeChanges { version: 9, entries, present, in_trouble: false });
        let observation = Observation { number: NodeNumber(2), generation: 1, live: true, heartbeat: (1, 1), changes };
        apply(&mut view, vec![observation], Instant::now(), &counters);
        for (number, facts) in view.members() {
            prop_assert_eq!(facts.record.number, *number);
            prop_assert!(facts.machines.iter().all(|(id, record)| record.id == *id));
        }
    }
}
