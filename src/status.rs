//! `skein status`: shows the cluster's nodes, or one app.

use clap::Args;
use skein_api_client::Client;
use skein_api_types::NodeJson;
use skein_api_types::certificates::ExpiringJson;
use skein_model::AppName;
use skein_model::build::Build;

use super::ctx::Ctx;
use super::out::{self, Table};
use super::{crowded, ips, machines, missing};
use crate::app_arg::OptionalApp;
use crate::telemetry::CollectorReport;

/// The arguments of `skein status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    app: OptionalApp,
    /// Also shows destroyed Machines; the app is that of ./fly.toml, unless -a or -c names one
    #[arg(long)]
    all: bool,
}

pub(crate) async fn run(args: StatusArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match args.app.name()? {
        Some(app) => print_app(&client, app, args.all, ctx).await,
        None if args.all => print_app(&client, crate::app_arg::AppArg::default().name()?, true, ctx).await,
        None => print_cluster(&client, ctx).await,
    }
}

async fn print_cluster(client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let status = client.status().await?;
    let nodes = client.nodes().await?;
    let report =
        if status.operator { CollectorReport::ask(client).await? } else { CollectorReport::default() };
    if ctx.json {
        let apps = client.urls().optional().await?.unwrap_or_default();
        return out::json(
            &serde_json::json!({ "status": status, "nodes": nodes, "apps": apps, "collectors": report.collectors }),
        );
    }
    out::data(&format!(
        "skein {}, cluster {}, {} isolation, seen from {} in {}\n",
        status.version, status.cluster, status.isolation, status.node, status.region
    ))?;
    nodes_table(&nodes).print()?;
    status.missing.iter().flat_map(|(app, lost)| missing::lines(app, lost)).for_each(|line| out::note(&line));
    for line in crowded::lines(&status.crowded) {
        out::note(&line);
    }
    for certificate in &status.expiring {
        let ExpiringJson { hostname, app, expires_at, source } = certificate;
        let next = source.remedy(hostname, app);
        let owner = if app.is_empty() { "all apps".to_owned() } else { format!("app {app}") };
        out::note(&format!("the certificate of {hostname} ({owner}) ends on {expires_at}; {next}"));
    }
    status.backup_trouble.iter().for_each(|trouble| out::note(&format!("backups: {trouble}")));
    report.warn();
    Ok(())
}

pub(crate) fn nodes_table(nodes: &[NodeJson]) -> Table {
    let clients = |node: &NodeJson| node.edge.as_ref().map(ToString::to_string).unwrap_or_default();
    let has_clients = nodes.iter().any(|node| !clients(node).is_empty());
    let mut columns =
        vec!["NODE", "REGION", "STATE", "MACHINES", "RTT", "STORE", "API", "VERSION", "FORMAT", "COMMIT"];
    let has_disks = nodes.iter().any(|node| node.disk.is_some());
    columns.extend(has_disks.then_some("DISK"));
    columns.extend(has_clients.then_some("CLIENTS"));
    let mut table = Table::new(&columns);
    for node in nodes {
        let mut cells = vec![
            node.name.to_string(),
            node.region.to_string(),
            state(node).to_owned(),
            node.machines.to_string(),
            format!("{:.1} ms", node.rtt_ms),
            node.trouble
                .as_ref()
                .map_or_else(|| node.registry.clone(), |trouble| format!("{}: {trouble}", node.registry)),
            node.api_tls.map_or_else(|| format!("http://{}", node.api), |api| format!("https://{api}")),
        ];
        let Build { version, format_level, commit, .. } = node.build.clone();
        let build = [version, format_level.map(|level| level.to_string()), commit];
        cells.extend(build.map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
        cells.extend(has_disks.then(|| disk(node)));
        cells.extend(has_clients.then(|| clients(node)));
        table.row(cells);
    }
    table
}

fn disk(node: &NodeJson) -> String {
    match node.disk {
        Some(disk) if disk.is_nearly_full() => format!("{disk}, nearly full"),
        Some(disk) => disk.to_string(),
        None => "-".to_owned(),
    }
}

fn state(node: &NodeJson) -> &'static str {
    match (node.alive, node.suspect, node.draining) {
        (false, _, _) => "dead",
        (true, true, _) => "suspect",
        (true, false, true) => "draining",
        (true, false, false) => "alive",
    }
}

async fn print_app(client: &Client, app: AppName, all: bool, ctx: &Ctx) -> anyhow::Result<()> {
    let app_json = client.app(&app).untyped().await?;
    let machines_of_app =
        if all { client.machines_with_destroyed(&app).await? } else { machines::list(client, &app).await? };
    let mut cluster = client.status().await?;
    let lost = cluster.missing.remove(&app).unwrap_or_default();
    let crowded = cluster.crowded.remove(&app).unwrap_or_default();
    let addresses = client.ips(&app).await?.ips;
    if ctx.json {
        let urls = client.urls().optional().await?.and_then(|mut apps| apps.remove(&app));
        return out::json(
            &serde_json::json!({ "app": app_json, "machines": machines_of_app, "ips": addresses, "urls": urls, "missing": lost, "crowded": crowded }),
        );
    }
    let text = |name: &str| app_json[name].as_str().unwrap_or_default().to_owned();
    let org = app_json["organization"]["slug"].as_str().unwrap_or_default();
    let status = text("status");
    out::data(&format!("{app}: {status}, organization {org}, network {}\n", text("network")))?;
    let machines_with_app: Vec<_> =
        machines_of_app.into_iter().map(|machine| (app.clone(), machine)).collect();
    machines::table(&machines_with_app).print()?;
    machines::print_errors(&machines_with_app)?;
    missing::lines(&app, &lost).iter().try_for_each(|line| out::data(line))?;
    crowded.iter().try_for_each(|machine| out::data(&crowded::line(&app, machine)))?;
    out::data("")?;
    ips::table(&addresses).print()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_state_is_the_worst_known_one() {
        let node = |alive, suspect, draining| NodeJson {
            number: skein_model::NodeNumber(1),
            name: "iad-1".parse().unwrap(),
            region: "iad".parse().unwrap(),
            alive,
            draining,
            suspect,
            registry: "leader".into(),
            trouble: None,
            disk: None,
            room: None,
            edge: None,
            build: Build::from_record("0.4.0 3", 3),
            machines: 2,
            rtt_ms: 0.04,
            api_tls: None,
            api: "127.0.0.1:9".parse().unwrap(),
        };
        assert_eq!(state(&node(false, true, true)), "dead");
        assert_eq!(state(&node(true, true, true)), "suspect");
        assert_eq!(state(&node(true, false, true)), "draining");
        let lines = nodes_table(&[node(true, false, false)]).lines();
        assert_eq!(
            lines[0],
            "NODE   REGION  STATE  MACHINES  RTT     STORE   API                 VERSION  FORMAT  COMMIT"
        );
        assert_eq!(
            lines[1],
            "iad-1  iad     alive  2         0.0 ms  leader  http://127.0.0.1:9  0.4.0    3       -"
        );
    }
}
