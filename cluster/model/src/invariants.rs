//! The promises that hold for every cluster. Each is a function over plain observations, so that the
//! simulator and `skein chaos run` can use the same check.

use std::collections::BTreeMap;
use std::fmt;

use crate::id::{AppId, MachineId, NodeNumber};

/// An invariant that did not hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub invariant: &'static str,
    /// The observation that breaks the invariant.
    pub seen: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.seen)
    }
}

/// The result of checking one invariant.
pub type Verdict = Result<(), Violation>;

/// Returns a [`Violation`] unless `holds`.
///
/// # Errors
/// [`Violation`] with the text that `seen` returns.
pub fn ensure(holds: bool, invariant: &'static str, seen: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(Violation { invariant, seen: seen() }) }
}

/// No request is delivered to a Machine of another app.
pub fn delivered_to_its_app<App: PartialEq + fmt::Display>(
    request: impl fmt::Display,
    app: App,
    machine: impl fmt::Display,
    machine_app: App,
) -> Verdict {
    ensure(app == machine_app, "a request reaches only Machines of its app", || {
        format!("request {request} for {app} came to {machine} of {machine_app}")
    })
}

/// A Machine never has more requests in flight than its hard limit.
pub fn within_hard_limit(machine: MachineId, in_flight: u32, hard: Option<u32>) -> Verdict {
    let hard = hard.unwrap_or(u32::MAX);
    ensure(in_flight <= hard, "never over hard_limit", || {
        format!("{in_flight} in flight at {machine}, whose hard_limit is {hard}")
    })
}

/// A request that is not idempotent is executed by the app at most once. A replay is a new request.
pub fn executed_at_most_once(request: impl fmt::Display, idempotent: bool, times: u32) -> Verdict {
    ensure(idempotent || times <= 1, "a POST is executed at most once", || {
        format!("request {request} was executed {times} times")
    })
}

/// A write that was acknowledged is still there after all faults are healed.
pub fn acknowledged_write_is_kept(write: impl fmt::Display, is_there: bool) -> Verdict {
    ensure(is_there, "an acknowledged write is never lost", || {
        format!("{write} was acknowledged, and is missing after healing")
    })
}

/// Each error of the proxy has a code, and the edge can explain the request.
pub fn error_is_explained(
    request: impl fmt::Display,
    code: Option<&str>,
    explained: Option<&str>,
) -> Verdict {
    const NAME: &str = "each error of the proxy has a code and an explanation";
    let Some(code) = code else {
        return ensure(false, NAME, || format!("the answer to request {request} has no code"));
    };
    ensure(explained == Some(code), NAME, || match explained {
        Some(other) => format!("request {request} was answered with {code}, and its record has {other}"),
        None => format!("there is no record of request {request}, which was answered with {code}"),
    })
}

/// The processes, open files and memory of a node at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Resources {
    /// The number of processes: the node's own process and its descendants.
    pub processes: u32,
    /// The number of open file descriptors of the node's process.
    pub descriptors: u32,
    /// The resident memory of the node's process, in bytes.
    pub memory: u64,
}

/// After the load has ended, a node has at most `allowed` more processes, file descriptors and memory than
/// before.
pub fn nothing_leaks(
    node: impl fmt::Display,
    before: Resources,
    after: Resources,
    allowed: Resources,
) -> Verdict {
    let grown = |name: &str, before: u64, after: u64, allowed: u64| {
        ensure(after <= before.saturating_add(allowed), "nothing leaks", || {
            format!("{node} has {after} {name}, and had {before} before the load")
        })
    };
    grown("processes", before.processes.into(), after.processes.into(), allowed.processes.into())?;
    grown("open files", before.descriptors.into(), after.descriptors.into(), allowed.descriptors.into())?;
    grown("MiB of memory", before.memory >> 20, after.memory >> 20, allowed.memory >> 20)
}

/// What a node knows about a Machine, as text that can be compared between nodes: its state, whether it is healthy
/// or cordoned, and data that changes with these.
pub type Claim = String;

/// The part of a node's cluster view that is compared between nodes: the liveness of each node, the claims
/// about its Machines, and the Machines of each app.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View<App: Ord = AppId> {
    /// For each node: whether it is alive, whether it is draining, and the claim about each of its
    /// Machines.
    pub nodes: BTreeMap<NodeNumber, (bool, bool, BTreeMap<MachineId, Claim>)>,
    /// The Machines of each app, with their nodes.
    pub apps: BTreeMap<App, Vec<(MachineId, NodeNumber)>>,
}

impl<App: Ord> Default for View<App> {
    fn default() -> Self {
        Self { nodes: BTreeMap::new(), apps: BTreeMap::new() }
    }
}

/// All nodes have the same view as the reference.
///
/// # Errors
/// [`Violation`] with the first node whose view differs, and the first difference.
pub fn views_are_equal<App: Ord + fmt::Display>(
    views: &BTreeMap<NodeNumber, View<App>>,
    reference: &View<App>,
) -> Verdict {
    for (number, view) in views {
        ensure(view == reference, "views equal after healing", || {
            format!("node {number} differs from what is true: {}", difference(view, reference))
        })?;
    }
    Ok(())
}

/// Describes the first difference between two views.
pub fn difference<App: Ord + fmt::Display>(a: &View<App>, b: &View<App>) -> String {
    for (number, node) in &a.nodes {
        match b.nodes.get(number) {
            Some(other) if other == node => {}
            other => return format!("node {number} is {node:?} instead of {other:?}"),
        }
    }
    if let Some(number) = b.nodes.keys().find(|number| !a.nodes.contains_key(number)) {
        return format!("node {number} is missing");
    }
    for (app, machines) in &a.apps {
        match b.apps.get(app) {
            Some(other) if other == machines => {}
            other => return format!("app {app} has {machines:?} instead of {other:?}"),
        }
    }
    "an app is missing".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_growth_beyond_the_allowance_is_a_leak() {
        let before = Resources { processes: 3, descriptors: 50, memory: 30 << 20 };
        let allowed = Resources { processes: 0, descriptors: 10, memory: 8 << 20 };
        let check = |after| nothing_leaks("iad-1", before, after, allowed);
        assert_eq!(check(Resources { descriptors: 60, memory: 38 << 20, ..before }), Ok(()));
        assert_eq!(check(Resources::default()), Ok(()));
        for (after, word) in [
            (Resources { processes: 4, ..before }, "4 processes"),
            (Resources { descriptors: 61, ..before }, "61 open files"),
            (Resources { memory: 39 << 20, ..before }, "39 MiB"),
        ] {
            let seen = check(after).unwrap_err().seen;
            assert!(seen.contains(word) && seen.contains("iad-1"), "{seen}");
        }
    }

    #[test]
    fn request_beyond_the_hard_limit_is_reported_with_the_limit() {
        let check = |in_flight, hard| within_hard_limit(MachineId::from_bits(1), in_flight, hard);
        assert_eq!((check(10, Some(10)), check(11, None)), (Ok(()), Ok(())));
        let seen = check(11, Some(10)).unwrap_err().seen;
        assert!(seen.starts_with("11 in flight") && seen.ends_with("hard_limit is 10"), "{seen}");
    }

    #[test]
    fn error_without_a_code_or_with_another_record_is_reported() {
        assert_eq!(error_is_explained("r", Some("PR01"), Some("PR01")), Ok(()));
        for (code, explained) in [(None, None), (Some("PR01"), None), (Some("PR01"), Some("PR04"))] {
            assert!(error_is_explained("r", code, explained).is_err(), "{code:?} {explained:?}");
        }
    }

    #[test]
    fn view_that_differs_is_described() {
        let alive = |alive| View::<AppId> {
            nodes: BTreeMap::from([(NodeNumber(1), (alive, false, BTreeMap::new()))]),
            ..View::default()
        };
        let views = BTreeMap::from([(NodeNumber(1), alive(true)), (NodeNumber(2), alive(false))]);
        let violation = views_are_equal(&views, &alive(true)).unwrap_err();
        assert!(violation.seen.starts_with("node 2 differs"), "{violation}");
    }
}
