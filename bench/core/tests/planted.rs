//! Tests that a deliberate slow-down is detected. Needs valgrind.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::process::Command;

const PROGRAM: &str = env!("CARGO_BIN_EXE_skein-bench-core");

fn compare(planted: bool) -> (bool, String) {
    let mut command = Command::new(PROGRAM);
    command.args(["compare", "--base", PROGRAM, "replay"]).args(planted.then_some("--planted"));
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    (output.status.success(), text.into_owned())
}

#[test]
fn planted_slow_down_fails_and_an_equal_build_passes() {
    if Command::new("valgrind").arg("--version").output().is_err() {
        return skein_testing::skipped("a planted slow-down", "valgrind is not installed");
    }
    let (passed, text) = compare(false);
    assert!(passed && text.contains("replay") && !text.contains("DEARER"), "{text}");
    let (passed, text) = compare(true);
    assert!(!passed && text.contains("DEARER"), "{text}");
}
