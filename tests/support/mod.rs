//! Shared code of the black-box tests: clusters that run the built program, a minimal HTTP client, processes,
//! and waiting for conditions.

#![allow(dead_code, unused_imports, unused_macros, reason = "each test binary uses a part of it")]

pub(crate) mod cluster;
pub(crate) mod collector;
pub(crate) mod disk;
pub(crate) mod http;
pub(crate) mod images;
mod load;
pub(crate) mod node;
pub(crate) mod official_images;
pub(crate) mod postgres;
pub(crate) mod process;
pub(crate) mod registry;
pub(crate) mod rig;
pub(crate) mod search;
pub(crate) mod servers;
pub(crate) mod streams_app;
pub(crate) mod tls;

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub(crate) use cluster::Cluster;
pub(crate) use http::{Reply, Request};
pub(crate) use load::{run_alone, run_beside_one_other, run_beside_others, run_with_load};
pub(crate) use skein_testing::skipped;

/// The deadline for conditions that normally hold within a second on an idle host.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) use skein_clock::now;

/// Calls `probe` until it returns `Ok`. Panics after `deadline` with the last error.
#[track_caller]
pub(crate) fn eventually<T, E: Debug>(
    description: &str,
    deadline: Duration,
    mut probe: impl FnMut() -> Result<T, E>,
) -> T {
    let end = now() + deadline;
    let mut pause = Duration::from_millis(20);
    loop {
        match probe() {
            Ok(value) => return value,
            Err(last) if now() >= end => panic!("{description}: not within {deadline:?}; at last: {last:#?}"),
            Err(_) => std::thread::sleep(pause),
        }
        // Many probes start a process, which takes the processor from the other tests.
        pause = (pause * 5 / 4).min(Duration::from_millis(400));
    }
}

/// Sets the flag when dropped, so that threads that check it also end when the test fails.
pub(crate) struct SetOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[expect(clippy::disallowed_methods, reason = "the tests' own switches")]
pub(crate) fn env(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// The factor by which long tests run longer than usual (`SKEIN_SCALE`, which `just soak` sets). The default is 1.
pub(crate) fn scale() -> f64 {
    let Some(text) = env("SKEIN_SCALE") else { return 1.0 };
    let scale = text.parse().ok().filter(|scale: &f64| scale.is_finite() && *scale > 0.0);
    scale.unwrap_or_else(|| panic!("SKEIN_SCALE must be a number above 0, not {text}"))
}

/// Ends the test as skipped unless it runs as `root`, or the named programs are installed.
macro_rules! require {
    (root) => {
        if !$crate::support::runs_as_root() {
            return;
        }
    };
    ($($program:literal),+) => {
        if !$crate::support::has_programs(&[$($program),+]) {
            return;
        }
    };
}

/// Returns whether the test runs as root, which namespaces and the users of organizations need, and has the programs
/// that such tests run. Reports the test as skipped if not.
pub(crate) fn runs_as_root() -> bool {
    let is_root = nix::unistd::geteuid().is_root();
    if !is_root {
        skip_this_test("it needs root");
    }
    is_root && has_programs(&["curl", "ip", "ping", "python3"])
}

/// Returns whether these programs are installed. Reports the test as skipped if not.
pub(crate) fn has_programs(names: &[&str]) -> bool {
    let missing = names.iter().find(|name| process::program(name).is_none());
    missing.inspect(|name| skip_this_test(&format!("{name} is not installed"))).is_none()
}

fn skip_this_test(reason: &str) {
    skipped(std::thread::current().name().unwrap_or("a test"), reason);
}
