//! Failures and detours stay within the bounds of the manual.

use skein_sim::failover::{self, Case};

#[test]
fn no_pair_of_choice_fault_and_traffic_exceeds_the_bounds() {
    let exceeded =
        |case| Some(format!("just sim-failover {case}: {}", failover::run(case).violations.first()?));
    let failed: Vec<String> = Case::pairs().into_iter().filter_map(exceeded).collect();
    assert!(failed.is_empty(), "{failed:#?}");
}
