//! Placement of Machines in small clusters.

use std::sync::Arc;

use proptest::prelude::*;
use skein_model::cluster_view::ClusterView;
use skein_model::machine::MachineState;
use skein_model::record::MachineRecord;
use skein_model::region::Regions;

use super::{PlacementError, choose_fit_node, choose_node};
use crate::test_nodes;

/// A node: number, region, number of Machines, alive, draining.
type Row = (u32, &'static str, u64, bool, bool);

fn cluster_view(rows: &[Row]) -> ClusterView {
    let nodes = rows.iter().map(|&(number, region, machines, alive, draining)| {
        let machine = |n: u64| {
            let id = skein_model::MachineId::from_bits(u64::from(number) << 20 | n);
            let record = MachineRecord {
                id,
                app: skein_model::AppId(ulid::Ulid(1)),
                group: skein_model::ProcessGroup::default_group(),
                state: MachineState::Started,
                healthy: true,
                cordoned: false,
                load: skein_model::load::LoadClass::BelowSoft,
                config: skein_model::ConfigHash([0; 16]),
                version: skein_model::VersionId(ulid::Ulid(1)),
                number: n as u32,
                changed_ms: 0,
                start_ms: 0,
            };
            (id, Arc::new(record))
        };
        let mut node = test_nodes::node(number, region);
        node.alive = alive;
        node.record.draining = draining;
        node.machines = (0..machines).map(machine).collect();
        node
    });
    test_nodes::cluster_view(nodes)
}

fn place(rows: &[Row], wanted: Option<&str>, preferred: &[&str]) -> Result<u32, PlacementError> {
    let preferred: Vec<_> = preferred.iter().map(|region| region.parse().unwrap()).collect();
    choose_node(&cluster_view(rows), &Regions::default(), wanted, &preferred).map(|number| number.0)
}

#[test]
fn live_node_with_the_fewest_machines_in_the_region_is_chosen() {
    let rows = [(1, "iad", 4, true, false), (2, "iad", 2, true, false), (3, "lhr", 0, true, false)];
    assert_eq!(place(&rows, Some("iad"), &["lhr"]), Ok(2));
    let rows = [(1, "iad", 4, true, false), (2, "iad", 2, false, false), (3, "iad", 0, true, true)];
    assert_eq!(place(&rows, Some("iad"), &[]), Ok(1), "dead and draining nodes accept no Machines");
}

#[test]
fn preferred_or_nearest_region_is_used_if_none_is_requested() {
    let rows = [(1, "lhr", 0, true, false), (2, "nrt", 0, true, false)];
    assert_eq!(place(&rows, None, &["nrt", "lhr"]), Ok(2));
    assert_eq!(place(&rows, None, &["ams"]), Ok(1));
    assert_eq!(place(&rows, None, &["syd"]), Ok(2));
}

#[test]
fn errors_about_regions_suggest_other_regions() {
    let rows = [(1, "lhr", 0, true, false), (2, "nrt", 0, false, false)];
    let unknown = place(&rows, Some("lhx"), &[]).unwrap_err().to_string();
    assert!(unknown.contains("lhr"), "{unknown}");
    let empty = place(&rows, Some("nrt"), &[]).unwrap_err().to_string();
    assert_eq!(empty, "no node in nrt accepts Machines; there are nodes in lhr");
    assert_eq!(place(&[(1, "lhr", 0, false, false)], None, &["lhr"]), Err(PlacementError::Nowhere));
}

proptest! {
    #[test]
    fn chosen_node_is_alive_not_draining_and_in_the_wanted_region(
        nodes in proptest::collection::vec((0usize..3, 0u64..4, any::<bool>(), any::<bool>()), 0..6),
        wanted in proptest::option::of(0usize..3),
    ) {
        let names = ["iad", "lhr", "nrt"];
        let rows: Vec<Row> = nodes
            .iter()
            .zip(1u32..)
            .map(|(&(region, machines, alive, draining), n)| (n, names[region], machines, alive, draining))
            .collect();
        let open = |row: &&Row| row.3 && !row.4 && wanted.is_none_or(|wanted| names[wanted] == row.1);
        match place(&rows, wanted.map(|index| names[index]), &["iad"]) {
            Ok(number) => prop_assert!(rows.iter().filter(open).any(|row| row.0 == number)),
            Err(_) => prop_assert_eq!(rows.iter().filter(open).count(), 0),
        }
    }
}

#[test]
fn machine_goes_only_to_a_node_that_can_run_its_image() {
    let cluster_view =
        cluster_view(&[(1, "iad", 0, true, false), (2, "iad", 9, true, false), (3, "lhr", 0, true, false)]);
    let unfit = [1, 3].map(skein_model::NodeNumber).into();
    let choose =
        |region| choose_fit_node(&cluster_view, &unfit, &Regions::default(), region, &[]).map(|node| node.0);
    assert_eq!((choose(None), choose(Some("iad"))), (Ok(2), Ok(2)));
    assert_eq!(choose(Some("lhr")), Err(PlacementError::Unfit));
}
