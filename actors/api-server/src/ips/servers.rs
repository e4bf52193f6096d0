//! Asks the servers whether they can open ports.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skein_model::NodeName;
use skein_model::facts::App;
use skein_model::service::PublicPort;
use tokio::task::JoinSet;

use crate::auth::Caller;
use crate::body::{ok, parse};
use crate::error::ApiError;
use crate::forward::Forwarded;
use crate::{ApiState, forward};

const TIMEOUT: Duration = Duration::from_secs(8);

/// Posts a body to each other node that has addresses for clients. The answers are ordered by name.
pub(super) async fn ask_others<T: DeserializeOwned + Send + 'static>(
    state: &ApiState,
    headers: &HeaderMap,
    path: &str,
    body: &impl Serialize,
) -> Result<Vec<(NodeName, Result<T, ApiError>)>, ApiError> {
    let body = Bytes::from(serde_json::to_vec(body).map_err(|error| ApiError::internal(error.to_string()))?);
    let facts = state.facts();
    let mut calls = JoinSet::new();
    for node in facts.nodes().cloned() {
        if node.number == state.node().number || facts.addresses_of_node(node.number).is_empty() {
            continue;
        }
        let call = state.control().api_call(headers, "POST", path, body.clone());
        let state = state.clone();
        calls.spawn(async move {
            let peer = state.control().peer(node.number);
            let answer = tokio::select! {
                answer = forward::ask_for_json(&state, node.number, call, TIMEOUT) => answer,
                () = peer.until_dead() => Err(ApiError::unavailable("it is unreachable")),
            };
            (node.name.clone(), answer)
        });
    }
    let mut answers = calls.join_all().await;
    answers.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(answers)
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Trial {
    pub(super) ports: Vec<PublicPort>,
    /// Whether the app has them for itself at the shared addresses.
    pub(super) is_claimed: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Trials<T> {
    trials: T,
}

#[derive(Debug)]
pub(super) struct Findings {
    /// For each trial, a sentence for each server that can't open one of its ports.
    pub(super) obstacles: Vec<Vec<String>>,
    /// A sentence for each server that did not answer.
    pub(super) unasked: Vec<String>,
}

pub(super) async fn try_everywhere(
    state: &ApiState,
    headers: &HeaderMap,
    app: &App,
    trials: &[Trial],
) -> Result<Findings, ApiError> {
    let obstacles = try_here(state, app, trials).await.into_iter().map(Vec::from_iter).collect();
    let mut findings = Findings { obstacles, unasked: Vec::new() };
    let path = format!("/skein/v1/apps/{}/port_trial", app.name);
    for (node, answer) in ask_others::<Vec<Option<String>>>(state, headers, &path, &Trials { trials }).await?
    {
        match answer {
            Ok(answer) => {
                findings.obstacles.iter_mut().zip(answer).for_each(|(all, found)| all.extend(found))
            }
            Err(error) => {
                findings.unasked.push(format!("the ports of {node} were not checked: {}", error.message))
            }
        }
    }
    Ok(findings)
}

async fn try_here(state: &ApiState, app: &App, trials: &[Trial]) -> Vec<Option<String>> {
    let node = state.node();
    let is_tenant = state.facts().is_tenant(app.org);
    let mut obstacles = Vec::new();
    for Trial { ports, is_claimed } in trials {
        let found = node.first_obstacle(ports, *is_claimed, is_tenant).await;
        obstacles.push(found.map(|(port, why)| format!("{} can't open the port {port}: {why}", node.name)));
    }
    obstacles
}

/// Only nodes may call this, so that tenants can't scan the ports of a server.
pub(super) async fn try_ports(
    State(state): State<ApiState>,
    caller: Caller,
    Forwarded(is_forwarded): Forwarded,
    Path(app): Path<String>,
    body: Bytes,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?;
    if !is_forwarded {
        return Err(ApiError::forbidden("only nodes make this call"));
    }
    let Trials::<Vec<Trial>> { trials } = parse(&body)?;
    Ok(ok(&try_here(&state, app, &trials).await))
}
