//! `/v1/apps/{app}/certificates`: an app's host names and their certificates.

mod claim;
mod response;
mod wildcard;

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use response::{detail, dns_records, summary, warning};
use skein_api_types::certificates::{
    AcmeCertificate, CertificateCheck, CertificateDetail, CertificateList, CustomCertificate,
};
use skein_clock as clock;
use skein_cluster::certificates::import;
use skein_model::HostName;
use skein_model::facts::{App, Command, Facts, HostnameEntry, Source};
use skein_model::service::ServicePorts;
use skein_model::tls::Coverage;

use super::ApiState;
use super::auth::Caller;
use super::body::{JsonBody, Params, json, no_content, ok};
use super::error::ApiError;
use super::route::{Access, Route, delete, get, post};

/// The default number of host names per page.
const DEFAULT_PAGE_SIZE: usize = 25;
/// The maximum number of host names per page.
const MAX_PAGE_SIZE: usize = 500;

pub(super) fn routes() -> Vec<Route> {
    use Access::{Machine, Operator, Token};
    vec![
        get("/v1/apps/{app}/certificates", Machine, list),
        post("/v1/apps/{app}/certificates/custom", Token, add_custom),
        post("/v1/apps/{app}/certificates/acme", Token, add_acme),
        get("/v1/apps/{app}/certificates/{hostname}", Machine, show),
        delete("/v1/apps/{app}/certificates/{hostname}", Token, remove),
        delete("/v1/apps/{app}/certificates/{hostname}/custom", Token, remove_custom),
        delete("/v1/apps/{app}/certificates/{hostname}/acme", Token, remove_acme),
        post("/v1/apps/{app}/certificates/{hostname}/check", Token, check),
        get("/skein/v1/wildcard", Operator, wildcard::show),
        delete("/skein/v1/wildcard", Operator, wildcard::remove),
        post("/skein/v1/wildcard/acme", Operator, wildcard::order),
        post("/skein/v1/wildcard/custom", Operator, wildcard::add_custom),
    ]
}

/// Adds `<app>.<base domain>` if one of these ports needs a certificate, so that the caller can wait for it. The
/// cluster store's leader does the same for all apps, a moment later.
pub(crate) async fn add_own_name(state: &ApiState, app: &App, ports: &BTreeSet<ServicePorts>) {
    if !state.node().config.acme.app_certificates || !ports.iter().any(|range| range.has_tls()) {
        return;
    }
    let facts = state.facts();
    let Some(claim) = facts.own_name_claim(app.id) else { return };
    for command in skein_node::missing_wildcard(&facts).into_iter().chain([claim]) {
        if let Err(error) = state.propose(command).await {
            tracing::warn!(app = %app.name, error = error.message, "the app's certificate is not ordered yet");
        }
    }
}

/// What the certificate for the app's own name may cover, so that it serves all ports.
fn coverage(state: &ApiState, app: &App) -> Result<Coverage, ApiError> {
    let ports = crate::ips::ports_of(state, app.id)?;
    Ok(ports.iter().map(|range| range.coverage).max().unwrap_or(Coverage::Any))
}

async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?;
    let limit = params.get("limit").map(str::parse::<usize>).transpose();
    let limit = limit.map_err(|_| ApiError::bad_request("limit must be a number"))?;
    let limit = limit.unwrap_or(DEFAULT_PAGE_SIZE).clamp(1, MAX_PAGE_SIZE);
    let filter = params.get("filter").unwrap_or("");
    let cursor = params.get("cursor").unwrap_or("");
    Ok(ok(&page(&facts, (app, coverage(&state, app)?), filter, cursor, limit, clock::unix_ms())))
}

fn page(
    facts: &Facts,
    (app, coverage): (&App, Coverage),
    filter: &str,
    cursor: &str,
    limit: usize,
    now_ms: u64,
) -> CertificateList {
    let matching = || {
        facts
            .hostnames()
            .filter(|hostname| hostname.app == app.id)
            .filter(|hostname| hostname.name.as_str().contains(filter))
    };
    // A cursor is the last name of the previous page.
    let mut remaining = matching().filter(|hostname| hostname.name.as_str() > cursor).peekable();
    let of_page: Vec<_> = remaining.by_ref().take(limit).collect();
    let last = of_page.last().map(|hostname| hostname.name.to_string());
    CertificateList {
        certificates: of_page
            .into_iter()
            .map(|hostname| summary(facts, hostname, coverage, now_ms))
            .collect(),
        next_cursor: remaining.peek().and(last).unwrap_or_default(),
        total_count: matching().count(),
    }
}

async fn show(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, hostname)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?;
    Ok(ok(&detail(&facts, find_hostname(&facts, app, &hostname)?, coverage(&state, app)?, clock::unix_ms())))
}

async fn add_acme(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    JsonBody(body): JsonBody<AcmeCertificate>,
) -> Result<Response, ApiError> {
    let id = caller.accessible_app(&state.facts(), &app)?.id;
    let host = parse_host(&body.hostname)?;
    if host.as_str().starts_with("*.") {
        wildcard::check_name_server(&state.facts())?;
    }
    claim::claim(&state, &caller, (id, &host), true, body.vouch).await?;
    let facts = state.facts();
    let app = facts.app(id).ok_or_else(|| ApiError::not_found("app"))?;
    let detail =
        detail(&facts, find_hostname(&facts, app, host.as_str())?, coverage(&state, app)?, clock::unix_ms());
    Ok(json(StatusCode::CREATED, &detail))
}

async fn add_custom(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    JsonBody(body): JsonBody<CustomCertificate>,
) -> Result<Response, ApiError> {
    let id = caller.accessible_app(&state.facts(), &app)?.id;
    let host = parse_host(&body.hostname)?;
    let data_key = state.node().identity.data_key();
    let certificate = import(&host, &body.fullchain, &body.private_key, data_key, clock::unix_ms())
        .map_err(|error| ApiError::unprocessable(error.to_string()))?;
    let warning = warning(&certificate, clock::unix_ms());
    claim::claim(&state, &caller, (id, &host), false, body.vouch).await?;
    state.propose(Command::PutCertificate { app: id, certificate }).await?;
    let facts = state.facts();
    let app = facts.app(id).ok_or_else(|| ApiError::not_found("app"))?;
    let detail =
        detail(&facts, find_hostname(&facts, app, host.as_str())?, coverage(&state, app)?, clock::unix_ms());
    Ok(json(StatusCode::CREATED, &CertificateDetail { warning, ..detail }))
}

async fn check(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, hostname)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?;
    let name = find_hostname(&facts, app, &hostname)?.name.clone();
    let records = claim::look_up_records(&state, app.id, &name).await?;
    let facts = state.facts();
    let detail =
        detail(&facts, find_hostname(&facts, app, name.as_str())?, coverage(&state, app)?, clock::unix_ms());
    Ok(ok(&CertificateCheck { detail, dns_records: dns_records(records) }))
}

async fn remove(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, hostname)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?;
    let name = find_hostname(&facts, app, &hostname)?.name.clone();
    state.propose(Command::RemoveHostname { app: app.id, name }).await?;
    Ok(no_content())
}

async fn remove_acme(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, hostname)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?;
    let name = find_hostname(&facts, app, &hostname)?.name.clone();
    state.propose(Command::StopAcme { app: app.id, name: name.clone() }).await?;
    let facts = state.facts();
    Ok(ok(&detail(
        &facts,
        find_hostname(&facts, app, name.as_str())?,
        coverage(&state, app)?,
        clock::unix_ms(),
    )))
}

async fn remove_custom(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, hostname)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?;
    let name = find_hostname(&facts, app, &hostname)?.name.clone();
    let command = Command::RemoveCertificate { app: app.id, name: name.clone(), source: Source::Custom };
    state.propose(command).await?;
    let facts = state.facts();
    let detail =
        detail(&facts, find_hostname(&facts, app, name.as_str())?, coverage(&state, app)?, clock::unix_ms());
    let has_no_certificate = !detail.configured;
    let warning =
        has_no_certificate.then(|| format!("{name} has no certificate now: TLS clients are refused"));
    Ok(ok(&CertificateDetail { warning, ..detail }))
}

/// Parses a host name. Case and a trailing dot do not matter. An international name gets the form that browsers
/// send, such as `xn--bcher-kva.example` for `bücher.example`.
fn parse_host(text: &str) -> Result<HostName, ApiError> {
    /// A host name has at most 253 characters, each of at most 4 bytes.
    const MAX_BYTES: usize = 1_024;
    let is_international = !text.is_ascii() && text.len() <= MAX_BYTES;
    // A name that can't be converted is refused below, with the rules for host names.
    let converted = is_international.then(|| idna::domain_to_ascii(text).ok()).flatten();
    let text = converted.as_deref().unwrap_or(text).trim_end_matches('.').to_ascii_lowercase();
    text.parse().map_err(|error: skein_model::id::InvalidId| ApiError::unprocessable(error.to_string()))
}

/// Finds a host name of the app.
fn find_hostname<'f>(facts: &'f Facts, app: &App, hostname: &str) -> Result<&'f HostnameEntry, ApiError> {
    let found = parse_host(hostname).ok().and_then(|name| facts.hostname(name.as_str()));
    let found = found.filter(|hostname| hostname.app == app.id);
    found.map(|hostname| &**hostname).ok_or_else(|| ApiError::not_found("certificate"))
}

#[cfg(test)]
mod tests;
