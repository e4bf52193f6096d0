//! `GET /skein/v1/apps/{app}/reach`: where clients reach each port of an app on servers, or why they do not.

use std::collections::BTreeSet;
use std::net::IpAddr;

use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use skein_api_types::ips::ReachJson;
use skein_clock as clock;
use skein_cluster::certificates::covers_other_apps;
use skein_model::facts::{
    AddressKind, App, Certificate, ClosedPort, Facts, MAX_PUBLIC_PORTS, Refusal, Source,
};
use skein_model::service::ServicePorts;
use skein_model::tls::Coverage;

use super::claims::{allows_claims, ports_of};
use super::servers::{Trial, try_everywhere};
use crate::ApiState;
use crate::auth::Caller;
use crate::body::ok;
use crate::error::ApiError;

pub(super) async fn reach(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?;
    let is_private = facts.allocations(app.id).is_empty() && !facts.flycast_of(app.id).is_empty();
    let mut rows = Vec::new();
    if is_private || !facts.is_on_servers() {
        return Ok(ok(&rows));
    }
    let mut trials = Vec::new();
    // No server opens more ports than this, so no more are tried.
    let mut room = 2 * MAX_PUBLIC_PORTS;
    for range in ports_of(&state, app.id)? {
        let row = of_range(&facts, app, range);
        let ports: Vec<_> = range.ports().take(if row.addresses.is_empty() { 0 } else { room }).collect();
        room -= ports.len();
        trials.push(Trial {
            is_claimed: ports.iter().all(|port| facts.claimant(*port) == Some(app.id)),
            ports,
        });
        rows.push(row);
    }
    if allows_claims(&facts) && !rows.is_empty() {
        let findings = try_everywhere(&state, &headers, app, &trials).await?;
        for ((row, trial), obstacles) in rows.iter_mut().zip(trials).zip(findings.obstacles) {
            row.problems.extend(obstacles);
            if trial.is_claimed && !trial.ports.is_empty() {
                row.problems.extend_from_slice(&findings.unasked);
            }
        }
    }
    Ok(ok(&rows))
}

/// What the cluster store says about a range of ports.
fn of_range(facts: &Facts, app: &App, range: ServicePorts) -> ReachJson {
    let name = &app.name;
    let shared = range.ports().try_for_each(|port| facts.check_shared_port(app.id, port, range.chain));
    let usable = facts
        .public_addresses(app.id)
        .into_iter()
        .filter(|(_, kind)| shared.is_ok() || *kind != AddressKind::SharedV4);
    let mut row = ReachJson {
        ports: range.to_string(),
        addresses: usable.map(|(ip, _)| ip).collect(),
        host: None,
        problems: Vec::new(),
    };
    match shared {
        Ok(()) if range.is_by_name() => {
            row.host = facts.settings().map(|settings| format!("{name}.{}", settings.base_domain))
        }
        Err(closed) if !row.addresses.iter().any(IpAddr::is_ipv4) => {
            let clients = if row.addresses.is_empty() { "client" } else { "client of IPv4" };
            let next = match closed {
                ClosedPort::NotShared => {
                    format!("`skein ips allocate-v4 --shared -a {name}` makes it public")
                }
                ClosedPort::NotClaimed => format!("`skein ips allocate-v4 -a {name}` makes it public"),
                ClosedPort::Taken(port) => Refusal::PortTaken(port).to_string(),
            };
            row.problems.push(format!("no {clients} reaches the port {range} of {name}: {next}"));
        }
        Ok(()) | Err(_) => {}
    }
    if range.coverage == Coverage::OwnNames {
        row.problems.extend(names_without_own_certificate(facts, app).into_iter().map(|host| {
            let host = skein_model::id::quote_wildcard(&host);
            format!(
                "the port {range} of {name} passes HTTP/2 to the app, so it refuses clients of {host}, whose \
                 certificate also covers other apps; get one of its own with `skein certs add {host} -a {name}` or \
                 `skein certs import`, or use the handlers `tls` and `http` with `h2_backend`"
            )
        }));
    }
    row
}

/// The app's host names that have only certificates which cover other apps, and for which no other is being ordered.
fn names_without_own_certificate(facts: &Facts, app: &App) -> BTreeSet<String> {
    let now_ms = clock::unix_ms();
    let own = facts.settings().map(|settings| format!("{}.{}", app.name, settings.base_domain));
    let custom = facts.hostnames().filter(|entry| entry.app == app.id).map(|entry| entry.name.to_string());
    let lacks_own = |host: &String| {
        let is_own = |certificate: &Certificate| !covers_other_apps(facts, app.id, certificate);
        let is_ordered = facts.hostname(host).is_some_and(|entry| entry.acme)
            && facts.certificate(host, Source::Acme).is_none();
        !is_ordered
            && facts.certificate_for(app.id, host, now_ms).is_some()
            && facts.certificate_among(app.id, host, now_ms, is_own).is_none()
    };
    own.into_iter().chain(custom).filter(lacks_own).collect()
}
