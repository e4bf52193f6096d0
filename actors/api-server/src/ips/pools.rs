//! `/skein/v1/address_pools`: the networks from which apps get dedicated addresses.

use std::net::{IpAddr, SocketAddr};

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use ipnet::IpNet;
use skein_api_types::ips::{AddedPool, ChangePool, PoolJson, PoolList};
use skein_clock as clock;
use skein_model::facts::{Command, Pools, is_placeholder};

use super::claims::allows_claims;
use super::servers::ask_others;
use crate::ApiState;
use crate::body::{JsonBody, ok};
use crate::error::ApiError;
use crate::forward::Forwarded;

pub(super) async fn list(State(state): State<ApiState>) -> Response {
    let facts = state.facts();
    let pools = facts
        .reachable_pools()
        .into_iter()
        .map(|network| PoolJson { network, used: facts.addresses_in(network).count() });
    ok(&PoolList { pools: pools.collect(), allows_claims: allows_claims(&facts) })
}

/// The network of a request without its host bits, if its addresses can be public.
fn checked(ChangePool { network }: ChangePool) -> Result<IpNet, ApiError> {
    let network = network.trunc();
    let alone = match network {
        IpNet::V4(v4) => Pools { v4: vec![v4], v6: Pools::PLACEHOLDER_V6 },
        IpNet::V6(v6) => Pools { v4: Vec::new(), v6 },
    };
    alone.check().map_err(|error| ApiError::unprocessable(error.to_string()))?;
    if is_placeholder(network.addr()) {
        return Err(ApiError::unprocessable(format!(
            "{network} is reserved for the placeholders of testbeds"
        )));
    }
    Ok(network)
}

/// A forwarded call only answers whether this server accepts the addresses.
pub(super) async fn add(
    State(state): State<ApiState>,
    Forwarded(is_forwarded): Forwarded,
    uri: Uri,
    headers: HeaderMap,
    JsonBody(request): JsonBody<ChangePool>,
) -> Result<Response, ApiError> {
    let network = checked(request)?;
    let node = state.node();
    let ends: Vec<IpAddr> = network.hosts().next().into_iter().chain(network.hosts().next_back()).collect();
    let is_accepted = ends.iter().all(|ip| node.accepts(*ip));
    if is_forwarded {
        return Ok(ok(&is_accepted));
    }
    let facts = state.facts();
    let command = Command::AddPool { network };
    facts.preview(&command, clock::unix_ms())?;
    let mut accepted_by = Vec::from_iter(is_accepted.then(|| node.name.clone()));
    if allows_claims(&facts) {
        let mut unasked = String::new();
        for (name, answer) in ask_others::<bool>(&state, &headers, uri.path(), &request).await? {
            match answer {
                Ok(is_accepted) => accepted_by.extend(is_accepted.then_some(name)),
                Err(error) => unasked += &format!("; {name} was not asked: {}", error.message),
            }
        }
        if accepted_by.is_empty() {
            return Err(ApiError::unprocessable(format!(
                "no server accepts the addresses of {network}; have your provider route them to one, and run \
                 `ip route add local {network} dev lo` there, also at boot{unasked}"
            )));
        }
    }
    state.propose(command).await?;
    // An announcement takes a while to spread, so a probe would fail.
    let can_probe = node.config.anycast.is_none()
        && node.config.api_tls_bind.is_some_and(|api| api.ip().is_unspecified());
    let api = accepted_by.iter().find_map(|name| facts.entrance(facts.node_named(name)?.number)?.api);
    let probe =
        if can_probe { api.zip(ends.last()).map(|(api, ip)| SocketAddr::new(*ip, api.port())) } else { None };
    Ok(ok(&AddedPool { network, accepted_by, probe }))
}

pub(super) async fn remove(
    State(state): State<ApiState>,
    JsonBody(request): JsonBody<ChangePool>,
) -> Result<Response, ApiError> {
    state.propose(Command::RemovePool { network: checked(request)? }).await?;
    Ok(list(State(state)).await)
}
