//! The routes for the operation of servers: checks of their network, their shared settings, and new keys.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::request::Parts;
use axum::response::Response;
use skein_api_types::backups::BACKUP_TIMEOUT;
use skein_api_types::servers::{HandOver, ProbeJson, ProbePort, RotatedJson, ServerSettingsJson};
use skein_cluster::echo;
use skein_cluster::identity::certificate_pem;
use skein_model::facts::{Command, Facts, OPERATIONS_LEVEL, Scope, Source};
use skein_node::{OPERATOR_TOKEN_NAME, keys, link_check};

use super::nodes::number_of;
use crate::ApiState;
use crate::auth::Caller;
use crate::body::complete::ok;
use crate::body::{JsonBody, ok_true};
use crate::error::ApiError;
use crate::forward::unless_here;

const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

fn require_level(state: &ApiState, what: &str) -> Result<(), ApiError> {
    match state.facts().level() < OPERATIONS_LEVEL {
        true => Err(ApiError::not_supported(&format!("until every node is upgraded, {what}"))),
        false => Ok(()),
    }
}

/// Tests the ways from a node to all others.
pub(super) async fn check(
    State(state): State<ApiState>,
    Path(name): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    require_level(&state, "a check of the network")?;
    match unless_here(&state, Some(number_of(&state, &name)?), &parts, (&(), CHECK_TIMEOUT)).await? {
        Some(response) => Ok(response),
        None => Ok(ok(&link_check::check_all(state.node()).await)),
    }
}

pub(super) async fn ignored_settings(
    State(state): State<ApiState>,
    Path(name): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    let node = state.node();
    let forwarded =
        unless_here(&state, Some(number_of(&state, &name)?), &parts, (&(), CHECK_TIMEOUT)).await?;
    Ok(forwarded.unwrap_or_else(|| ok(&node.config.ignored_keys(&state.facts(), node.number))))
}

/// A dead node is described by what the others know of it.
pub(super) async fn holdings(
    State(state): State<ApiState>,
    caller: Caller,
    Path(name): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    let number = number_of(&state, &name)?;
    let is_alive = state.node().reader.load().nodes.get(&number).is_some_and(|node| node.alive);
    match unless_here(&state, is_alive.then_some(number), &parts, (&(), CHECK_TIMEOUT)).await? {
        Some(response) => Ok(response),
        None => Ok(ok(&state.control().holdings(caller, number).await?)),
    }
}

pub(super) async fn hand_over(
    State(state): State<ApiState>,
    caller: Caller,
    Path(name): Path<String>,
    parts: Parts,
    JsonBody(body): JsonBody<HandOver>,
) -> Result<Response, ApiError> {
    if let Some(response) =
        unless_here(&state, Some(number_of(&state, &name)?), &parts, (&body, BACKUP_TIMEOUT)).await?
    {
        return Ok(response);
    }
    state.control().hand_over(caller, body.kind).await?;
    Ok(ok_true())
}

pub(super) async fn probe(
    State(state): State<ApiState>,
    Path(name): Path<String>,
    parts: Parts,
    JsonBody(port): JsonBody<ProbePort>,
) -> Result<Response, ApiError> {
    if let Some(response) =
        unless_here(&state, Some(number_of(&state, &name)?), &parts, (&port, CHECK_TIMEOUT)).await?
    {
        return Ok(response);
    }
    let unsent = |error| ApiError::unprocessable(format!("{name} can't send to {}: {error}", port.address));
    Ok(ok(&ProbeJson { mtu: echo::path_mtu(port.address).await.map_err(unsent)? }))
}

/// The method is POST so that read-only tokens do not get the key of the ACME account.
pub(super) async fn settings(State(state): State<ApiState>) -> Result<Response, ApiError> {
    let node = state.node();
    let unreadable =
        |error: std::io::Error| ApiError::internal(format!("{} can't read `acme.root`: {error}", node.name));
    let cluster_view = node.reader.load();
    let live = cluster_view.nodes.values().filter(|view| view.alive).map(|view| &view.record);
    Ok(ok(&ServerSettingsJson {
        settings: node.config.shared_settings().map_err(|error| ApiError::internal(error.to_string()))?,
        acme_root: node
            .config
            .acme
            .root
            .as_ref()
            .map(std::fs::read_to_string)
            .transpose()
            .map_err(unreadable)?,
        authority: certificate_pem(&node.identity.authority_certificate()),
        nodes: state.facts().nodes().map(|node| (node.name.clone(), node.backhaul)).collect(),
        wireguard: live.filter_map(|record| Some((record.name.clone(), record.wireguard?.at))).collect(),
    }))
}

pub(super) async fn rotate_keys(State(state): State<ApiState>, caller: Caller) -> Result<Response, ApiError> {
    require_level(&state, "a replacement of the keys")?;
    // The client may lose its connection, which must not leave the work half done.
    state
        .clone()
        .control()
        .run_to_completion(async move {
            let node = state.node();
            let authority = keys::replace(&node.key_keeper())
                .await
                .map_err(|error| ApiError::conflict(format!("{error:#}")))?;
            let mut rotated =
                RotatedJson { authority: certificate_pem(&authority), ..exposed(&state.facts(), caller) };
            // From here on the answer has to reach the client, which needs the new CA.
            let facts = state.facts();
            let on_disks = facts
                .tokens()
                .filter(|token| token.scope == Scope::Cluster && token.name == OPERATOR_TOKEN_NAME);
            for id in on_disks.map(|token| token.id).filter(|id| *id != caller.token) {
                match state.propose(Command::RevokeToken { id }).await {
                    Ok(_) => rotated.revoked_tokens.push(id.to_string()),
                    Err(error) => {
                        rotated.notes.push(format!("run `skein tokens revoke {id}`: {}", error.message))
                    }
                }
            }
            if let Err(error) = keys::complete(&node.key_keeper(), &authority).await {
                rotated.notes.push(format!(
                    "secrets get the new key within a minute after all nodes answer: {error:#}"
                ));
            }
            Ok(ok(&rotated))
        })
        .await?
}

/// What every server could read.
fn exposed(facts: &Facts, caller: Caller) -> RotatedJson {
    let mut rotated = RotatedJson::default();
    for app in facts.apps() {
        let secrets = facts.secrets_of(app.id).chain(facts.secret_keys_of(app.id));
        rotated.secrets.extend(secrets.map(|secret| (app.name.clone(), secret.name.clone())));
    }
    for certificate in facts.certificates() {
        let app = facts.hostname(certificate.host.as_str()).and_then(|hostname| facts.app(hostname.app));
        rotated
            .certificates
            .extend(app.map(|app| (app.name.clone(), certificate.host.clone(), certificate.source)));
    }
    for wildcard in facts.wildcard_certificates() {
        let host = &wildcard.host;
        rotated.notes.push(match wildcard.source {
            Source::Custom => format!("revoke the certificate of {host}, and import a new one"),
            Source::Acme => format!("`skein certs remove '{host}' --acme` has the wildcard ordered again"),
        });
    }
    if let Some(plan) = facts.backup_plan().filter(|plan| plan.node.is_none()) {
        let store = &plan.location;
        rotated.notes.push(format!(
            "give the store new credentials, and run `skein backup setup --to {store}` with them"
        ));
    }
    if facts.collector().is_some_and(|collector| collector.app.is_none()) {
        rotated
            .notes
            .push("if the collector has a key, replace it, and run `skein telemetry set` with it".to_owned());
    }
    if facts.token(caller.token).is_some_and(|token| token.name == OPERATOR_TOKEN_NAME) {
        rotated.notes.push(format!(
            "your token is also in operator.token on a server: make another with `skein tokens create --operator`, then \
             run `skein tokens revoke {}`",
            caller.token
        ));
    }
    rotated
}
