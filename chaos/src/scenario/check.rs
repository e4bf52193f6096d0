//! Finds contradictions in a scenario, and checks whether a running cluster has the nodes that it needs.

use std::ops::Range;
use std::time::Duration;

use fly_toml::fields::Report;
use skein_faults::Fault;
use skein_faults::place::{self, RANDOM};
use skein_model::{AppName, RegionCode};
use skein_testbed::NodeSpec;

use super::workload::MAX_OPERATIONS;
use super::{AppSpec, Expect, Load, Ready, Scenario, Step, TimedFault};
use crate::workloads::Workload;

/// What was read, with the positions that later checks need.
pub(super) struct Parts {
    pub(super) nodes: Vec<NodeSpec>,
    pub(super) ready: Vec<(Ready, Range<usize>)>,
    pub(super) loads: Vec<(Load, Range<usize>)>,
    pub(super) workloads: Vec<(Workload, Range<usize>)>,
    pub(super) faults: Vec<(TimedFault, Range<usize>)>,
    pub(super) steps: Vec<(Step, Range<usize>)>,
    pub(super) checks: Vec<(Step, Range<usize>)>,
    pub(super) expect: Expect,
    pub(super) expect_span: Range<usize>,
}

/// The cluster lacks regions or nodes that the scenario needs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the scenario needs {needed}, and the cluster has {present}")]
pub struct MissingRegions {
    needed: String,
    present: String,
}

/// Checks that a cluster with `nodes` has the nodes that the scenario needs. More nodes are allowed.
pub fn fits(scenario: &Scenario, nodes: &[NodeSpec]) -> Result<(), MissingRegions> {
    let is_there = |needed: &NodeSpec| nodes.iter().any(|node| node.name == needed.name);
    if scenario.cluster.nodes.iter().all(is_there) {
        return Ok(());
    }
    let names =
        |nodes: &[NodeSpec]| nodes.iter().map(|node| node.name.to_string()).collect::<Vec<_>>().join(", ");
    Err(MissingRegions { needed: names(&scenario.cluster.nodes), present: names(nodes) })
}

/// Reports impossible times, unknown regions, writes that can't be counted, and faults that exclude each
/// other.
pub(super) fn report_contradictions(report: &mut Report<'_>, parts: &Parts, duration: Duration) {
    let end = seconds(duration);
    let is_region = |region: &RegionCode| parts.nodes.iter().any(|node| node.region == *region);
    let regions = || {
        let mut codes: Vec<&str> = parts.nodes.iter().map(|node| node.region.as_str()).collect();
        codes.dedup();
        codes.join(", ")
    };
    for (load, span) in &parts.loads {
        for region in load.from.iter().filter(|region| !is_region(region)) {
            let problem = format!("{region} is not a region of this cluster, which has {}", regions());
            report.error(span.clone(), "load.from", problem);
        }
        for region in load.expect.served_from.iter().filter(|region| !is_region(region)) {
            let problem = format!("{region} is not a region of this cluster, which has {}", regions());
            report.error(span.clone(), "load.expect.served_from", problem);
        }
        let last = load.end.unwrap_or(duration);
        if load.start >= last {
            report.error(
                span.clone(),
                "load.start",
                format!("the load would begin after its end, at {}", seconds(last)),
            );
        } else if last > duration {
            report.error(
                span.clone(),
                "load.end",
                format!("is {}, after the end of the scenario at {end}", seconds(last)),
            );
        }
    }
    check_workloads(report, parts, duration);
    if parts.loads.is_empty() && parts.expect.is_about_requests() && !report.has_errors() {
        let problem = "is about the requests of a [[load]] with a `rate`, and there is none";
        report.error(parts.expect_span.clone(), "expect", problem.to_owned());
    }
    if parts.expect.repeated_requests.is_some() {
        check_writes(report, parts);
    }
    for (fault, span) in &parts.faults {
        let over = fault.at + fault.lasts.unwrap_or_default();
        if over > duration {
            let problem = format!("is over at {}, after the end of the scenario at {end}", seconds(over));
            report.error(span.clone(), "fault", problem);
        }
    }
    for (step, span) in parts.steps.iter().filter(|(step, _)| step.at > duration) {
        let problem = format!("is {}, after the end of the scenario at {end}", seconds(step.at));
        report.error(span.clone(), "step.at", problem);
    }
    for (index, (later, span)) in parts.faults.iter().enumerate() {
        if let Some(problem) =
            parts.faults[..index].iter().find_map(|(earlier, _)| exclusion(earlier, later, &parts.nodes))
        {
            report.error(span.clone(), "fault", problem);
        }
    }
    for region in parts.expect.served_from.iter().filter(|region| !is_region(region)) {
        let problem = format!("{region} is not a region of this cluster, which has {}", regions());
        report.error(parts.expect_span.clone(), "expect.served_from", problem);
    }
}

fn check_workloads(report: &mut Report<'_>, parts: &Parts, duration: Duration) {
    for (index, (workload, span)) in parts.workloads.iter().enumerate() {
        let earlier = || parts.workloads[..index].iter().map(|(earlier, _)| earlier);
        let shares_a_key = |other: &Workload| {
            other.app == workload.app
                && other.write == workload.write
                && other.keys.iter().any(|key| workload.keys.contains(key))
        };
        let problem = if workload.rate * duration.as_secs_f64() > MAX_OPERATIONS {
            format!("comes to more than {MAX_OPERATIONS} operations; lower its `rate` or the `duration`")
        } else if earlier().any(|other| other.name == workload.name) {
            format!("another one is called {:?} too; give it a `name`", workload.name)
        } else if workload.kind.overwrites() && earlier().any(shares_a_key) {
            "would overwrite the values of another one; give it other `keys`".to_owned()
        } else {
            continue;
        };
        report.error(span.clone(), "workload", problem);
    }
}

/// Reports loads with `calls` whose two apps are not both the sample app.
pub(super) fn report_impossible_calls(
    report: &mut Report<'_>,
    loads: &[(Load, Range<usize>)],
    apps: &[AppSpec],
) {
    for (load, span) in loads {
        let Some(called) = &load.calls else { continue };
        let is_sample = |name: &AppName| apps.iter().any(|app| app.name == *name && app.is_sample);
        if let Some(other) = [&load.app, &called.app].into_iter().find(|name| !is_sample(name)) {
            let problem =
                format!("works only between sample apps: describe {other} in an [[app]] without `config`");
            report.error(span.clone(), "load.calls", problem);
        }
    }
}

/// Checks that `repeated_requests` can be counted. PUT and DELETE requests may be repeated, and an app lists them like
/// the others.
fn check_writes(report: &mut Report<'_>, parts: &Parts) {
    let counted: Vec<&Load> =
        parts.loads.iter().map(|(load, _)| load).filter(|load| !load.is_idempotent()).collect();
    // A load with a mistake is missing here.
    if counted.is_empty() && !report.has_errors() {
        let problem = "counts only writes that must not be repeated, and the load sends none: \
                       add a [[load]] with method = \"POST\"";
        report.error(parts.expect_span.clone(), "expect.repeated_requests", problem.to_owned());
    }
    for (load, span) in parts.loads.iter().filter(|(load, _)| load.is_repeatable_write()) {
        if let Some(other) = counted.iter().find(|other| other.app == load.app) {
            let Load { app, method, .. } = load;
            let problem = format!(
                "{method} requests may be repeated, and the app {app} lists them like its {} requests: \
                 for `repeated_requests`, move this [[load]] to another scenario",
                other.method
            );
            report.error(span.clone(), "load.method", problem);
        }
    }
}

/// Why `later` can't be injected while `earlier` is active, if both are active at the same time.
fn exclusion(earlier: &TimedFault, later: &TimedFault, nodes: &[NodeSpec]) -> Option<String> {
    // Only the run shows whether two faults overlap that wait for different things.
    if earlier.order.after != later.order.after {
        return None;
    }
    let healed = earlier.at + earlier.lasts.unwrap_or_default();
    if later.at >= healed && later.at > earlier.at {
        return None;
    }
    let first = &earlier.fault;
    let second = &later.fault;
    let words = |fault| place::words(process_of(fault).unwrap_or_default()).filter(|word| *word != RANDOM);
    let overlap = |one: &str, other: &str| {
        one == other
            || nodes.iter().any(|node| place::names_node(one, node) && place::names_node(other, node))
    };
    let share_a_node = words(first).any(|one| words(second).any(|other| overlap(one, other)));
    ((first == second && first.node() != Some(RANDOM)) || share_a_node).then(|| {
        format!(
            "`{second}` can't be injected at {}, while `{first}` lasts until {}",
            seconds(later.at),
            seconds(healed)
        )
    })
}

/// Returns the node whose process the fault changes. Two such faults of one node exclude each other.
fn process_of(fault: &Fault) -> Option<&str> {
    let Fault::Node(fault) = fault else { return None };
    fault.changes_process().then_some(&fault.node)
}

/// A time in seconds, with as many decimals as it needs.
fn seconds(time: Duration) -> String {
    format!("{} s", time.as_millis() as f64 / 1e3)
}
