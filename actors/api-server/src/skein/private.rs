//! Private networks of organizations and their WireGuard peers.

use std::net::SocketAddr;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use data_encoding::BASE64;
use skein_api_types::private::{CreatePeer, GatewayJson, NetworkJson, PeerJson};
use skein_clock as clock;
use skein_model::cluster_view::ClusterView;
use skein_model::facts::{Command, Facts, NewPeer, Outcome, Peer};
use skein_model::{NetworkName, NodeNumber, PeerName, sixpn};

use crate::ApiState;
use crate::auth::Caller;
use crate::body::complete::{json, ok};
use crate::body::{JsonBody, no_content};
use crate::error::ApiError;

/// Lists the networks of an organization, the oldest first.
pub(super) async fn networks(
    State(state): State<ApiState>,
    caller: Caller,
    Path(org): Path<String>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let org = caller.org(&facts, Some(&org))?.id;
    let networks = facts.networks().filter(|network| network.org == org).map(|network| {
        let mut apps: Vec<_> =
            facts.apps().filter(|app| app.network == network.id).map(|app| app.name.clone()).collect();
        apps.sort_unstable();
        NetworkJson {
            name: network.name.clone(),
            prefix: sixpn::prefix(network.id).to_string(),
            apps,
            peers: facts.peers().filter(|peer| peer.network == network.id).count(),
        }
    });
    Ok(ok(&networks.collect::<Vec<_>>()))
}

/// The address at which users' laptops reach a node. Other nodes use `between_nodes`.
fn gateway_address(facts: &Facts, node: NodeNumber, between_nodes: SocketAddr) -> SocketAddr {
    facts.entrance(node).and_then(|entrance| entrance.wireguard).unwrap_or(between_nodes)
}

fn peer_json(facts: &Facts, cluster_view: &ClusterView, peer: &Peer) -> Option<PeerJson> {
    let gateway = facts.node(peer.node)?;
    let end = cluster_view.nodes.get(&peer.node).and_then(|node| node.record.wireguard);
    Some(PeerJson {
        name: peer.name.clone(),
        network: facts.network(peer.network)?.name.clone(),
        node: gateway.name.clone(),
        region: gateway.region,
        address: peer.address(),
        public_key: BASE64.encode(&peer.key),
        endpoint: end.map(|end| gateway_address(facts, peer.node, end.at)),
        gateway_key: end.map(|end| BASE64.encode(&end.key)),
        created_at: clock::rfc3339(peer.created_ms),
    })
}

/// Lists the live nodes that WireGuard peers can connect to. Each of them accepts all peers.
pub(super) async fn gateways(State(state): State<ApiState>) -> Result<Response, ApiError> {
    let facts = state.facts();
    let cluster_view = state.node().reader.load();
    let gateways = cluster_view.nodes.iter().filter(|(_, node)| node.alive).filter_map(|(number, node)| {
        let end = node.record.wireguard?;
        let endpoint = gateway_address(&facts, *number, end.at);
        let facts = facts.node(*number)?;
        let node = facts.name.clone();
        let region = facts.region;
        let key = BASE64.encode(&end.key);
        Some(GatewayJson { node, region, endpoint, key })
    });
    Ok(ok(&gateways.collect::<Vec<_>>()))
}

/// Lists the WireGuard peers of an organization, by name.
pub(super) async fn peers(
    State(state): State<ApiState>,
    caller: Caller,
    Path(org): Path<String>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let cluster_view = state.node().reader.load();
    let org = caller.org(&facts, Some(&org))?.id;
    let peers = facts.peers().filter(|peer| peer.org == org);
    Ok(ok(&peers.filter_map(|peer| peer_json(&facts, &cluster_view, peer)).collect::<Vec<_>>()))
}

pub(super) async fn create_peer(
    State(state): State<ApiState>,
    caller: Caller,
    Path(org): Path<String>,
    JsonBody(body): JsonBody<CreatePeer>,
) -> Result<Response, ApiError> {
    let CreatePeer { name, region, network, public_key } = body;
    let org = caller.org(&state.facts(), Some(&org))?.id;
    let key = BASE64.decode(public_key.as_bytes()).ok().and_then(|key| key.try_into().ok());
    let key = key.ok_or_else(|| {
        ApiError::bad_request("public_key must be 32 bytes in base64, as `wg pubkey` writes them")
    })?;
    let node = {
        let cluster_view = state.node().reader.load();
        let mut ends = cluster_view.nodes.values().filter_map(|node| node.record.wireguard);
        if ends.any(|end| end.key == key) {
            return Err(ApiError::conflict("a node has that key; each peer needs its own"));
        }
        state.control().choose_gateway(region.as_deref())?
    };
    let network = network.unwrap_or_else(NetworkName::default_network);
    let peer = NewPeer { org, network, name, node, key };
    let _running = state.peer_changes.enter(org).await?;
    let Outcome::Peer(peer) = state.propose(Command::AddPeer { peer }).await? else {
        return Err(ApiError::internal("the cluster store did not create the peer and gave no reason"));
    };
    let peer_json = peer_json(&state.facts(), &state.node().reader.load(), &peer);
    let peer_json =
        peer_json.ok_or_else(|| ApiError::unavailable("the peer's gateway or network is gone"))?;
    Ok(json(StatusCode::CREATED, &peer_json))
}

/// Removes a peer. Its tunnel closes as soon as the nodes know of the removal; a barrier waits for that.
pub(super) async fn remove_peer(
    State(state): State<ApiState>,
    caller: Caller,
    Path((org, name)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let org = caller.org(&state.facts(), Some(&org))?.id;
    let name: PeerName = name.parse().map_err(|_| ApiError::not_found("WireGuard peer"))?;
    let _running = state.peer_changes.enter(org).await?;
    state.propose(Command::RemovePeer { org, name }).await?;
    Ok(no_content())
}
