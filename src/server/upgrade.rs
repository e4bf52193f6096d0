//! `skein server upgrade`.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use skein_api_client::Client;
use skein_api_types::NodeJson;
use skein_api_types::servers::ServerSettingsJson;
use skein_model::NodeName;
use tokio::time::{Instant, sleep};

use super::binary::{Binary, BinaryArg};
use super::protocol::{BINARY, Member, Request};
use super::setup::{checks, until_listed};
use super::ssh::{Helper, Server};
use crate::ctx::Ctx;
use crate::node::drain::{drain_within, undrain_after};
use crate::out;

/// The Machines of a drained node take no requests, so those in flight get only this long.
const DRAIN_TIME: Duration = Duration::from_secs(2);
const VOTER_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    /// The servers, as ssh names them [default: all, as `server init` and `server add` were given them, or else as root]
    #[arg(value_name = "SERVER")]
    destinations: Vec<String>,
    #[command(flatten)]
    binary: BinaryArg,
    /// Prints what the command would do, and changes nothing
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(args: UpgradeArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    let binary = args.binary.read()?;
    let shared = Client::new(ctx.target()?)?.server_settings().await?;
    let mut nodes = client.nodes().await?;
    ensure!(
        !shared.nodes.iter().all(|(_, address)| address.ip().is_loopback()),
        "this cluster runs on one host only; name one on servers with --context"
    );
    check_health(&nodes)?;
    // With the leader last, the cluster store needs one election.
    nodes.sort_by_key(|node| node.registry == "leader");
    let known = ctx.chosen_context()?.map(|(_, context)| context.servers).unwrap_or_default();
    let destination_of = |node: &NodeJson| {
        let address =
            shared.nodes.iter().find(|(name, _)| *name == node.name).map(|(_, address)| address.ip());
        known.get(&node.name).cloned().or(node
            .api_tls
            .map(|api| api.ip())
            .or(address)
            .map(|ip| format!("root@{ip}")))
    };
    let destinations = if args.destinations.is_empty() {
        nodes.iter().filter_map(destination_of).collect()
    } else {
        args.destinations
    };
    let mut servers = Vec::new();
    for destination in &destinations {
        let server = Server::survey(destination).await?;
        binary.check_runs_on(destination, &server.architecture)?;
        ensure!(
            server.installed.is_some(),
            "{destination} has no {BINARY}; upgrade it in the way it was installed"
        );
        servers.push(server);
    }
    let mut upgraded = Vec::new();
    for (index, server) in servers.iter().enumerate() {
        if args.dry_run {
            let path = binary.path.display();
            let destination = &server.destination;
            out::data(&format!(
                "{}. copy {path} to {destination}; unless its node runs that, restart it with that and its units, and wait until it is ready",
                index + 1
            ))?;
            continue;
        }
        let stopped = || {
            format!(
                "the upgrade has stopped at {}; {} further servers are unchanged",
                server.destination,
                servers.len() - index - 1
            )
        };
        upgraded.extend(upgrade(&client, server, &binary, &shared).await.with_context(stopped)?);
    }
    if ctx.json && !args.dry_run { out::json(&serde_json::json!({ "upgraded": upgraded })) } else { Ok(()) }
}

/// A node that restarts beside one that is unreachable can cost the cluster store its quorum.
fn check_health(nodes: &[NodeJson]) -> anyhow::Result<()> {
    for NodeJson { name, alive, trouble, .. } in nodes {
        ensure!(alive, "{name} is dead; start it, or run `skein node remove {name}`");
        ensure!(
            trouble.is_none(),
            "{name} is unhealthy: {}; fix that first",
            trouble.as_deref().unwrap_or_default()
        );
    }
    Ok(())
}

/// The cluster raises its format level to the lowest one of its nodes. A binary below that may start, but stops following
/// the cluster store at the first change that it can't read. `levels` has `None` for a node that does not report its own.
fn check_format_level(binary: u32, levels: impl Iterator<Item = Option<u32>>) -> anyhow::Result<()> {
    let cluster = levels.map(Option::unwrap_or_default).min().unwrap_or_default();
    ensure!(
        binary >= cluster,
        "the binary reads format level {binary}, and the cluster has level {cluster}, which can't be lowered; name a \
         newer binary with --program FILE"
    );
    Ok(())
}

/// A voter that has just restarted is ready for clients before it follows a leader again.
async fn until_voting(client: &Client, voter: &NodeName) -> anyhow::Result<()> {
    let deadline = Instant::now() + VOTER_TIMEOUT;
    // Earlier versions lack the call.
    while let Err(error) = client.catch_up(voter).optional().await {
        ensure!(Instant::now() < deadline, "the voter {voter} does not follow the cluster store: {error}");
        sleep(RETRY_PAUSE).await;
    }
    Ok(())
}

/// Returns the server's node, unless it ran the binary already.
async fn upgrade(
    client: &Client,
    server: &Server,
    binary: &Binary,
    shared: &ServerSettingsJson,
) -> anyhow::Result<Option<NodeName>> {
    out::announce_target();
    let mut helper = server.helper(Some(binary)).await?;
    let member: Member =
        helper.ask::<Option<_>>(&Request::Inspect).await?.context("the server has no node")?;
    checks::membership(&server.destination, &member, shared)?;
    let name = member.name;
    if member.runs_helper_program {
        out::note(&format!("{name} runs this binary already"));
        return helper.close().await.map(|_| None);
    }
    let nodes = client.nodes().await?;
    check_health(&nodes)?;
    check_format_level(helper.format_level, nodes.iter().map(|node| node.build.format_level))?;
    for voter in nodes.iter().filter(|node| node.is_voter() && node.name != name) {
        until_voting(client, &voter.name).await?;
    }
    if member.hands_over {
        out::note(&format!("restarting {name}"));
        helper.ask::<()>(&Request::Upgrade).await?;
    } else {
        drain_and_upgrade(client, &mut helper, &name).await?;
    }
    helper.close().await?;
    until_listed(client, &name).await?;
    out::note(&format!("{name} is ready with the new binary"));
    Ok(Some(name))
}

/// For a node that can't leave its clients to the next process.
async fn drain_and_upgrade(client: &Client, helper: &mut Helper, name: &NodeName) -> anyhow::Result<()> {
    out::note(&format!("draining and restarting {name}, which refuses clients for a moment"));
    let restarting = async {
        drain_within(client, name, DRAIN_TIME).await?;
        helper.ask::<()>(&Request::Upgrade).await
    };
    let Err(error) = restarting.await else { return Ok(()) };
    Err(undrain_after(error, client, name).await)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn going_back_is_refused_only_once_all_nodes_are_upgraded() {
        let check = |binary, levels: &[Option<u32>]| check_format_level(binary, levels.iter().copied());
        check(6, &[Some(5), Some(5)]).unwrap();
        check(6, &[Some(6)]).unwrap();
        check(5, &[Some(6), Some(5)]).unwrap();
        check(3, &[Some(6), None]).unwrap();

        let error = check(5, &[Some(6), Some(6)]).unwrap_err().to_string();
        assert!(error.contains("reads format level 5, and the cluster has level 6"), "{error}");
        check(4, &[Some(6), Some(5)]).unwrap_err();
    }
}
