//! Tells what apps have lost with removed nodes, and how it comes back.

use skein_api_client::Client;
use skein_api_types::releases::{Assignment, MissingJson};
use skein_model::AppName;

pub(crate) async fn of_app(client: &Client, app: &AppName) -> anyhow::Result<MissingJson> {
    Ok(client.status().await?.missing.remove(app).unwrap_or_default())
}

pub(crate) fn machine_line(
    app: &AppName,
    Assignment { id, group, region, node, volumes, .. }: &Assignment,
) -> String {
    let next = if volumes.is_empty() {
        format!(
            "it returns once a server in {region} has room, by a release that `skein releases -a {app}` shows"
        )
    } else {
        "it returns with its volume".to_owned()
    };
    format!("{app}: Machine {id} of group {group} in {region} is missing since {node} was removed; {next}")
}

pub(crate) fn lines(app: &AppName, missing: &MissingJson) -> Vec<String> {
    let volumes = missing.volumes.iter().map(|volume| format!("{app}: {volume}"));
    missing.machines.iter().map(|machine| machine_line(app, machine)).chain(volumes).collect()
}
