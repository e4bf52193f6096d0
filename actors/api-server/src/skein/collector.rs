//! The routes for the collectors of telemetry.

use axum::extract::{Path, State};
use axum::http::Uri;
use axum::http::request::Parts;
use axum::response::Response;
use skein_api_types::collector::{CollectorJson, DEFAULT_SERVICE_NAME, SetCollector};
use skein_cluster::sealed::COLLECTOR_CONTEXT;
use skein_model::collector::app_label;
use skein_model::facts::{ClusterCollector, Command, Facts};
use skein_model::{AppId, AppName};
use skein_node::collector::header_map;
use skein_telemetry::{Collectors, collector_url};

use super::nodes::number_of;
use crate::ApiState;
use crate::body::complete::ok;
use crate::body::{JsonBody, ok_true};
use crate::error::ApiError;
use crate::forward::{READ_TIMEOUT, unless_here};

/// In bytes: the URL and the headers together, and the service name.
const MAX_ADDRESS: usize = 8 << 10;
const MAX_SERVICE_NAME: usize = 128;

fn json(collector: &ClusterCollector) -> CollectorJson {
    let ClusterCollector { url, app, service_name, .. } = collector.clone();
    CollectorJson { url, app: app.map(|(_, name)| name), service_name }
}

pub(super) async fn get(State(state): State<ApiState>) -> Result<Response, ApiError> {
    Ok(ok(&json(state.facts().collector().ok_or_else(|| ApiError::not_found("collector"))?)))
}

pub(super) async fn set(
    State(state): State<ApiState>,
    JsonBody(change): JsonBody<SetCollector>,
) -> Result<Response, ApiError> {
    let headers =
        serde_json::to_vec(&change.headers).map_err(|error| ApiError::internal(error.to_string()))?;
    if change.url.len() + headers.len() > MAX_ADDRESS {
        return Err(ApiError::bad_request(format!(
            "the URL and the headers have at most {MAX_ADDRESS} bytes"
        )));
    }
    header_map(&change.headers)
        .map_err(|error| ApiError::bad_request(format!("a header can't be sent: {error}")))?;
    let collector = ClusterCollector {
        url: collector_url(change.url.trim()).map_err(ApiError::bad_request)?,
        service_name: service_name(change.service_name.as_deref().unwrap_or(DEFAULT_SERVICE_NAME).trim())?,
        app: named_app(&state.facts(), &change)?,
        sealed_headers: state.node().identity.data_key().seal(COLLECTOR_CONTEXT, &headers),
    };
    let response = ok(&json(&collector));
    state.propose(Command::SetCollector { collector: Some(collector) }).await?;
    Ok(response)
}

fn service_name(name: &str) -> Result<String, ApiError> {
    let fixed = name.replace("{node}", "").replace("{region}", "");
    if !(1..=MAX_SERVICE_NAME).contains(&name.len())
        || fixed.contains(['{', '}'])
        || name.contains(char::is_control)
    {
        return Err(ApiError::bad_request(format!(
            "a service name has 1 to {MAX_SERVICE_NAME} bytes, and no other placeholders than {{node}} and {{region}}"
        )));
    }
    Ok(name.to_owned())
}

/// The app that the URL names; `None` for a host outside the cluster.
fn named_app(facts: &Facts, change: &SetCollector) -> Result<Option<(AppId, AppName)>, ApiError> {
    let url = change.url.trim().parse::<Uri>().map_err(|error| ApiError::bad_request(error.to_string()))?;
    let host = url.host().unwrap_or_default();
    let name = match app_label(host) {
        Some(name) if !change.is_outside => name,
        _ if change.org.is_some() => {
            return Err(ApiError::bad_request(format!("--org is for an app, and {host} names none")));
        }
        _ => return Ok(None),
    };
    let app = facts.app_by_name(&name).ok_or_else(|| {
        ApiError::unprocessable(format!(
            "there is no app {name}; deploy it first, or add --outside if {host} is a host in the servers' own network"
        ))
    })?;
    if url.scheme_str() != Some("http") {
        return Err(ApiError::unprocessable(
            "write http:// for an app; the private network is encrypted already",
        ));
    }
    // Any organization can take a free name.
    let org = &facts.org(app.org).ok_or_else(|| ApiError::not_found("organization"))?.slug;
    if change.org.as_ref().map_or(facts.is_tenant(app.org), |named| named != org) {
        return Err(ApiError::conflict(format!(
            "{name} belongs to the organization {org}, whose members could read the logs of all others; to allow that, \
             add --org {org}"
        )));
    }
    Ok(Some((app.id, app.name.clone())))
}

pub(super) async fn unset(State(state): State<ApiState>) -> Result<Response, ApiError> {
    state.propose(Command::SetCollector { collector: None }).await?;
    Ok(ok_true())
}

pub(super) async fn of_node(
    State(state): State<ApiState>,
    Path(name): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    if let Some(response) =
        unless_here(&state, Some(number_of(&state, &name)?), &parts, (&(), READ_TIMEOUT)).await?
    {
        return Ok(response);
    }
    // Just after a change, the answer must not be about the former collector.
    state.node().collector.update().map_err(|error| ApiError::unavailable(format!("{error:#}")))?;
    Ok(ok(&state.node().events.exporter().status()))
}

pub(super) async fn flush_spans(State(state): State<ApiState>) -> Response {
    state.node().events.flush(Collectors::First).await;
    ok_true()
}
