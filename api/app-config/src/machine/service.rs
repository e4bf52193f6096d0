//! The services and health checks of Machines.

use std::collections::BTreeMap;

use fly_toml::{AppConfig, HttpService, Probe, ServiceSection, ServiceSettings};
use skein_model::machine::{Check, CheckHeader, Concurrency, Port, Service};

/// The services of a process group, starting with that of `http_service`.
pub(super) fn services(file: &AppConfig, group: &str) -> Vec<Service> {
    let applies = |settings: &ServiceSettings| file.applies_to(&settings.processes, group);
    let http = file.http_service.iter().filter(|service| applies(&service.settings));
    let others = file.services.iter().filter(|service| applies(&service.settings));
    http.map(from_http_service).chain(others.map(from_section)).collect()
}

/// The top-level checks of a process group. A check without a port uses the port of `http_service`.
pub(super) fn checks(file: &AppConfig, group: &str) -> BTreeMap<String, Check> {
    let http_port = file.http_service.as_ref().map(|http| http.settings.internal_port);
    let checks = file.checks.iter().filter(|(_, check)| file.applies_to(&check.processes, group));
    checks
        .map(|(name, check)| {
            let port = check.port.or(http_port);
            (name.clone(), Check { port, ..from_probe(&check.probe, &check.kind) })
        })
        .collect()
}

/// The service for `http_service`. Its ports 80 and 443 have the same HTTP options, but only port 80 can redirect to
/// HTTPS, and only port 443 has TLS options.
fn from_http_service(http: &HttpService) -> Service {
    let plain = Port {
        port: Some(80),
        handlers: vec!["http".into()],
        force_https: http.force_https,
        http_options: http.http_options.clone(),
        ..Port::default()
    };
    let tls = Port {
        port: Some(443),
        handlers: vec!["http".into(), "tls".into()],
        http_options: http.http_options.clone(),
        tls_options: http.tls_options.clone().map(Box::new),
        ..Port::default()
    };
    let checks = http.checks.iter().map(|probe| from_probe(probe, "http")).collect();
    Service { protocol: "tcp".into(), ports: vec![plain, tls], checks, ..from_settings(&http.settings) }
}

fn from_section(section: &ServiceSection) -> Service {
    let tcp = section.tcp_checks.iter().map(|probe| from_probe(probe, "tcp"));
    let http = section.http_checks.iter().map(|probe| from_probe(probe, "http"));
    let mut ports = section.ports.clone();
    if section.protocol == "udp" {
        // Handlers and their options have no effect on datagrams, and the API refuses them.
        for port in &mut ports {
            let Port { port: single, start_port, end_port, .. } = *port;
            *port = Port { port: single, start_port, end_port, ..Port::default() };
        }
    }
    Service {
        protocol: section.protocol.clone(),
        ports,
        checks: tcp.chain(http).collect(),
        ..from_settings(&section.settings)
    }
}

fn from_settings(settings: &ServiceSettings) -> Service {
    Service {
        internal_port: settings.internal_port,
        autostop: settings.autostop,
        autostart: settings.autostart,
        min_machines_running: settings.min_machines_running,
        concurrency: settings.concurrency.as_ref().map(|concurrency| Concurrency {
            kind: concurrency_type(&concurrency.kind).to_owned(),
            ..*concurrency
        }),
        ..Service::default()
    }
}

/// The type of a concurrency limit for the API, which refuses unknown types. In a file, an unknown type only causes a
/// warning and counts as `connections`.
fn concurrency_type(kind: &str) -> &str {
    if ["", "requests"].contains(&kind) { kind } else { "connections" }
}

fn from_probe(probe: &Probe, kind: &str) -> Check {
    let header =
        |(name, value): (&String, &String)| CheckHeader { name: name.clone(), values: vec![value.clone()] };
    Check {
        kind: kind.to_owned(),
        interval: probe.interval,
        timeout: probe.timeout,
        grace_period: probe.grace_period,
        method: probe.method.clone(),
        path: probe.path.clone(),
        protocol: probe.protocol.clone(),
        headers: probe.headers.iter().map(header).collect(),
        tls_server_name: probe.tls_server_name.clone(),
        tls_skip_verify: probe.tls_skip_verify,
        ..Check::default()
    }
}
