//! `GET /skein/v1/dig`: resolves a name as a Machine in a given private network would.

use axum::extract::{Query, State};
use axum::response::Response;
use serde::Deserialize;
use skein_api_types::DigJson;
use skein_dns::{DnsClient, QueryResult, QueryType};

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
}

pub(super) async fn dig(
    State(state): State<ApiState>,
    caller: Caller,
    Query(query): Query<DigQuery>,
) -> Result<Response, ApiError> {
    let DigQuery { name, kind, org, network } = query;
    let query_type = match kind.as_deref() {
        None | Some("AAAA") => QueryType::Aaaa,
        Some("TXT") => QueryType::Txt,
        Some(other) => return Err(ApiError::bad_request(format!("type {other:?} is neither AAAA nor TXT"))),
    };
    let facts = state.facts();
    let org = caller.org(&facts, Some(org.as_deref().unwrap_or("personal")))?;
    let network = network.as_deref().unwrap_or("default");
    let network = facts.network_by_name(org.id, network).ok_or_else(|| ApiError::not_found("network"))?;
    let result = state.node().dns.ask(&name, query_type, DnsClient::Network(network.id)).await;
    let QueryResult { code, answers } = result
        .map_err(|error| ApiError::bad_request(format!("{name:?} is not a valid DNS name: {error}")))?;
    Ok(ok(&DigJson { rcode: code, answers }))
}
