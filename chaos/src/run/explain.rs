//! Asks the cluster for the records of requests.

use std::time::Duration;

use skein_api_client::{CallError, Client};
use skein_api_types::ClusterJson;
use skein_routing::explain::{RequestRecord, lines};

use super::traffic::Explained;

/// How long to wait for the record of a request.
const WAIT_MS: u64 = 2_000;

/// Asks why a request failed. `id` is `None` if the client got no answer.
pub(crate) async fn explain(
    client: Client,
    apis: Vec<String>,
    id: Option<String>,
    time_text: fn(u64) -> String,
) -> Explained {
    match id {
        Some(id) => explanation(&client, apis, &id, time_text).await,
        None => {
            let lines = vec!["the client got no answer, and so no id for `skein explain`".to_owned()];
            Explained { lines, ..Explained::default() }
        }
    }
}

/// The record of a request as text. `apis` are asked in order, because the edge of the request may be cut off
/// from the other nodes.
pub(crate) async fn explanation(
    client: &Client,
    apis: Vec<String>,
    id: &str,
    time_text: fn(u64) -> String,
) -> Explained {
    let mut explained = Explained { edge_is_lost: true, ..Explained::default() };
    for api in apis {
        let timeout = Duration::from_millis(WAIT_MS) * 2;
        match client.at(&api).with_timeout(timeout).explain(&id, WAIT_MS).await {
            Ok(record) => {
                let code = record.ended.code.as_deref().map(str::to_owned);
                let lines = lines(&record, &time_text(record.begun_ms));
                return Explained { lines, code, edge_is_lost: false };
            }
            Err(error) => {
                // Without a record, the API says that there is none (404), or that an edge does not answer.
                explained.edge_is_lost &= !matches!(&error, CallError::Refused { status: 404, .. });
                explained.lines = vec![error.message()];
            }
        }
    }
    explained
}

/// The record of a request; `None` if its edge has lost it, or does not answer. Verdicts say how many they left out.
pub(crate) async fn record(client: &Client, id: &str) -> Option<RequestRecord> {
    client.with_timeout(Duration::from_millis(WAIT_MS) * 2).explain(&id, WAIT_MS).await.ok()
}

/// The addresses at which the record of a request may be found. The id of a request ends with the region of its edge.
pub(crate) fn record_holders(cluster: &ClusterJson, request_id: Option<&str>) -> Vec<String> {
    let region = request_id.and_then(|id| id.rsplit('-').next()).unwrap_or_default();
    let edges = cluster.nodes.iter().filter(|node| node.region.as_str() == region);
    edges.map(|node| node.api.clone()).chain([cluster.api.url.clone()]).collect()
}
