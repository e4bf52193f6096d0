//! Draining and removing nodes, the limits of their proxies, and their actors.

use std::pin::pin;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::request::Parts;
use axum::response::Response;
use bytes::Bytes;
use serde::de::IgnoredAny;
use skein_api_types::actors::ActorTreeJson;
use skein_clock as clock;
use skein_control::ControlError;
use skein_control::forward::Location;
use skein_events::EventKind;
use skein_model::NodeNumber;
use skein_model::facts::{Command, PLACEMENT_LEVEL};
use skein_model::wire::ApiAnswer;
use skein_node::config::EdgeLimits;

use crate::auth::Caller;
use crate::body::complete::ok;
use crate::body::ok_true;
use crate::error::ApiError;
use crate::forward::Forwarded;
use crate::{ApiState, forward};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for the other nodes to learn that a node drains or is removed.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node whose own removal seems to have failed waits for the news that it has succeeded.
const REMOVAL_NEWS_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn number_of(state: &ApiState, name: &str) -> Result<NodeNumber, ApiError> {
    let facts = state.facts();
    let found = facts.nodes().find(|node| node.name.as_str() == name).map(|node| node.number);
    found.ok_or_else(|| ControlError::unknown_node(name, facts.nodes().map(|node| &node.name)).into())
}

/// Forwards the call to the node `name`, with the caller's credentials. Returns `None` if `name` is this
/// node.
async fn forward_to_node(state: &ApiState, name: &str, parts: &Parts) -> Result<Option<Response>, ApiError> {
    Ok(ask_node(state, name, parts).await?.map(forward::response))
}

/// As [`forward_to_node`], but returns the other node's answer as it was received.
async fn ask_node(state: &ApiState, name: &str, parts: &Parts) -> Result<Option<ApiAnswer>, ApiError> {
    let Location::Remote(peer) = state.control().locate(number_of(state, name)?) else { return Ok(None) };
    let timeout = if parts.method.is_safe() { forward::READ_TIMEOUT } else { forward::WRITE_TIMEOUT };
    let call =
        state.control().api_call(&parts.headers, parts.method.as_str(), parts.uri.path(), Bytes::new());
    Ok(Some(peer.ask(call, timeout).await?))
}

/// Drains the node. Responds once the other nodes send no more requests to it and it has no requests in flight. The
/// process keeps running. An unreachable node delays the drain by at most [`BARRIER_TIMEOUT`].
pub(super) async fn drain(
    State(state): State<ApiState>,
    Path(name): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    if let Some(answer) = forward_to_node(&state, &name, &parts).await? {
        return Ok(answer);
    }
    let node = state.node();
    let deadline = clock::now() + DRAIN_TIMEOUT;
    if let Err(error) = node.announce_drain(BARRIER_TIMEOUT).await {
        tracing::warn!(
            error = format!("{error:#}"),
            "the drain begins although some nodes do not know of it yet"
        );
    }
    if !node.is_draining() {
        return Err(ApiError::conflict(format!("the drain of {name} was ended in the meantime")));
    }
    let remaining = deadline.saturating_duration_since(clock::now());
    node.drain(remaining).await.map_err(|error| ApiError::too_late(format!("{name}: {error:#}")))?;
    Ok(ok_true())
}

pub(super) async fn undrain(
    State(state): State<ApiState>,
    Path(name): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    if let Some(answer) = forward_to_node(&state, &name, &parts).await? {
        return Ok(answer);
    }
    state.node().undrain();
    Ok(ok_true())
}

/// Responds once the node has made a change of the cluster store and applied it, which shows that its vote counts.
pub(super) async fn catch_up(
    State(state): State<ApiState>,
    Path(name): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    if let Some(answer) = forward_to_node(&state, &name, &parts).await? {
        return Ok(answer);
    }
    state.node().cluster_store.catch_up().await?;
    Ok(ok_true())
}

/// Gives the node's deployed Machines without volumes successors on other nodes, and responds when these serve.
pub(super) async fn evacuate(
    State(state): State<ApiState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Response, ApiError> {
    state.control().evacuate(caller, number_of(&state, &name)?).await?;
    Ok(ok_true())
}

/// Removes a node from the cluster for good, and refuses its identity from then on.
///
/// A dead node is removed at once. A live node must be drained first, and is then evacuated.
///
/// If the node leads the cluster store, it must
/// give up the leadership before it is removed. For this, the call is forwarded to the leader. A node that
/// receives a forwarded call to remove itself only gives up the leadership; the node that forwarded the call
/// then removes it.
pub(super) async fn remove(
    State(state): State<ApiState>,
    caller: Caller,
    Forwarded(forwarded): Forwarded,
    Path(name): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let this_node = state.node();
    let number = number_of(&state, &name)?;
    if forwarded && number == this_node.number {
        this_node.cluster_store.hand_over().await?;
        return Ok(ok_true());
    }
    if facts.nodes().count() == 1 {
        return Err(ApiError::conflict(format!("{name} is the cluster's only node and can't be removed")));
    }
    let cluster_view = this_node.reader.load();
    let alive = cluster_view.nodes.get(&number).filter(|node| node.alive);
    if alive.is_some_and(|node| !node.record.draining) {
        return Err(ApiError::conflict(format!(
            "{name} is alive: drain it first with `skein node drain {name}`; if its server was just lost, try again in \
             a few seconds"
        )));
    }
    if alive.is_none() && number != this_node.number && state.control().peer(number).answers().await {
        return Err(ApiError::conflict(format!(
            "{name} is alive, although gossip has not brought news of it to this node; try again in a few seconds, or \
             stop {name} first"
        )));
    }
    check_quorum_without(&state, number)?;
    if alive.is_some() {
        state.control().evacuate(caller, number).await?;
    }
    let cluster_store = this_node.cluster_store.status();
    if alive.is_some()
        && cluster_store.leader == Some(number)
        && let Err(error) = hand_over_leadership(&state, &name, &parts).await
    {
        if cluster_store.voters.len() == 1 {
            // Without its only voter, the cluster store could not elect another leader.
            return Err(error);
        }
        tracing::warn!(
            name,
            error = error.message,
            "the cluster store's leader is removed without handing over the leadership"
        );
    }
    let proposal = state.propose(Command::RemoveNode { number });
    if number != this_node.number {
        proposal.await?;
    } else if own_removal(proposal, this_node.until_removed()).await?.is_none() {
        return Ok(ok_true());
    }
    skein_events::emit(skein_events::event(
        EventKind::NodeChange,
        format!("{name} was removed from the cluster"),
    ));
    if let Err(error) = this_node.convergence().barrier(BARRIER_TIMEOUT).await {
        tracing::warn!(
            name,
            error = format!("{error:#}"),
            "some nodes do not know yet that the node was removed"
        );
    }
    Ok(ok_true())
}

/// Waits for the outcome of this node's own removal. Returns `None` if the node has only learned that it is `removed`.
///
/// The other nodes may close their connections to a removed node before the outcome arrives. And the node stops its cluster
/// store as soon as it learns of its removal, which fails the `proposal`.
async fn own_removal<T>(
    proposal: impl Future<Output = Result<T, ApiError>>,
    removed: impl Future<Output = ()>,
) -> Result<Option<T>, ApiError> {
    let mut removed = pin!(removed);
    let error = tokio::select! {
        outcome = proposal => match outcome {
            Ok(outcome) => return Ok(Some(outcome)),
            Err(error) => error,
        },
        () = &mut removed => return Ok(None),
    };
    tokio::time::timeout(REMOVAL_NEWS_TIMEOUT, removed).await.map(|()| None).map_err(|_| error)
}

/// A leader of an earlier version changes the voters after a removal, for which the others must be a quorum.
fn check_quorum_without(state: &ApiState, leaving: NodeNumber) -> Result<(), ApiError> {
    let facts = state.facts();
    let voters = state.node().cluster_store.status().voters;
    let cluster_view = state.node().reader.load();
    let is_alive = |number| cluster_view.nodes.get(number).is_some_and(|node| node.alive);
    let others = voters.iter().filter(|voter| **voter != leaving && is_alive(*voter)).count();
    if facts.level() >= PLACEMENT_LEVEL
        || voters.len() == 1
        || others * 2 > voters.len()
        || !is_alive(&leaving)
    {
        return Ok(());
    }
    Err(ApiError::conflict(format!(
        "without {} the cluster store would have no quorum; first start or remove the dead voters of `skein node list`",
        facts.node_label(leaving)
    )))
}

/// Moves the leadership of the cluster store from the node `name` to another node.
async fn hand_over_leadership(state: &ApiState, name: &str, parts: &Parts) -> Result<(), ApiError> {
    let Some(answer) = ask_node(state, name, parts).await? else {
        return Ok(state.node().cluster_store.hand_over().await?);
    };
    match forward::parse_json::<IgnoredAny>(&answer) {
        Ok(_) => Ok(()),
        Err(error) => Err(ApiError::unavailable(format!(
            "{name} did not hand over the leadership of the cluster store: {}",
            error.message
        ))),
    }
}

/// The current limits of the node's proxy, by their keys in `node.toml`.
pub(super) async fn limits(
    State(state): State<ApiState>,
    Path(name): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    if let Some(answer) = forward_to_node(&state, &name, &parts).await? {
        return Ok(answer);
    }
    Ok(ok(&EdgeLimits::of(state.node().edge.config())))
}

pub(super) async fn actors(
    State(state): State<ApiState>,
    Path(name): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    if let Some(answer) = forward_to_node(&state, &name, &parts).await? {
        return Ok(answer);
    }
    let node = state.node();
    Ok(ok(&ActorTreeJson { node: node.name.clone(), supervisors: node.actors.report().await }))
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;

    use super::*;

    fn stopped() -> Result<(), ApiError> {
        Err(ApiError::unavailable("the cluster store has stopped"))
    }

    #[tokio::test(start_paused = true)]
    async fn own_removal_succeeds_although_it_has_stopped_the_cluster_store() {
        let (remove, removed) = oneshot::channel();
        let proposal = async {
            remove.send(()).unwrap();
            stopped()
        };
        assert_eq!(own_removal(proposal, async { removed.await.unwrap() }).await, Ok(None));
    }

    #[tokio::test(start_paused = true)]
    async fn own_removal_succeeds_without_an_answer() {
        assert_eq!(own_removal::<()>(pending(), ready(())).await, Ok(None));
    }

    #[tokio::test(start_paused = true)]
    async fn own_removal_fails_if_the_node_stays() {
        assert_eq!(own_removal(ready(stopped()), pending()).await, stopped().map(Some));
    }
}
