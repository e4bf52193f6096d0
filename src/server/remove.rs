//! `skein server remove`.

use anyhow::{Context as _, ensure};
use clap::Args;
use skein_api_client::Client;
use skein_api_types::servers::HoldingKind;
use skein_model::NodeName;

use super::binary::BinaryArg;
use super::config;
use super::protocol::{CONFIG, DATA_DIR, Member, Request};
use super::setup::{checks, describe_two_servers};
use super::ssh::Server;
use crate::contexts::Contexts;
use crate::ctx::Ctx;
use crate::login;
use crate::node::holdings::{HoldingsGuard, parse_kind};
use crate::node::move_volumes;
use crate::node::remove::{self, Departure};
use crate::out::{self, Confirmed};

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// The server, as ssh names it, or the name of its node
    #[arg(value_name = "SERVER")]
    destination: String,
    /// Also deletes its volumes, keys and configuration. Backups outside its data_dir stay
    #[arg(long)]
    purge: bool,
    /// Moves its volumes and their Machines to another node first
    #[arg(long)]
    move_volumes: bool,
    /// The node that gets them [default: one of the same region]
    #[arg(long, value_name = "NODE", requires = "move_volumes")]
    to: Option<NodeName>,
    /// Gives up what only this server has: volumes, snapshots, machines, images, backups, egress, peers or dns
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = parse_kind)]
    abandon: Vec<HoldingKind>,
    #[command(flatten)]
    binary: BinaryArg,
    #[command(flatten)]
    confirmed: Confirmed,
}

/// What the server is to the cluster.
enum Part {
    Nothing,
    Only,
    OneOfSeveral { client: Client, name: NodeName, is_alive: bool },
}

async fn part_of(server: &Server, member: Option<&Member>, ctx: &Ctx) -> anyhow::Result<Part> {
    // A server without the binary has only the data that an earlier command has left.
    let (Some(member), Some(_)) = (member, &server.installed) else { return Ok(Part::Nothing) };
    // No node can answer for a cluster whose only one is down.
    if member.pid.is_none()
        && let Some((_, context)) = ctx.chosen_context()?
        && context.others.is_empty()
        && context.servers.values().eq([&server.destination])
    {
        return Ok(Part::Only);
    }
    let client = ctx.client()?;
    let name = member.name.clone();
    let shared = client.server_settings().await?;
    ensure!(
        checks::is_same_cluster(member, &shared),
        "{} belongs to another cluster, as its node {name}; name that with --context",
        server.destination
    );
    let nodes = client.nodes().await?;
    // The name of a removed node may belong to another server by now.
    let Some(node) = nodes.iter().find(|node| Some(node.number) == member.number) else {
        return Ok(Part::Nothing);
    };
    Ok(if nodes.len() == 1 { Part::Only } else { Part::OneOfSeveral { client, name, is_alive: node.alive } })
}

pub(super) async fn run(args: RemoveArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let context = ctx.chosen_context()?;
    let known = context
        .as_ref()
        .and_then(|(_, context)| context.servers.get(&args.destination.parse::<NodeName>().ok()?));
    let destination = known.unwrap_or(&args.destination);
    let server = Server::survey(destination)
        .await
        .context("a server that is lost is removed with `skein node remove NODE`")?;
    let binary = args.binary.read()?;
    binary.check_runs_on(destination, &server.architecture)?;
    let mut helper = server.helper(Some(&binary)).await?;
    let member: Option<Member> = helper.ask(&Request::Inspect).await?;
    let part = part_of(&server, member.as_ref(), ctx).await?;
    let config = member.as_ref().map(|member| config::parse(&member.config)).transpose()?;
    let data = format!("{} and {CONFIG}", config.map_or(DATA_DIR.into(), |config| config.data_dir).display());
    let data = if args.purge {
        format!("{data} are deleted")
    } else {
        format!("{data} stay, until you pass --purge")
    };
    let guard = guard(&part, &args).await?;
    let consequence = consequence(&part, args.move_volumes).await?;
    if !args
        .confirmed
        .confirm_irreversible(&format!("Skein is uninstalled from {destination}; {data}.{consequence}"))?
    {
        return Ok(());
    }
    if let Part::OneOfSeveral { client, name, .. } = &part {
        let departure =
            Departure { moves_volumes: args.move_volumes, to: args.to.as_ref(), drains: true, guard };
        remove::run(client, name, departure, Confirmed::YES, ctx).await?;
    }
    helper.ask::<()>(&Request::Uninstall { purge: args.purge }).await?;
    helper.close().await?;
    out::note(&format!("Skein is uninstalled from {destination}; {data}. Remove the server's DNS records"));
    if let (Part::OneOfSeveral { name, .. }, Some((context, _))) = (&part, &context) {
        Contexts::change(ctx.config_root().as_deref(), |file| {
            file.contexts.get_mut(context).map(|context| context.servers.remove(name));
            Ok(())
        })?;
        login::refresh_nodes(ctx, true).await?;
        describe_two_servers(&ctx.client()?).await?;
    }
    let node = member.map(|member| member.name);
    if ctx.json { out::json(&serde_json::json!({ "node": node, "purged": args.purge })) } else { Ok(()) }
}

/// Refuses, before anything changes, a server that has something alone which can't be handed over. Nodes of earlier
/// versions can't tell.
async fn guard<'a>(part: &'a Part, args: &'a RemoveArgs) -> anyhow::Result<Option<HoldingsGuard<'a>>> {
    let Part::OneOfSeveral { client, name, is_alive } = part else { return Ok(None) };
    if !client.status().await?.remembers_machines {
        return Ok(None);
    }
    let guard = HoldingsGuard { client, node: name, abandoned: &args.abandon };
    guard
        .check(|holding| {
            *is_alive && holding.is_movable && (args.move_volumes || holding.kind != HoldingKind::Volumes)
        })
        .await?;
    Ok(Some(guard))
}

async fn consequence(part: &Part, moves_volumes: bool) -> anyhow::Result<String> {
    let (client, name) = match part {
        Part::Nothing => return Ok(String::new()),
        Part::Only => return Ok(" It is the cluster's last server, so all apps stop.".to_owned()),
        Part::OneOfSeveral { client, name, .. } => (client, name),
    };
    let mut text =
        format!(" {name} leaves the cluster for good, with the Machines that its region can't replace.");
    let volumes = move_volumes::volumes_on(client, name).await?;
    if !volumes.is_empty() && !moves_volumes {
        let names =
            Vec::from_iter(volumes.iter().map(|volume| format!("{} of {}", volume.id, volume.app_name)));
        text +=
            &format!(" The cluster loses the volumes {}, unless you pass --move-volumes.", names.join(", "));
    }
    Ok(text)
}
