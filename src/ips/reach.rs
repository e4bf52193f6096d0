//! Tells the user where clients reach the ports of an app on servers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use skein_api_client::Client;
use skein_api_types::ips::ReachJson;
use skein_model::AppName;

use crate::out;

/// Nodes of earlier versions do not have the route.
pub(super) async fn of(client: &Client, app: &AppName) -> anyhow::Result<Vec<ReachJson>> {
    Ok(client.reach(app).optional().await?.unwrap_or_default())
}

/// Returns whether there was anything to say.
pub(crate) async fn report(client: &Client, app: &AppName) -> anyhow::Result<bool> {
    let rows = of(client, app).await?;
    print(&rows);
    Ok(!rows.is_empty())
}

pub(super) fn print(rows: &[ReachJson]) {
    for ReachJson { ports, addresses, host, .. } in rows.iter().filter(|row| !row.addresses.is_empty()) {
        let by_name = host.as_ref().map(|host| format!(", as {host}")).unwrap_or_default();
        out::note(&format!("clients reach {ports} at {}{by_name}", listed(addresses)));
    }
    for problem in BTreeSet::from_iter(rows.iter().flat_map(|row| &row.problems)) {
        out::note(&format!("warning: {problem}"));
    }
}

pub(super) fn listed<'a>(addresses: impl IntoIterator<Item = &'a IpAddr>) -> String {
    Vec::from_iter(addresses.into_iter().map(IpAddr::to_string)).join(", ")
}
