//! Writes to the cluster's registry during the whole run, and checks afterwards that nothing was lost.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;
use skein_model::AppName;
use skein_model::invariants::{Verdict, acknowledged_write_is_kept};
use skein_testbed::{CallError, NodeClient};
use tokio::time::Instant;

/// The shortest time between the moments at which two writes are due.
const INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of writes. An app has 256 secrets at most.
const MAX_WRITES: u32 = 200;
/// The timeout of a write. While the registry has no leader, a write waits for the next one.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Makes an app that exists only for the writes.
///
/// # Errors
/// [`CallError`] if the API refuses it or does not answer.
pub(super) async fn make_app(client: &NodeClient, api: &str, app: &AppName) -> Result<(), CallError> {
    let body = serde_json::json!({ "name": app, "org_slug": "personal" });
    client.post::<serde_json::Value>(&format!("{api}/v1/apps"), &body, TIMEOUT).await.map(drop)
}

/// Sets secrets of the app until the run is `duration` old. Returns the names of those that the API acknowledged.
pub(super) async fn write(
    client: NodeClient,
    api: String,
    app: AppName,
    began: Instant,
    duration: Duration,
) -> BTreeSet<String> {
    let interval = INTERVAL.max(duration / MAX_WRITES);
    let mut acknowledged = BTreeSet::new();
    for number in 1..=MAX_WRITES {
        tokio::time::sleep_until(began + interval * number).await;
        if began.elapsed() >= duration {
            break;
        }
        let name = format!("WRITE_{number}");
        let url = format!("{api}/v1/apps/{app}/secrets/{name}");
        let body = serde_json::json!({ "value": "x" });
        if client.post::<serde_json::Value>(&url, &body, TIMEOUT).await.is_ok() {
            acknowledged.insert(name);
        }
    }
    acknowledged
}

/// Checks that all acknowledged writes are there.
///
/// # Errors
/// [`CallError`] if the API does not answer.
pub(super) async fn check(
    client: &NodeClient,
    api: &str,
    app: &AppName,
    acknowledged: &BTreeSet<String>,
) -> Result<Vec<Verdict>, CallError> {
    #[derive(Deserialize)]
    struct Secrets {
        secrets: Vec<Secret>,
    }
    #[derive(Deserialize)]
    struct Secret {
        name: String,
    }
    let Secrets { secrets } = client.get(&format!("{api}/v1/apps/{app}/secrets"), TIMEOUT).await?;
    let is_there = |name: &String| secrets.iter().any(|secret| secret.name == *name);
    let verdicts = acknowledged.iter().map(|name| {
        acknowledged_write_is_kept(format_args!("the secret {name} of the app {app}"), is_there(name))
    });
    Ok(verdicts.collect())
}
