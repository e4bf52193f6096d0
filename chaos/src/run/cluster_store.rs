//! Writes to the cluster store during the whole run, and checks afterwards that nothing was lost.

use std::collections::BTreeSet;
use std::time::Duration;

use skein_api_client::{CallError, Client};
use skein_api_types::apps::CreateApp;
use skein_api_types::secrets::SetSecret;
use skein_model::AppName;
use skein_model::invariants::{Verdict, acknowledged_write_is_kept};

use super::clock::RunClock;

/// The maximum number of writes. An app has 256 secrets at most.
const MAX_WRITES: u32 = 200;
/// The timeout of a write. While the cluster store has no leader, a write waits for the next one.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Makes an app that exists only for the writes.
///
/// # Errors
/// [`CallError`] if the API refuses it or does not answer.
pub(super) async fn make_app(client: &Client, app: &AppName) -> Result<(), CallError> {
    let request = CreateApp {
        name: Some(app.to_string()),
        org_slug: Some("personal".to_owned()),
        ..CreateApp::default()
    };
    client.with_timeout(TIMEOUT).create_app(&request).ignore_body().await
}

/// Sets secrets of the app, at most one in each `interval`, until the load ends. That lasts at least `duration`.
/// Returns the names of those that the API acknowledged.
pub(super) async fn write(
    client: Client,
    app: AppName,
    clock: RunClock,
    duration: Duration,
    interval: Duration,
) -> BTreeSet<String> {
    let interval = interval.max(duration / MAX_WRITES);
    let mut acknowledged = BTreeSet::new();
    for number in 1..=MAX_WRITES {
        if !clock.reach(interval * number).await || clock.is_over_at(clock.elapsed()) {
            break;
        }
        let name = format!("WRITE_{number}");
        let request = SetSecret { value: Some("x".to_owned()) };
        if client.with_timeout(TIMEOUT).set_secret(&app, &name, &request).await.is_ok() {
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
    client: &Client,
    app: &AppName,
    acknowledged: &BTreeSet<String>,
) -> Result<Vec<Verdict>, CallError> {
    let secrets = client.with_timeout(TIMEOUT).secrets(app).await?.secrets;
    let is_there = |name: &String| secrets.iter().any(|secret| secret.name.as_str() == name);
    let verdicts = acknowledged.iter().map(|name| {
        acknowledged_write_is_kept(format_args!("the secret {name} of the app {app}"), is_there(name))
    });
    Ok(verdicts.collect())
}
