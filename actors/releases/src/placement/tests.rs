use super::*;

const ROOMY: Room = Room { disk: DiskRoom::Enough, memory_mb: 4_096, available_mb: 2_048 };

/// `iad-2` has fewer Machines than `iad-1`.
fn nodes() -> [KnownNode; 3] {
    [("iad-1", 4), ("iad-2", 2), ("lhr-1", 0)].map(|(name, machines)| KnownNode {
        machines,
        room: Some(ROOMY),
        ..KnownNode::new(name.parse().unwrap(), &name[..3])
    })
}

fn in_iad() -> Needs<'static> {
    Needs { region: Some("iad"), memory_mb: 512, disk_mb: 500, ..Needs::default() }
}

fn chosen(nodes: &[KnownNode], needs: &Needs<'_>) -> String {
    place(nodes, needs).map_or_else(|error| error.to_string(), |node| node.name.to_string())
}

#[test]
fn emptiest_node_is_chosen_unless_something_speaks_against_it() {
    assert_eq!(chosen(&nodes(), &in_iad()), "iad-2");
    let reasons: [fn(&mut KnownNode); 9] = [
        |node| node.disk = Some(DiskReport { size_mb: 1_000, used_percent: 60 }),
        |node| node.is_alive = false,
        |node| node.is_draining = true,
        |node| node.has_trouble = true,
        |node| node.room = Some(Room { disk: DiskRoom::Short, ..ROOMY }),
        |node| node.room = Some(Room { disk: DiskRoom::Full, ..ROOMY }),
        |node| node.room = Some(Room { available_mb: 500, ..ROOMY }),
        |node| node.planned_mb = 2_000,
        |node| node.promised_mb = 4_000,
    ];
    for reason in reasons {
        let mut nodes = nodes();
        reason(&mut nodes[1]);
        assert_eq!(chosen(&nodes, &in_iad()), "iad-1", "{:?}", nodes[1]);
    }
}

#[test]
fn sibling_is_avoided_whatever_sizes_other_apps_state() {
    let mut nodes = nodes();
    nodes[0].promised_mb = u32::MAX.into();
    assert_eq!(chosen(&nodes, &Needs { siblings: vec![nodes[1].name.clone()], ..in_iad() }), "iad-1");
}

#[test]
fn full_region_is_refused_if_it_was_named_and_skipped_otherwise() {
    let mut nodes = nodes();
    nodes[0].room = Some(Room { disk: DiskRoom::Full, ..ROOMY });
    nodes[1].room = Some(Room { available_mb: 100, ..ROOMY });
    assert!(
        chosen(&nodes, &in_iad()).starts_with("the disk of iad-1 is full, and the memory of iad-2 is full")
    );
    assert_eq!(chosen(&nodes, &Needs::default()), "lhr-1");
}

#[test]
fn preferred_or_nearest_region_is_used_if_none_is_named() {
    let preferring = |regions: [&str; 2]| Needs {
        preferred_regions: regions.map(str::to_owned).into(),
        ..Needs::default()
    };
    assert_eq!(chosen(&nodes(), &preferring(["syd", "lhr"])), "lhr-1");
    assert_eq!(chosen(&nodes(), &preferring(["syd", "nrt"])), "iad-2");
    assert_eq!(
        chosen(&nodes(), &Needs { region: Some("nrt"), ..in_iad() }),
        "no node in nrt accepts Machines; there are nodes in iad, lhr"
    );
    assert_eq!(place(&[], &in_iad()), Err(PlacementError::NoNode));
}

#[test]
fn machine_goes_only_to_a_node_that_can_run_its_image() {
    let nodes = nodes();
    let needs = Needs { unfit: nodes[1..].iter().map(|node| node.name.clone()).collect(), ..in_iad() };
    assert_eq!(chosen(&nodes, &needs), "iad-1");
    assert!(
        chosen(&nodes, &Needs { region: Some("lhr"), ..needs }).contains("architecture of any node in lhr")
    );
}
