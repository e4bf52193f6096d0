//! The fields of a scenario file.

use std::collections::BTreeMap;
use std::time::Duration;

use fly_toml::Diagnostic;
use fly_toml::fields::{Item, Node, Report};
use skein_model::region::Regions;
use skein_model::{AppName, RegionCode};
use skein_testbed::NodeSpec;

use super::check::Parts;
use super::table::Table;
use super::{
    AppSpec, CalledMachine, ClusterSpec, Expect, Load, SAMPLE_APP, Scenario, TimedFault, check, expect, step,
    value,
};
use crate::fault::Fault;

/// The largest scenario file.
pub const MAX_FILE_BYTES: u64 = 256 << 10;
/// The regions of a scenario that names none.
const DEFAULT_REGIONS: &str = "iad,lhr,nrt";
/// The rate of the load of a scenario that describes none.
const DEFAULT_RATE: f64 = 50.0;
/// How long the load goes on after the last fault or command, so that the recovery is seen.
const AFTER_LAST_FAULT: Duration = Duration::from_secs(5);
/// The duration of a scenario without faults and commands.
const DURATION_WITHOUT_FAULTS: Duration = Duration::from_secs(10);
/// The default time that a client waits for an answer.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The default of [`Load::connections`].
const CONNECTIONS: u32 = 200;
/// The largest value of [`Load::connections`].
const MOST_CONNECTIONS: u32 = 2_000;

/// Reads a scenario.
///
/// # Errors
/// All mistakes, in the order of the text.
pub fn parse(text: &str) -> Result<Scenario, Vec<Diagnostic>> {
    let mut report = Report::about(text);
    let root = Node { span: 0..0, ..fly_toml::fields::parse(text, &mut report) };
    if report.has_errors() {
        return Err(report.finish());
    }
    let scenario = Table::read(&Item { node: &root, path: String::new() }, &mut report, read).flatten();
    scenario.filter(|_| !report.has_errors()).ok_or_else(|| report.finish())
}

fn read(fields: &mut Table<'_, '_>) -> Option<Scenario> {
    let title = fields.required("title", "what happens in the world, in one sentence", value::sentence);
    let text = fields.optional("text", value::text);
    let cluster = fields.table("cluster", cluster);
    let cluster = cluster.unwrap_or_else(|| ClusterSpec {
        nodes: skein_testbed::by_regions(DEFAULT_REGIONS, &Regions::default()).unwrap_or_default(),
        real_latency: true,
        isolation: "auto".into(),
    });
    let apps = fields.tables("app", |fields| app(fields, &cluster.nodes));
    for (index, (app, span)) in apps.iter().enumerate() {
        if apps[..index].iter().any(|(earlier, _)| earlier.name == app.name) {
            fields.report.error(
                span.clone(),
                "app.name",
                format!("another [[app]] has the name {}", app.name),
            );
        }
    }
    let apps: Vec<AppSpec> = apps.into_iter().map(|(app, _)| app).collect();
    let only_app = match apps.as_slice() {
        [] => SAMPLE_APP.parse().ok(),
        [app] => Some(app.name.clone()),
        _ => None,
    };
    let mut regions: Vec<RegionCode> = cluster.nodes.iter().map(|node| node.region).collect();
    regions.dedup();
    let mut loads = fields.tables("load", |fields| load(fields, only_app.as_ref(), &regions));
    if loads.is_empty()
        && let Some(app) = &only_app
    {
        loads.push((default_load(app, DEFAULT_RATE, &regions), 0..0));
    }
    check::report_impossible_calls(fields.report, &loads, &apps);
    let faults = fields.tables("fault", fault);
    let steps = fields.tables("step", step::read);
    let duration = fields.optional("duration", value::positive_duration);
    let duration = duration.map(|duration| (duration, fields.span_of("duration")));
    let expect_span = fields.span_of("expect");
    let expect = fields.table("expect", expect::of_scenario);
    let expect = expect.unwrap_or_else(|| Expect { agree_within: expect::AGREE_WITHIN, ..Expect::default() });

    let mut parts =
        Parts { nodes: cluster.nodes.clone(), loads, faults, steps, expect, expect_span, duration };
    parts.faults.sort_by_key(|(fault, _)| fault.at);
    parts.steps.sort_by_key(|(step, _)| step.at);
    let last_fault = parts.faults.iter().map(|(fault, _)| fault.at + fault.lasts.unwrap_or_default()).max();
    let last_step = parts.steps.iter().map(|(step, _)| step.at).max();
    let last_load = parts.loads.iter().filter_map(|(load, _)| load.end).max();
    let last = last_fault.max(last_step).map_or(DURATION_WITHOUT_FAULTS, |last| last + AFTER_LAST_FAULT);
    let duration =
        parts.duration.as_ref().map_or(last.max(last_load.unwrap_or_default()), |(given, _)| *given);
    check::report_contradictions(fields.report, &parts, duration);
    Some(Scenario {
        title: title?,
        text,
        cluster,
        apps,
        loads: parts.loads.into_iter().map(|(load, _)| load).collect(),
        faults: parts.faults.into_iter().map(|(fault, _)| fault).collect(),
        steps: parts.steps.into_iter().map(|(step, _)| step).collect(),
        duration,
        expect: parts.expect,
    })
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

fn app(fields: &mut Table<'_, '_>, nodes: &[NodeSpec]) -> Option<AppSpec> {
    let name: Option<AppName> = fields.required("name", "what the app is called", value::parsed);
    let regions = fields.optional("regions", |value| value::list(value, value::region)).unwrap_or_default();
    let is_unknown = |region: &&RegionCode| !nodes.iter().any(|node| node.region == **region);
    if let Some(region) = regions.iter().find(is_unknown) {
        fields.error("regions", &format!("{region} is not a region of this cluster"));
    }
    let machines = fields.optional("machines", |value| value::count_between(value, 1, 50));
    let limit = |value: &_| value::count_between(value, 1, 100_000);
    let soft = fields.optional("soft_limit", limit);
    let hard = fields.optional("hard_limit", limit);
    let autostop = fields.optional("autostop", |value| value::one_of(value, &["off", "stop", "suspend"]));
    let network = fields.optional("network", value::parsed);
    let config = fields.optional("config", value::text);
    if config.is_some() && (soft.is_some() || hard.is_some() || autostop.is_some()) {
        fields.error("config", "says the limits and autostop itself: write them there");
    }
    let name = name?;
    let primary = nodes.first()?.region;
    let is_sample = config.is_none();
    let config = config.unwrap_or_else(|| sample_config(soft, hard, autostop.as_deref()));
    Some(AppSpec { is_sample, network, ..app_spec(name, primary, regions, machines.unwrap_or(1), &config) })
}

/// Describes an app. Its configuration begins with the name and the primary region, because TOML keys after
/// the head of a table belong to that table.
fn app_spec(
    name: AppName,
    primary: RegionCode,
    regions: Vec<RegionCode>,
    machines: u32,
    config: &str,
) -> AppSpec {
    let config = format!("app = \"{name}\"\nprimary_region = \"{primary}\"\n{config}");
    AppSpec { name, regions, machines, network: None, config, is_sample: true }
}

impl Scenario {
    /// The sample app, if the scenario uses it without describing it.
    pub fn sample_app(&self) -> Option<AppSpec> {
        let is_used = self.apps.is_empty() && self.loads.iter().any(|load| load.app.as_str() == SAMPLE_APP);
        let primary = self.cluster.nodes.first().filter(|_| is_used)?.region;
        Some(app_spec(SAMPLE_APP.parse().ok()?, primary, Vec::new(), 1, &sample_config(None, None, None)))
    }
}

/// The configuration of the sample app with these settings.
fn sample_config(soft: Option<u32>, hard: Option<u32>, autostop: Option<&str>) -> String {
    let limit =
        |name: &str, limit: Option<u32>| limit.map(|limit| format!("{name} = {limit}\n")).unwrap_or_default();
    let autostop = autostop.unwrap_or("off");
    format!(
        "[build]\nimage = \"skein/hello\"\n[http_service]\ninternal_port = 8080\nforce_https = false\n\
         auto_stop_machines = \"{autostop}\"\nauto_start_machines = {}\n\
         [http_service.concurrency]\ntype = \"requests\"\n{}{}\
         [[http_service.checks]]\npath = \"/health\"\ngrace_period = \"1s\"\ninterval = \"2s\"\ntimeout = \"2s\"\n\
         [env]\nALLOW_CALLS = \"true\"\n",
        autostop != "off",
        limit("soft_limit", soft),
        limit("hard_limit", hard),
    )
}

fn default_load(app: &AppName, rate: f64, from: &[RegionCode]) -> Load {
    Load {
        app: app.clone(),
        name: None,
        expect: Expect::default(),
        rate,
        from: from.to_vec(),
        method: "GET".into(),
        path: "/".into(),
        headers: BTreeMap::new(),
        body: String::new(),
        answer_contains: String::new(),
        statuses: Vec::new(),
        calls: None,
        connections: CONNECTIONS,
        timeout: TIMEOUT,
        start: Duration::ZERO,
        end: None,
    }
}

fn load(fields: &mut Table<'_, '_>, only_app: Option<&AppName>, regions: &[RegionCode]) -> Option<Load> {
    let app = match only_app {
        Some(only) => fields.optional("app", value::parsed).or_else(|| Some(only.clone())),
        None => fields.required("app", "which of the apps gets the requests", value::parsed),
    };
    let rate = fields.required("rate", "how many requests are sent, for example \"100/s\"", value::rate);
    let from = fields.optional("from", |value| match value::list(value, value::region)? {
        list if list.is_empty() => Err("names no region".into()),
        list => Ok(list),
    });
    let method = fields.optional("method", |value| {
        let method = value::text(value)?;
        let is_valid = http::Method::from_bytes(method.as_bytes()).is_ok() && method != "CONNECT";
        if is_valid {
            Ok(method)
        } else {
            Err(format!("{method:?} is not a valid method: write for example \"POST\""))
        }
    });
    let path = fields.optional("path", |value| {
        let path = value::text(value)?;
        let is_valid = path.starts_with('/') && path.parse::<http::uri::PathAndQuery>().is_ok();
        if is_valid {
            Ok(path)
        } else {
            Err(format!("{path:?} is not a valid path: write for example \"/cart?id=1\""))
        }
    });
    let headers = fields.optional("headers", |value| {
        let headers = value::texts(value)?;
        for (name, value) in &headers {
            http::HeaderName::from_bytes(name.as_bytes())
                .map_err(|_| format!("{name:?} is not a valid header name"))?;
            http::HeaderValue::from_str(value).map_err(|_| format!("{value:?} can't be sent in a header"))?;
        }
        Ok(headers)
    });
    let body = fields.optional("body", value::text);
    let answer_contains = fields.optional("answer_contains", value::text);
    let statuses = fields.optional("statuses", |value| {
        value::list(value, |value| value::count_between(value, 200, 599).map(|status| status as u16))
    });
    let calls = fields.optional("calls", |value| called_machine(&value::text(value)?));
    if calls.is_some() && (path.is_some() || method.is_some()) {
        fields.error("calls", "sets the method and the path itself: leave them out");
    }
    let connections =
        fields.optional("connections", |value| value::count_between(value, 1, MOST_CONNECTIONS));
    let timeout = fields.optional("timeout", value::positive_duration);
    let start = fields.optional("start", value::duration);
    let end = fields.optional("end", value::positive_duration);
    let name = fields.optional("name", value::sentence);
    let expect = fields.table("expect", expect::of_requests).unwrap_or_default();
    let default = default_load(&app?, rate?, regions);
    Some(Load {
        name,
        expect,
        from: from.unwrap_or(default.from),
        method: method.unwrap_or(default.method),
        path: path.unwrap_or(default.path),
        headers: headers.unwrap_or_default(),
        body: body.unwrap_or_default(),
        answer_contains: answer_contains.unwrap_or_default(),
        statuses: statuses.unwrap_or_default(),
        calls,
        connections: connections.unwrap_or(default.connections),
        timeout: timeout.unwrap_or(default.timeout),
        start: start.unwrap_or_default(),
        end,
        ..default
    })
}

fn called_machine(text: &str) -> Result<CalledMachine, String> {
    let [app, region] = text.split_whitespace().collect::<Vec<_>>()[..] else {
        return Err("is an app and a region, such as \"shop lhr\"".into());
    };
    let app = app.parse::<AppName>().map_err(|error| error.to_string())?;
    let region = Regions::default().find(region).map_err(|error| error.to_string())?.code;
    Ok(CalledMachine { app, region })
}

fn fault(fields: &mut Table<'_, '_>) -> Option<TimedFault> {
    let at = fields.required("at", "when it is injected, for example \"5s\"", value::duration);
    let lasts = fields.optional("for", value::positive_duration);
    let fault: Option<Fault> =
        fields.required("inject", "which fault, as `skein chaos inject` takes it", value::parsed);
    let at = at?;
    let fault = fault?;
    match (fault.is_momentary(), lasts) {
        (false, None) => fields.error("for", "is missing; it says how long the fault lasts"),
        (true, Some(_)) => fields.error("for", "has no effect: this fault is over when it is done"),
        (false, Some(_)) | (true, None) => {}
    }
    Some(TimedFault { at, lasts, fault })
}
