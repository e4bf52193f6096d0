//! Warns after the start of a testbed if a collector of the user gets no telemetry.

use std::time::Duration;

use skein_api_client::{CallError, Client};
use skein_api_types::ClusterJson;
use skein_model::collector::CollectorStatus;

use crate::ctx::testbed_client;
use crate::out::note;
use crate::telemetry::CollectorReport;

/// How long a start waits for the first answer of a collector.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Each node has sent the event of its start by now.
pub(super) async fn warn(cluster: &ClusterJson) -> anyhow::Result<()> {
    match ask(&testbed_client(cluster)?, &cluster.otlp.grpc).await {
        Ok(report) => report.warn(),
        Err(error) => note(&format!("warning: it is not known whether the collectors get anything: {error}")),
    }
    Ok(())
}

/// Leaves out the testbed's own collector, at `own_origin`.
async fn ask(client: &Client, own_origin: &str) -> Result<CollectorReport, CallError> {
    let is_of_user = |status: &CollectorStatus| status.origin != own_origin;
    // All nodes of a testbed have the same collectors, and asking them takes a round trip to the farthest.
    let nearest = client.status().await?.node;
    if client.collectors_of(&nearest).await.is_ok_and(|all| !all.iter().any(is_of_user)) {
        return Ok(CollectorReport::default());
    }
    CollectorReport::settled(client, ANSWER_TIMEOUT, is_of_user).await
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use serde_json::json;
    use skein_api_client::Target;

    use super::*;

    #[tokio::test]
    async fn other_nodes_are_asked_only_if_the_user_has_a_collector() {
        let status = json!({ "node": "iad-1", "region": "iad", "cluster": "c", "isolation": "portable",
            "version": "0.5.0", "snapshot": 0, "applied": 0, "voters": [] });
        let collectors = json!([{ "origin": "http://a", "is_shared": false, "state": "receiving" }]);
        // This API has no list of nodes.
        let router = Router::new()
            .route("/skein/v1/status", get(Json(status)))
            .route("/skein/v1/nodes/iad-1/collectors", get(Json(collectors)));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(async move { axum::serve(listener, router).await.unwrap() });
        let client = Client::new(Target::new(&url, "t")).unwrap();

        assert!(ask(&client, "http://a").await.unwrap().collectors.is_empty());
        assert_eq!(ask(&client, "http://b").await.unwrap_err().status(), Some(404));
    }
}
