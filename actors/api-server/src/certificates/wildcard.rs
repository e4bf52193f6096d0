//! `/skein/v1/wildcard`: the certificate for `*.<base domain>`, which serves all apps.

use axum::extract::State;
use axum::response::Response;
use skein_api_types::certificates::{CertificateDetail, CustomCertificate};
use skein_clock as clock;
use skein_cluster::certificates::import;
use skein_model::HostName;
use skein_model::facts::{Command, Facts, Source, WILDCARD_OWNER};
use skein_model::tls::Coverage;

use super::claim::look_up_records;
use super::response::{detail, warning};
use crate::ApiState;
use crate::body::{JsonBody, Params, no_content, ok};
use crate::error::ApiError;

/// CAs validate a wildcard only by DNS (RFC 8555 section 8.4).
pub(super) fn check_name_server(facts: &Facts) -> Result<(), ApiError> {
    if facts.has_name_server() {
        return Ok(());
    }
    Err(ApiError::unprocessable(
        "only a cluster with a name server can order a wildcard; import one with `skein certs import`, or add each name",
    ))
}

fn name(state: &ApiState) -> Result<HostName, ApiError> {
    state
        .facts()
        .wildcard_name()
        .ok_or_else(|| ApiError::unprocessable("a wildcard needs a base domain of two or more labels"))
}

fn current(state: &ApiState) -> Result<CertificateDetail, ApiError> {
    let facts = state.facts();
    let wildcard = facts.wildcard().ok_or_else(|| ApiError::not_found("certificate"))?;
    Ok(detail(&facts, wildcard, Coverage::Any, clock::unix_ms()))
}

pub(super) async fn show(State(state): State<ApiState>) -> Result<Response, ApiError> {
    Ok(ok(&current(&state)?))
}

pub(super) async fn order(State(state): State<ApiState>) -> Result<Response, ApiError> {
    if !state.facts().is_on_servers() {
        return Err(ApiError::unprocessable("a testbed issues the certificates of its base domain itself"));
    }
    check_name_server(&state.facts())?;
    state.propose(Command::AddWildcard { acme: true }).await?;
    look_up_records(&state, WILDCARD_OWNER, &name(&state)?).await?;
    Ok(ok(&current(&state)?))
}

pub(super) async fn add_custom(
    State(state): State<ApiState>,
    JsonBody(body): JsonBody<CustomCertificate>,
) -> Result<Response, ApiError> {
    let now_ms = clock::unix_ms();
    let certificate =
        import(&name(&state)?, &body.fullchain, &body.private_key, state.node().identity.data_key(), now_ms)
            .map_err(|error| ApiError::unprocessable(error.to_string()))?;
    let warning = warning(&certificate, now_ms);
    state.propose(Command::AddWildcard { acme: false }).await?;
    state.propose(Command::PutCertificate { app: WILDCARD_OWNER, certificate }).await?;
    Ok(ok(&CertificateDetail { warning, ..current(&state)? }))
}

pub(super) async fn remove(State(state): State<ApiState>, params: Params) -> Result<Response, ApiError> {
    let app = WILDCARD_OWNER;
    let name = name(&state)?;
    let command = match params.get("source").unwrap_or("") {
        "" => Command::RemoveHostname { app, name },
        "custom" => Command::RemoveCertificate { app, name, source: Source::Custom },
        "acme" => Command::RemoveCertificate { app, name, source: Source::Acme },
        _ => return Err(ApiError::bad_request("source is custom or acme")),
    };
    state.propose(command).await?;
    Ok(no_content())
}
