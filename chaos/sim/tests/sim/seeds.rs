//! Runs fixed seeds and a new one, and checks that runs are reproducible.

use std::process::{Command, Output};

use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;
use skein_entropy::Entropy;
use skein_model::Random;
use skein_sim::run::{Plan, shrink};

fn check_seed(seed: u64) {
    let plan = Plan::new(seed);
    let result = plan.run();
    if let Some(violation) = result.violation {
        let shortest = shrink(&plan, &violation, 100);
        panic!("seed {seed}: {violation}\nrepeat it with: {}", shortest.command());
    }
    assert!(result.counts.answered > 10, "seed {seed} does too little: {:?}", result.counts);
}

#[test]
fn fixed_seeds_hold() {
    // The last two seeds once showed faults of the reference model that few other seeds show.
    std::thread::scope(|threads| {
        for seed in (1..=10).chain([5146, 5171]) {
            threads.spawn(move || check_seed(seed));
        }
    });
}

/// In this run, a request has to start a stopped Machine instead of waiting for a node that stays drained.
#[test]
fn drained_node_does_not_keep_a_request_from_starting_another_machine() {
    check_seed(3_899_794_142);
}

/// The seed is random only on request, because a rare failure would otherwise be blamed on an unrelated change.
#[test]
fn new_seed_breaks_no_invariant() {
    let is_random = std::env::var_os("SKEIN_SIM_RANDOM").is_some();
    check_seed(if is_random { Entropy::default().next_u64() >> 32 } else { 11 });
}

fn log_of(seed: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_skein-sim")).args(["run", seed]).output().unwrap()
}

#[test]
fn log_depends_only_on_the_seed() {
    let first = log_of("4");
    let second = log_of("4");
    let other = log_of("5");
    assert!(first.status.success() && first.stdout.len() > 1_000);
    assert!(first.stdout == second.stdout, "the logs of one seed differ");
    assert_ne!(first.stdout, other.stdout);
}

#[test]
fn log_does_not_depend_on_the_host_or_the_time() {
    let log = String::from_utf8(log_of("7").stdout).unwrap();
    for line in log.lines() {
        let (time, what) = line.split_once(' ').unwrap();
        assert!(time.bytes().all(|b| b.is_ascii_digit() || b == b'.'), "{line}");
        assert!(!what.contains('/') && !what.contains("0x"), "a path or an address: {line}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("proptest-regressions"))),
        ..ProptestConfig::with_cases(24)
    })]
    #[test]
    fn trace_from_any_bytes_breaks_no_invariant(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        skein_sim::fuzz(&bytes);
    }
}
