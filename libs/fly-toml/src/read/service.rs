//! `[http_service]` and `[[services]]`.

use std::collections::BTreeMap;

use super::check::{Kind, probes};
use super::http_options::http_options;
use super::port::{port, tls_options};
use super::positions::{PortClaim, Positions, groups};
use crate::kept::{Keys, MACHINE_CHECK, Shape};
use crate::model::{Autostop, Concurrency, HttpService, ServiceSection, ServiceSettings};
use crate::report::Report;
use crate::spelling::did_you_mean;
use crate::tree::{Value, short};
use crate::value::{Fields, Item};

/// The default of `internal_port`.
const DEFAULT_PORT: u16 = 8080;

/// Checks that are kept as JSON.
const CHECKS: Keys = &[("machine_checks", Shape::Tables(MACHINE_CHECK))];

pub(super) fn http_service(
    mut fields: Fields<'_>,
    positions: &mut Positions,
    report: &mut Report<'_>,
) -> HttpService {
    let settings = settings(&mut fields, positions, report);
    for port in [80, 443] {
        let span = fields.span.clone();
        let path = fields.path.clone();
        positions.ports.push(PortClaim { udp: false, range: port..=port, span, path });
    }
    let mut service = HttpService {
        settings,
        force_https: fields.take("force_https").and_then(|item| item.boolean(report)).unwrap_or(false),
        http_options: fields.take("http_options").and_then(|item| http_options(&item, report)),
        tls_options: fields.take("tls_options").and_then(|item| tls_options(&item, report)),
        checks: probes(&mut fields, "checks", Kind::Http, report),
        kept: BTreeMap::new(),
    };
    fields.keep_all(CHECKS, &mut service.kept, report);
    fields.finish(report);
    service
}

pub(super) fn service(
    mut fields: Fields<'_>,
    positions: &mut Positions,
    report: &mut Report<'_>,
) -> ServiceSection {
    let protocol = fields.take("protocol").and_then(|item| protocol(&item, report)).unwrap_or_default();
    let settings = settings(&mut fields, positions, report);
    let udp_internal = (protocol == "udp").then_some(settings.internal_port);
    let ports = fields.take("ports").map_or_else(Vec::new, |item| {
        item.tables(report).into_iter().map(|fields| port(fields, udp_internal, positions, report)).collect()
    });
    if ports.is_empty() && !report.is_full() {
        let message = "a service without `ports` gets no traffic from outside".into();
        report.warn(fields.span.clone(), &fields.path, message);
    }
    let mut service = ServiceSection {
        protocol,
        settings,
        ports,
        tcp_checks: probes(&mut fields, "tcp_checks", Kind::Tcp, report),
        http_checks: probes(&mut fields, "http_checks", Kind::Http, report),
        kept: BTreeMap::new(),
    };
    fields.keep_all(CHECKS, &mut service.kept, report);
    fields.keep(&["script_checks"], Shape::Any, &mut service.kept, report);
    fields.finish(report);
    service
}

fn protocol(item: &Item<'_>, report: &mut Report<'_>) -> Option<String> {
    let text = item.string("\"tcp\" or \"udp\"", report)?.to_ascii_lowercase();
    if !["tcp", "udp", ""].contains(&text.as_str()) {
        let hint = did_you_mean(&text, ["tcp", "udp"].into_iter());
        let message = format!("expected \"tcp\" or \"udp\", found {:?}{hint}", short(&text));
        report.error(item.span(), &item.path, message);
    }
    Some(text)
}

fn settings(fields: &mut Fields<'_>, positions: &mut Positions, report: &mut Report<'_>) -> ServiceSettings {
    let settings = ServiceSettings {
        internal_port: fields
            .take("internal_port")
            .map_or(Some(DEFAULT_PORT), |item| item.port(report))
            .unwrap_or(DEFAULT_PORT),
        autostop: fields.take("auto_stop_machines").and_then(|item| autostop(&item, report)),
        autostart: fields.take("auto_start_machines").and_then(|item| item.boolean(report)),
        min_machines_running: fields
            .take("min_machines_running")
            .and_then(|item| item.integer(0..=1_000_000, report)),
        processes: groups(fields, positions, report),
        concurrency: fields.take("concurrency").and_then(|item| concurrency(&item, report)),
    };
    if settings.processes.is_empty() {
        positions.without_groups.push((fields.span.clone(), fields.path.clone()));
    }
    settings
}

/// Reads `auto_stop_machines`: a string, or a flag in files of older versions.
fn autostop(item: &Item<'_>, report: &mut Report<'_>) -> Option<Autostop> {
    match &item.node.value {
        Value::Bool(false) => Some(Autostop::Off),
        Value::Bool(true) => Some(Autostop::Stop),
        Value::String(text) if text == "off" => Some(Autostop::Off),
        Value::String(text) if text == "stop" => Some(Autostop::Stop),
        Value::String(text) if text == "suspend" => Some(Autostop::Suspend),
        Value::String(_)
        | Value::Integer(_)
        | Value::Float(_)
        | Value::Date(_)
        | Value::List(_)
        | Value::Table(_) => {
            let text = if let Value::String(text) = &item.node.value { text } else { "" };
            let hint = did_you_mean(text, ["off", "stop", "suspend"].into_iter());
            let found = item.node.value.describe();
            let message =
                format!("expected \"off\", \"stop\", \"suspend\", false or true, found {found}{hint}");
            report.error(item.span(), &item.path, message);
            None
        }
    }
}

/// Reads `concurrency`: a table, or the old form `"soft,hard"`.
fn concurrency(item: &Item<'_>, report: &mut Report<'_>) -> Option<Concurrency> {
    let concurrency = match &item.node.value {
        Value::String(text) => {
            let pair = text.split_once(',').and_then(|(soft, hard)| {
                Some((soft.trim().parse::<u32>().ok()?, hard.trim().parse::<u32>().ok()?))
            });
            let Some((soft, hard)) = pair.filter(|(soft, hard)| *soft > 0 && *hard > 0) else {
                let message = format!("expected a table, or \"soft,hard\", found {:?}", short(text));
                report.error(item.span(), &item.path, message);
                return None;
            };
            Concurrency { kind: "requests".into(), soft_limit: Some(soft), hard_limit: Some(hard) }
        }
        Value::Table(_) => {
            let mut fields = item.fields(report)?;
            let kind = fields.take("type").and_then(|item| {
                let kind = item.string("\"connections\" or \"requests\"", report)?;
                if !["connections", "requests"].contains(&kind.as_str()) {
                    let message = format!(
                        "{:?} is neither \"connections\" nor \"requests\"; \"connections\" is used",
                        short(&kind)
                    );
                    report.warn(item.span(), &item.path, message);
                }
                Some(kind)
            });
            let mut limit =
                |name| fields.take(name).and_then(|item: Item<'_>| item.positive_integer(u32::MAX, report));
            let soft_limit = limit("soft_limit");
            let hard_limit = limit("hard_limit");
            fields.finish(report);
            Concurrency { kind: kind.unwrap_or_default(), soft_limit, hard_limit }
        }
        Value::Integer(_) | Value::Float(_) | Value::Bool(_) | Value::Date(_) | Value::List(_) => {
            item.report_mismatch("a table with `type`, `soft_limit` and `hard_limit`", report);
            return None;
        }
    };
    if let (Some(soft), Some(hard)) = (concurrency.soft_limit, concurrency.hard_limit)
        && soft > hard
    {
        let message = format!("soft_limit {soft} is above hard_limit {hard}; {hard} is used");
        report.warn(item.span(), &item.path, message);
    }
    Some(concurrency)
}
