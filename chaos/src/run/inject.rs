//! Injects and heals the faults of a scenario through the testbed's API.

use std::time::Duration;

use skein_api_client::{CallError, Client};
use skein_faults::{ActiveJson, FaultCalls as _, InjectJson};
use tokio::time::Instant;

use super::traffic::millis;
use crate::scenario::TimedFault;

/// The timeout for injecting and healing a fault. A restart waits until all nodes see the node.
const TIMEOUT: Duration = skein_testbed::RESTART_TIMEOUT;
/// How much later than planned the testbed heals a fault if the run does not.
const HEALING_GRACE: Duration = Duration::from_secs(10);

/// Injects a fault.
///
/// # Errors
/// The message of the API.
pub(super) async fn inject(client: Client, timed: TimedFault, seed: u64) -> Result<ActiveJson, String> {
    // The testbed heals the fault by itself if this run can't.
    let for_ms = timed.lasts.map(|lasts| millis(lasts + HEALING_GRACE));
    let body = InjectJson { fault: timed.fault, for_ms, seed: Some(seed) };
    client.with_timeout(TIMEOUT).inject(&body).await.map_err(|error| error.message())
}

/// Heals a fault at a time. Without a time, the fault is over already.
///
/// # Errors
/// The message of the API.
pub(super) async fn heal(client: Client, id: String, at: Option<Instant>) -> Result<(), String> {
    let Some(at) = at else { return Ok(()) };
    tokio::time::sleep_until(at).await;
    match client.with_timeout(TIMEOUT).heal(&id).ignore_body().await {
        // The API does not know a fault that is over already, for example because its node was restarted.
        Ok(()) | Err(CallError::Refused { status: 404, .. }) => Ok(()),
        Err(error) => Err(error.message()),
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::StatusCode;
    use tokio::net::TcpListener;
    use tokio::task::JoinSet;

    use super::*;

    /// Heals a fault through an API that answers `status`.
    async fn heal_with(status: StatusCode) -> Result<(), String> {
        heal_after(Duration::ZERO, status).await
    }

    /// The same if the clock moves on by `time` before the answer.
    async fn heal_after(time: Duration, status: StatusCode) -> Result<(), String> {
        let answer = move || async move {
            tokio::time::pause();
            tokio::time::advance(time).await;
            tokio::time::resume();
            // Lets a timeout of the client come first.
            tokio::time::sleep(Duration::from_millis(10)).await;
            status
        };
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let api = format!("http://{}", listener.local_addr().unwrap());
        let mut server = JoinSet::new();
        server.spawn(async move {
            axum::serve(listener, Router::new().fallback(answer)).await.unwrap();
        });
        heal(Client::internal(&api, ""), "f1".into(), Some(Instant::now())).await
    }

    #[tokio::test]
    async fn fault_that_ended_with_a_restart_of_its_node_counts_as_healed() {
        assert_eq!(heal_with(StatusCode::NOT_FOUND).await, Ok(()));
        assert!(heal_with(StatusCode::BAD_GATEWAY).await.unwrap_err().contains("502"));
    }

    #[tokio::test]
    async fn healing_waits_as_long_as_a_restart_in_a_large_testbed_may_take() {
        assert_eq!(heal_after(Duration::from_secs(260), StatusCode::NOT_FOUND).await, Ok(()));
        assert!(heal_after(TIMEOUT * 2, StatusCode::NOT_FOUND).await.is_err());
    }
}
