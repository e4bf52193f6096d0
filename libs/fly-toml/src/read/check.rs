//! Health checks: those of services and `[checks]`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::positions::{Positions, groups};
use crate::duration::GoDuration;
use crate::model::{Probe, TopLevelCheck};
use crate::report::Report;
use crate::tree::{Value, short};
use crate::value::{Fields, Item, NumberUnit};

/// The longest interval, timeout or grace period of a service's check, and the longest timeout of a top-level check.
const MAX_TIME: Duration = Duration::from_secs(60);

/// The kind of a check. The keys and limits differ between kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Tcp,
    Http,
    TopLevel,
}

/// Reads `[checks]`: a table by name, or a list of tables with a `name`.
pub(super) fn checks(
    item: &Item<'_>,
    positions: &mut Positions,
    report: &mut Report<'_>,
) -> BTreeMap<String, TopLevelCheck> {
    if let Value::List(_) = &item.node.value {
        return listed_checks(item, positions, report);
    }
    let mut checks = BTreeMap::new();
    for (name, _, item) in item.fields(report).map(|fields| fields.all()).unwrap_or_default() {
        let check = item.fields(report).and_then(|fields| top_level_check(&name, fields, positions, report));
        checks.extend(check.map(|check| (name, check)));
    }
    checks
}

fn listed_checks(
    item: &Item<'_>,
    positions: &mut Positions,
    report: &mut Report<'_>,
) -> BTreeMap<String, TopLevelCheck> {
    let mut checks = BTreeMap::new();
    for mut fields in item.tables(report) {
        let Some(name) = fields.take("name").and_then(|name| name.string("a check's name", report)) else {
            let message = "a check of a list needs a `name`".into();
            report.error(fields.span.clone(), &fields.path, message);
            continue;
        };
        if checks.contains_key(&name) {
            let message =
                format!("the check {:?} is defined twice; the last definition is used", short(&name));
            report.warn(fields.span.clone(), &fields.path, message);
        }
        let check = top_level_check(&name, fields, positions, report);
        checks.extend(check.map(|check| (name, check)));
    }
    checks
}

fn top_level_check(
    name: &str,
    mut fields: Fields<'_>,
    positions: &mut Positions,
    report: &mut Report<'_>,
) -> Option<TopLevelCheck> {
    let kind = fields.take("type").map(|item| item.one_of(&["http", "tcp"], report));
    if kind.is_none() {
        let message = "a check needs a `type`: \"http\" or \"tcp\"".into();
        report.error(fields.span.clone(), &fields.path, message);
    }
    let port = fields.take("port").map(|item| item.port(report));
    if port.is_none() {
        positions.portless_checks.push((name.to_owned(), fields.span.clone(), fields.path.clone()));
    }
    let mut probe = probe(&mut fields, Kind::TopLevel, report);
    // flyctl changes the method of top-level checks only.
    probe.method = probe.method.map(|method| method.to_ascii_uppercase());
    let processes = groups(&mut fields, positions, report);
    fields.finish(report);
    Some(TopLevelCheck { kind: kind.flatten()?, port: port.flatten(), probe, processes })
}

/// Reads a list of checks of a service.
pub(super) fn probes(
    fields: &mut Fields<'_>,
    name: &'static str,
    kind: Kind,
    report: &mut Report<'_>,
) -> Vec<Probe> {
    let Some(item) = fields.take(name) else { return Vec::new() };
    let mut list = Vec::new();
    for mut fields in item.tables(report) {
        list.push(probe(&mut fields, kind, report));
        fields.finish(report);
    }
    list
}

fn probe(fields: &mut Fields<'_>, kind: Kind, report: &mut Report<'_>) -> Probe {
    let mut time = |name, minimum| {
        let item: Item<'_> = fields.take(name)?;
        let time = item.duration_or_blank(NumberUnit::Milliseconds, report)?;
        check_time(&item, time, kind, minimum, report);
        Some(time)
    };
    let mut probe = Probe {
        interval: time("interval", Duration::from_secs(if kind == Kind::TopLevel { 2 } else { 1 })),
        timeout: time("timeout", Duration::from_secs(1)),
        grace_period: time("grace_period", Duration::ZERO),
        ..Probe::default()
    };
    if kind != Kind::Tcp {
        read_request(fields, &mut probe, report);
    }
    // Files of old versions of flyctl have this key. Nothing reads it.
    fields.take("restart_limit");
    probe
}

/// Reads the HTTP request of a check.
fn read_request(fields: &mut Fields<'_>, probe: &mut Probe, report: &mut Report<'_>) {
    probe.method = fields.take("method").and_then(|item| method(&item, report));
    probe.path = fields.take("path").and_then(|item| path(&item, report));
    probe.protocol = fields.take("protocol").and_then(|item| item.one_of(&["http", "https"], report));
    probe.tls_skip_verify = fields.take("tls_skip_verify").and_then(|item| item.boolean(report));
    probe.tls_server_name =
        fields.take("tls_server_name").and_then(|item| item.string("a host name", report));
    probe.headers = fields.take("headers").map(|item| headers(&item, report)).unwrap_or_default();
}

/// Checks a time against the limits of the platform, which refuses top-level checks beyond them and adjusts
/// the checks of services.
fn check_time(item: &Item<'_>, time: GoDuration, kind: Kind, minimum: Duration, report: &mut Report<'_>) {
    if kind == Kind::TopLevel {
        let key = item.path.rsplit('.').next().unwrap_or_default();
        if key == "interval" && time.0 < minimum {
            report.error(item.span(), &item.path, format!("{time} is too short, 2s is the least"));
        }
        if key == "timeout" && time.0 > MAX_TIME {
            report.error(item.span(), &item.path, format!("{time} is too long, 1m0s is the most"));
        }
        return;
    }
    let is_allowed_zero = minimum.is_zero() && time.0.is_zero();
    if time.0 < Duration::from_secs(1) && !is_allowed_zero {
        report.warn(item.span(), &item.path, format!("{time} is below the minimum; 1s is used"));
    } else if time.0 > MAX_TIME {
        report.warn(item.span(), &item.path, format!("{time} is above the maximum; 1m0s is used"));
    }
}

fn method(item: &Item<'_>, report: &mut Report<'_>) -> Option<String> {
    let text = item.string("an HTTP method such as \"GET\"", report)?;
    if http::Method::from_bytes(text.as_bytes()).is_err() {
        report.error(item.span(), &item.path, format!("{:?} is not an HTTP method", short(&text)));
        return None;
    }
    Some(text)
}

fn path(item: &Item<'_>, report: &mut Report<'_>) -> Option<String> {
    let text = item.string("a path such as \"/health\"", report)?;
    if text.parse::<http::uri::PathAndQuery>().is_err() {
        report.error(item.span(), &item.path, format!("{:?} is not the path of a URL", short(&text)));
        return None;
    }
    Some(text)
}

/// Reads `headers`: a table, or a list of tables with `name` and `value`.
fn headers(item: &Item<'_>, report: &mut Report<'_>) -> BTreeMap<String, String> {
    if !matches!(item.node.value, Value::List(_)) {
        return item.fields(report).map(|fields| fields.scalars(report)).unwrap_or_default();
    }
    let mut headers = BTreeMap::new();
    for mut fields in item.tables(report) {
        let value = fields.take("value").map(|item| item.scalar("a header's value", report));
        match fields.take("name") {
            Some(name) => {
                let name = name.scalar("a header's name", report);
                headers.extend(name.zip(value.unwrap_or_else(|| Some(String::new()))));
            }
            None => {
                let message = "a header of a list needs a `name`".into();
                report.error(fields.span.clone(), &fields.path, message);
            }
        }
        fields.finish(report);
    }
    headers
}
