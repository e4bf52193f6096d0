//! `[[services.ports]]`: public ports, their handlers, and settings of TLS and of the PROXY protocol.

use super::http_options::http_options;
use super::positions::{PortClaim, Positions};
use crate::model::{Port, ProxyProtoOptions, TlsOptions};
use crate::platform::Setting;
use crate::report::Report;
use crate::spelling::did_you_mean;
use crate::value::{Fields, Item};

/// All handlers, from <https://fly.io/docs/reference/services/>.
const HANDLERS: [&str; 4] = ["http", "tls", "pg_tls", "proxy_proto"];

/// Reads a port. `udp_internal` is the internal port if the service uses UDP.
pub(super) fn port(
    mut fields: Fields<'_>,
    udp_internal: Option<u16>,
    positions: &mut Positions,
    report: &mut Report<'_>,
) -> Port {
    let mut port = Port::default();
    port_numbers(&mut fields, &mut port, udp_internal, positions, report);
    let handlers = handlers(&mut fields, udp_internal.is_some(), report);
    if let Some(item) = fields.take("force_https") {
        port.force_https = item.boolean(report).unwrap_or(false);
        let is_http =
            |handlers: &[String]| !handlers.is_empty() && handlers.iter().all(|name| name == "http");
        if port.force_https && handlers.as_ref().is_some_and(|handlers| !is_http(handlers)) {
            let message = "force_https goes only with the handlers [\"http\"]: it answers plain HTTP";
            report.error(item.span(), &item.path, message.into());
        }
    }
    port.http_options = fields.take("http_options").and_then(|item| http_options(&item, report));
    port.tls_options = fields.take("tls_options").and_then(|item| tls_options(&item, report)).map(Box::new);
    if let Some(item) = fields.take("proxy_proto_options") {
        port.proxy_proto_options = proxy_proto_options(&item, report).map(Box::new);
        if handlers.as_ref().is_some_and(|handlers| !handlers.iter().any(|name| name == "proxy_proto")) {
            let message = "proxy_proto_options have no effect without the handler proxy_proto";
            report.warn(item.span(), &item.path, message.into());
        }
    }
    port.handlers = handlers.unwrap_or_default();
    fields.finish(report);
    port
}

/// Reads `port`, or `start_port` and `end_port`.
fn port_numbers(
    fields: &mut Fields<'_>,
    port: &mut Port,
    udp_internal: Option<u16>,
    positions: &mut Positions,
    report: &mut Report<'_>,
) {
    let single = fields.take("port").map(|item| (item.port(report), item));
    let start = fields.take("start_port").map(|item| (item.port(report), item));
    let end = fields.take("end_port").map(|item| (item.port(report), item));
    if let (Some(_), Some((_, item))) = (&single, start.as_ref().or(end.as_ref())) {
        report.error(item.span(), &item.path, "a port is either `port` or a range, not both".into());
    }
    if single.is_none() && start.is_none() && end.is_none() {
        // No error: flyctl accepts it, and examples in its documentation show a port with nothing but
        // options.
        let message = "without `port`, or `start_port` and `end_port`, this has no effect".into();
        report.warn(fields.span.clone(), &fields.path, message);
    }
    let is_complete = [&single, &start, &end].into_iter().flatten().all(|(port, _)| port.is_some());
    let first = single.as_ref().or(start.as_ref()).or(end.as_ref()).map(|(_, item)| item.clone());
    let number = |side: Option<(Option<u16>, Item<'_>)>| side.and_then(|(port, _)| port);
    port.port = number(single);
    port.start_port = number(start);
    port.end_port = number(end);
    // An invalid number has been reported already, and the others do not define a range.
    let Some(item) = first.filter(|_| is_complete) else { return };
    let range = port.range();
    if range.is_empty() {
        let message = format!("the range runs backwards: {} to {}", range.start(), range.end());
        report.error(item.span(), &item.path, message);
    } else {
        if let Some(internal) = udp_internal {
            report.check_setting(Setting::UdpPorts { public: &range, internal }, item.span(), &item.path);
        }
        positions.ports.push(PortClaim {
            udp: udp_internal.is_some(),
            range,
            span: item.span(),
            path: item.path,
        });
    }
}

/// Reads `handlers`. Returns `None` when they are invalid.
fn handlers(fields: &mut Fields<'_>, udp: bool, report: &mut Report<'_>) -> Option<Vec<String>> {
    let Some(item) = fields.take("handlers") else { return Some(Vec::new()) };
    let handlers = item.strings("a list of handlers such as [\"http\"]", report)?;
    if let Some(name) = handlers.iter().find(|name| !HANDLERS.contains(&name.as_str())) {
        let hint = did_you_mean(name, HANDLERS.into_iter());
        let message =
            format!("there is no handler {name:?}; the handlers are http, tls, pg_tls and proxy_proto{hint}");
        report.error(item.span(), &item.path, message);
        return None;
    }
    if !report.check_setting(Setting::Handlers(&handlers), item.span(), &item.path) {
        return None;
    }
    if udp && !handlers.is_empty() {
        report.warn(item.span(), &item.path, "handlers have no effect on a UDP service".into());
    }
    Some(handlers)
}

pub(super) fn tls_options(item: &Item<'_>, report: &mut Report<'_>) -> Option<TlsOptions> {
    let mut fields = item.fields(report)?;
    let mut list = |name| fields.take(name).and_then(|item| item.strings("a list of strings", report));
    let alpn = list("alpn");
    let versions = list("versions");
    let default_self_signed = fields.take("default_self_signed").and_then(|item| item.boolean(report));
    fields.finish(report);
    let options = TlsOptions { alpn, versions, default_self_signed, ..TlsOptions::default() };
    report.check_setting(Setting::TlsOptions(&options), item.span(), &item.path);
    Some(options)
}

fn proxy_proto_options(item: &Item<'_>, report: &mut Report<'_>) -> Option<ProxyProtoOptions> {
    let mut fields = item.fields(report)?;
    let version = fields.take("version").and_then(|item| item.one_of(&["v1", "v2"], report));
    fields.finish(report);
    Some(ProxyProtoOptions { version, ..ProxyProtoOptions::default() })
}
