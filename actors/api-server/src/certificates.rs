//! `/v1/apps/{app}/certificates`: an app's host names and their certificates.

mod claim;
mod response;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use response::{detail, dns_records, summary};
use skein_api_types::certificates::{
    AcmeCertificate, CertificateCheck, CertificateDetail, CertificateList, CustomCertificate,
};
use skein_cluster::certificates::{KeyKind, describe, import, missing_issuer};
use skein_cluster::clock;
use skein_model::HostName;
use skein_model::facts::{App, Certificate, Command, Facts, HostnameEntry, Source};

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
    use Access::{Machine, Token};
    vec![
        get("/v1/apps/{app}/certificates", Machine, list),
        post("/v1/apps/{app}/certificates/custom", Token, add_custom),
        post("/v1/apps/{app}/certificates/acme", Token, add_acme),
        get("/v1/apps/{app}/certificates/{hostname}", Machine, show),
        delete("/v1/apps/{app}/certificates/{hostname}", Token, remove),
        delete("/v1/apps/{app}/certificates/{hostname}/custom", Token, remove_custom),
        delete("/v1/apps/{app}/certificates/{hostname}/acme", Token, remove_acme),
        post("/v1/apps/{app}/certificates/{hostname}/check", Token, check),
    ]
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
    let (filter, cursor) = (params.get("filter").unwrap_or(""), params.get("cursor").unwrap_or(""));
    Ok(ok(&page(&facts, app, filter, cursor, limit, clock::unix_ms())))
}

fn page(facts: &Facts, app: &App, filter: &str, cursor: &str, limit: usize, now_ms: u64) -> CertificateList {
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
        certificates: of_page.into_iter().map(|hostname| summary(facts, hostname, now_ms)).collect(),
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
    Ok(ok(&detail(&facts, app, find_hostname(&facts, app, &hostname)?, clock::unix_ms())))
}

async fn add_acme(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    JsonBody(body): JsonBody<AcmeCertificate>,
) -> Result<Response, ApiError> {
    let id = caller.accessible_app(&state.facts(), &app)?.id;
    let host = parse_host(&body.hostname)?;
    claim::claim(&state, &caller, (id, &host), true, body.vouch).await?;
    let facts = state.facts();
    let app = facts.app(id).ok_or_else(|| ApiError::not_found("app"))?;
    let detail = detail(&facts, app, find_hostname(&facts, app, host.as_str())?, clock::unix_ms());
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
    let detail = detail(&facts, app, find_hostname(&facts, app, host.as_str())?, clock::unix_ms());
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
    let detail = detail(&facts, app, find_hostname(&facts, app, name.as_str())?, clock::unix_ms());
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
    Ok(ok(&detail(&facts, app, find_hostname(&facts, app, name.as_str())?, clock::unix_ms())))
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
    let detail = detail(&facts, app, find_hostname(&facts, app, name.as_str())?, clock::unix_ms());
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

/// Describes the problems that a custom certificate has although it is accepted.
fn warning(certificate: &Certificate, now_ms: u64) -> Option<String> {
    let kind = certificate.chain.first().and_then(|leaf| describe(leaf)).map(|described| described.kind);
    let rsa = (kind == Some(KeyKind::Rsa)).then_some(
        "its key is RSA, which is served over TLS 1.3 only: clients of TLS 1.2 are refused; ECDSA serves both",
    );
    let missing = missing_issuer(&certificate.chain).map(|issuer| {
        format!("the certificate of its issuer ({issuer}) is missing from fullchain: clients that do not know it refuse the chain")
    });
    let expiry = certificate
        .expires_soon(now_ms)
        .then(|| format!("it ends on {}", clock::rfc3339(certificate.not_after_ms)));
    let warnings: Vec<String> = rsa.map(str::to_owned).into_iter().chain(missing).chain(expiry).collect();
    (!warnings.is_empty()).then(|| warnings.join("; "))
}

#[cfg(test)]
mod tests;
