//! The fields of a scenario file.

use std::ops::Range;
use std::time::Duration;

use fly_toml::Diagnostic;
use fly_toml::fields::{Item, Node, Report};
use skein_model::region::Regions;
use skein_model::{AppName, RegionCode};

use super::check::Parts;
use super::surroundings::Surroundings;
use super::table::Table;
use super::timing::Timing;
use super::{
    AppSpec, ClusterSpec, Expect, SAMPLE_APP, Scenario, StepRole, app, check, earliest, expect, load, names,
    ready, step, value, workload,
};

/// The largest scenario file.
pub const MAX_FILE_BYTES: u64 = 256 << 10;
/// The regions of a scenario that names none.
const DEFAULT_REGIONS: &str = "iad,lhr,nrt";
/// The rate of the load of a scenario that describes none.
const DEFAULT_RATE: f64 = 50.0;
/// How long the load goes on after the last fault or command, so that the recovery is seen.
pub(crate) const AFTER_LAST_FAULT: Duration = Duration::from_secs(5);
/// The duration of a scenario without faults and commands.
const DURATION_WITHOUT_FAULTS: Duration = Duration::from_secs(10);
/// Reads a scenario that names no files and no commands on this host.
///
/// # Errors
/// All mistakes, in the order of the text.
pub fn parse(text: &str) -> Result<Scenario, Vec<Diagnostic>> {
    parse_in(text, &Surroundings::default())
}

/// Reads a scenario.
///
/// # Errors
/// All mistakes, in the order of the text.
pub fn parse_in(text: &str, surroundings: &Surroundings<'_>) -> Result<Scenario, Vec<Diagnostic>> {
    let mut report = Report::about(text);
    let root = Node { span: 0..0, ..fly_toml::fields::parse(text, &mut report) };
    if report.has_errors() {
        return Err(report.finish());
    }
    let scenario = Table::read(&Item { node: &root, path: String::new() }, &mut report, |fields| {
        read(fields, surroundings)
    });
    match scenario.flatten() {
        Some(scenario) if !report.has_errors() => Ok(scenario),
        Some(_) | None => Err(report.finish()),
    }
}

fn read(fields: &mut Table<'_, '_>, surroundings: &Surroundings<'_>) -> Option<Scenario> {
    let title = fields.required("title", "what happens in the world, in one sentence", value::sentence);
    let text = fields.optional("text", value::text);
    // The reader of the file has used it already.
    fields.optional("directory", |value| {
        value::text(value)?;
        surroundings.files().and_then(|files| files.directory("")).map_err(|error| error.to_string())
    });
    let cluster = fields.table("cluster", cluster);
    let cluster = cluster.unwrap_or_else(|| ClusterSpec {
        nodes: skein_testbed::by_regions(DEFAULT_REGIONS, &Regions::default()).unwrap_or_default(),
        real_latency: true,
        isolation: "auto".into(),
    });
    let apps = apps(fields, &cluster, surroundings);
    let has_all_apps = !fields.report.has_errors();
    let given_duration = fields.optional("duration", value::positive_duration);
    let mut timing = Timing::new(given_duration);
    let default_expect = Expect { agree_within: expect::AGREE_WITHIN, ..Expect::default() };
    let mut limits_agreement = false;
    let expect = fields.table("expect", |fields| {
        limits_agreement = fields.has("agree_within");
        expect::of_scenario(fields)
    });
    let mut parts = Parts {
        nodes: cluster.nodes.clone(),
        ready: Vec::new(),
        loads: Vec::new(),
        workloads: Vec::new(),
        faults: each_with_span(fields.tables("fault", |fields| timing.faults(fields))),
        steps: each_with_span(
            fields.tables("step", |fields| step::read_step(fields, &mut timing, surroundings)),
        ),
        checks: fields.tables("check", |fields| step::read(fields, StepRole::Check, surroundings)),
        expect_span: fields.span_of("expect"),
        expect: expect.unwrap_or(default_expect),
    };
    read_loads(fields, &mut parts, default_app(&apps).as_ref(), surroundings);
    earliest::resolve(fields.report, &mut parts);
    parts.faults.sort_by_key(|(fault, _)| fault.at);
    parts.steps.sort_by_key(|(step, _)| step.at);
    names::add_nodes_of_steps(fields.report, &mut parts);
    let duration = given_duration.unwrap_or_else(|| default_duration(&parts));
    check::report_impossible_calls(fields.report, &parts.loads, &apps);
    check::report_contradictions(fields.report, &parts, duration);
    if has_all_apps {
        names::report_unknown(fields.report, &parts, &apps, surroundings);
    }
    Some(Scenario {
        title: title?,
        text,
        cluster,
        apps,
        all_nodes: parts.nodes,
        ready: without_spans(parts.ready),
        loads: without_spans(parts.loads),
        workloads: without_spans(parts.workloads),
        faults: without_spans(parts.faults),
        steps: without_spans(parts.steps),
        checks: without_spans(parts.checks),
        duration,
        expect: parts.expect,
        limits_agreement,
    })
}

fn each_with_span<T>(tables: Vec<(Vec<T>, Range<usize>)>) -> Vec<(T, Range<usize>)> {
    tables.into_iter().flat_map(|(items, span)| items.into_iter().zip(std::iter::repeat(span))).collect()
}

fn without_spans<T>(tables: Vec<(T, Range<usize>)>) -> Vec<T> {
    tables.into_iter().map(|(item, _)| item).collect()
}

fn apps(fields: &mut Table<'_, '_>, cluster: &ClusterSpec, surroundings: &Surroundings<'_>) -> Vec<AppSpec> {
    let apps = fields.tables("app", |fields| app::read(fields, &cluster.nodes, surroundings));
    for (index, (app, span)) in apps.iter().enumerate() {
        if apps[..index].iter().any(|(earlier, _)| earlier.name == app.name) {
            fields.report.error(
                span.clone(),
                "app.name",
                format!("another [[app]] has the name {}", app.name),
            );
        }
    }
    without_spans(apps)
}

/// The app of a load that names none: the only one that can get requests.
fn default_app(apps: &[AppSpec]) -> Option<AppName> {
    let mut serving = apps.iter().filter(|app| app.takes_requests());
    match (serving.next(), serving.next()) {
        (None, _) => SAMPLE_APP.parse().ok(),
        (Some(only), None) => Some(only.name.clone()),
        (Some(_), Some(_)) => None,
    }
}

/// Reads everything that can send requests.
fn read_loads(
    fields: &mut Table<'_, '_>,
    parts: &mut Parts,
    default_app: Option<&AppName>,
    surroundings: &Surroundings<'_>,
) {
    let mut regions: Vec<RegionCode> = parts.nodes.iter().map(|node| node.region).collect();
    regions.dedup();
    parts.ready = fields.tables("ready", |fields| ready::read(fields, default_app, &regions, surroundings));
    parts.loads = fields.tables("load", |fields| {
        let Some(key) = ["shell", "exec"].into_iter().find(|key| fields.has(key)) else {
            return load::read(fields, default_app, &regions);
        };
        parts.steps.push((step::read_load(fields, surroundings)?, fields.span_of(key)));
        None
    });
    parts.workloads = fields.tables("workload", |fields| workload::read(fields, default_app, &regions));
    if !parts.loads.is_empty()
        || !parts.workloads.is_empty()
        || parts.steps.iter().any(|(step, _)| step.role == StepRole::Load)
    {
        return;
    }
    match default_app {
        Some(app) => parts.loads.push((load::default_load(app, DEFAULT_RATE, &regions), 0..0)),
        None if fields.report.has_errors() => {}
        None => fields.error("load", "is missing; it says which of the apps gets requests"),
    }
}

fn default_duration(parts: &Parts) -> Duration {
    let last_fault = parts.faults.iter().map(|(fault, _)| fault.at + fault.lasts.unwrap_or_default()).max();
    let last_step = parts.steps.iter().map(|(step, _)| step.at).max();
    let last_load = parts.loads.iter().filter_map(|(load, _)| load.end).max();
    let waiting_loads = parts.loads.iter().filter(|(load, _)| !load.order.after.is_empty());
    let last_start = waiting_loads.filter(|(load, _)| load.end.is_none()).map(|(load, _)| load.start).max();
    let last = last_fault
        .max(last_step)
        .max(last_start)
        .map_or(DURATION_WITHOUT_FAULTS, |last| last + AFTER_LAST_FAULT);
    last.max(last_load.unwrap_or_default())
}

fn cluster(fields: &mut Table<'_, '_>) -> ClusterSpec {
    let nodes =
        fields.required("regions", "where the nodes are, for example [\"iad:2\", \"lhr\"]", |value| {
            let list = value::list(value, value::text)?;
            skein_testbed::by_regions(&list.join(","), &Regions::default()).map_err(|error| error.to_string())
        });
    let latency = fields.optional("latency", |value| value::one_of(value, &["real", "none"]));
    let isolation =
        fields.optional("isolation", |value| value::one_of(value, &["auto", "netns", "portable"]));
    ClusterSpec {
        nodes: nodes.unwrap_or_default(),
        real_latency: latency.is_none_or(|latency| latency == "real"),
        isolation: isolation.unwrap_or_else(|| "auto".into()),
    }
}
