//! `skein services list` and `skein config env`: show what an app's Machines are configured with.

use std::collections::{BTreeMap, BTreeSet};

use clap::Subcommand;
use serde::Serialize;
use skein_model::RegionCode;

use crate::app_arg::AppArg;
use crate::ctx::Ctx;
use crate::out::{self, Table};
use crate::{machines, releases};

/// The subcommands of `skein services`.
#[derive(Debug, Subcommand)]
pub(crate) enum ServicesCommand {
    /// Lists the public ports of an app's Machines
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        app: AppArg,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct ServicePort {
    process_group: String,
    protocol: &'static str,
    ports: (u16, u16),
    internal_port: u16,
    handlers: Vec<String>,
    force_https: bool,
}

pub(crate) async fn run(ServicesCommand::List { app }: ServicesCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let mut all: BTreeMap<ServicePort, (BTreeSet<RegionCode>, u32)> = BTreeMap::new();
    for machine in machines::list(&ctx.client()?, &app.name()?).await? {
        for (service, port) in machine
            .config
            .services
            .iter()
            .flat_map(|service| service.ports.iter().map(move |port| (service, port)))
        {
            let key = ServicePort {
                process_group: machine.config.process_group().to_string(),
                protocol: if service.is_udp() { "UDP" } else { "TCP" },
                ports: port.range().into_inner(),
                internal_port: service.internal_port,
                handlers: port.handlers.clone(),
                force_https: port.force_https,
            };
            let (regions, count) = all.entry(key).or_default();
            regions.insert(machine.region);
            *count += 1;
        }
    }
    if ctx.json {
        let json = |(port, (regions, machines))| serde_json::json!({ "service": port, "regions": regions, "machines": machines });
        return out::json(&all.into_iter().map(json).collect::<Vec<_>>());
    }
    let mut table =
        Table::new(&["PROTOCOL", "PORTS", "HANDLERS", "FORCE HTTPS", "PROCESS GROUP", "REGIONS", "MACHINES"]);
    for (
        ServicePort { process_group, protocol, ports: (first, last), internal_port, handlers, force_https },
        (regions, count),
    ) in all
    {
        let public = if first == last { first.to_string() } else { format!("{first}-{last}") };
        let regions = regions.iter().map(RegionCode::as_str).collect::<Vec<_>>().join(",");
        let ports = format!("{public} => {internal_port}");
        table.row([
            protocol.to_owned(),
            ports,
            handlers.join(","),
            force_https.to_string(),
            process_group,
            regions,
            count.to_string(),
        ]);
    }
    table.print()
}

/// Shows the variables of the current release, and the names of the secrets.
pub(crate) async fn env(app: AppArg, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    let app = app.name()?;
    let groups = releases::current_target(&client, &app).await?.groups;
    let mut env: BTreeMap<_, _> = groups.into_values().flat_map(|group| group.config.env).collect();
    env.remove("FLY_PROCESS_GROUP");
    let secrets = client.secrets(&app).await?.secrets;
    if ctx.json {
        return out::json(&serde_json::json!({ "env": env, "secrets": secrets }));
    }
    let mut table = Table::new(&["NAME", "VALUE"]);
    env.into_iter().for_each(|(name, value)| table.row([name, value]));
    secrets
        .into_iter()
        .for_each(|secret| table.row([secret.name.to_string(), format!("(secret {})", secret.digest)]));
    table.print()
}
