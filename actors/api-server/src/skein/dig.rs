//! `GET /skein/v1/dig`: resolves a name as a Machine in a given private network would, or as a public client.

use axum::extract::{Query, State};
use axum::response::Response;
use serde::Deserialize;
use skein_api_types::DigJson;
use skein_dns::{DnsClient, Explained, Origin, QueryResult, QueryType};

use crate::ApiState;
use crate::auth::Caller;
use crate::body::complete::ok;
use crate::error::ApiError;

/// The DNS query, and the network of the simulated client.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DigQuery {
    name: String,
    #[serde(rename = "type")]
    kind: Option<String>,
    /// `personal` when absent.
    org: Option<String>,
    /// `default` when absent.
    network: Option<String>,
    /// The address or the region of a public client.
    from: Option<String>,
}

pub(super) async fn dig(
    State(state): State<ApiState>,
    caller: Caller,
    Query(query): Query<DigQuery>,
) -> Result<Response, ApiError> {
    let DigQuery { name, kind, org, network, from } = query;
    let query_type = match kind.as_deref() {
        None | Some("AAAA") => QueryType::Aaaa,
        Some("TXT") => QueryType::Txt,
        Some("A") if from.is_some() => QueryType::A,
        Some(other) => return Err(ApiError::bad_request(format!("type {other:?} is neither AAAA nor TXT"))),
    };
    let invalid = |error| ApiError::bad_request(format!("{name:?} is not a valid DNS name: {error}"));
    if let Some(from) = from {
        let explained = state.node().dns.explain(&name, query_type, origin(&state, from.trim())?);
        let Explained { result, edges, reasons } = explained.map_err(invalid)?;
        return Ok(ok(&DigJson { rcode: result.code, answers: result.answers, edges, reasons }));
    }
    let facts = state.facts();
    let org = caller.org(&facts, Some(org.as_deref().unwrap_or("personal")))?;
    let network = network.as_deref().unwrap_or("default");
    let network = facts.network_by_name(org.id, network).ok_or_else(|| ApiError::not_found("network"))?;
    let result = state.node().dns.ask(&name, query_type, DnsClient::Network(network.id)).await;
    let QueryResult { code, answers } = result.map_err(invalid)?;
    Ok(ok(&DigJson { rcode: code, answers, edges: Vec::new(), reasons: Vec::new() }))
}

/// A subnet stands for its first address.
fn origin(state: &ApiState, from: &str) -> Result<Origin, ApiError> {
    if let Ok(ip) = from.split('/').next().unwrap_or(from).parse::<std::net::IpAddr>() {
        return Ok(Origin::Resolver(ip.to_canonical(), None));
    }
    let region = state.node().regions.find(&from.to_lowercase());
    region.map(|region| Origin::Region(region.code)).map_err(|error| {
        ApiError::bad_request(format!("a client is named by an address or a region: {error}"))
    })
}
