//! `skein deploy`: makes a release from an app's `fly.toml`.

mod args;
mod build_args;
mod command;
mod contents;
mod dockerfile;
mod environment;
mod guest_files;
mod image_paths;
mod origin;
mod plan;
mod preview;
mod project;
mod release;
mod sources;

use anyhow::{Context as _, bail};
use fly_toml::Addresses;
use serde::Serialize;
use skein_api_client::{CallError, Client, MachineList, name_app};
use skein_api_types::NodeJson;
use skein_api_types::ips::{AllocateIp, IpJson, PRIVATE};
use skein_api_types::releases::{Change, Deployment, Options, Strategy};
use skein_clock as clock;
use skein_model::machine::{DEPLOYMENT_KEY, MachineJson};
use skein_model::region::Regions;
use skein_model::tls::is_local;
use skein_model::{AppName, MachineId, NetworkName, NodeName};
use skein_releases::Role;
use skein_releases::plan::Stage;
use ulid::Ulid;

pub(crate) use self::args::{Deploy, DeployArgs, Placement};
use self::contents::Contents;
pub(crate) use self::environment::local_environment;
use self::plan::check_addresses;
use self::preview::Preview;
pub(crate) use self::release::one_off_config;
use self::sources::Sources;
use super::app_arg::app_of_environment;
use super::ctx::Ctx;
use super::fleet::ApiFleet;
use super::images::ReadyImage;
use super::open::Web;
use super::restart::stage_secrets;
use super::{apps, config, egress, ips, machines, older_clusters, out, releases};

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Deployed {
    pub app: AppName,
    pub machines: Vec<MachineJson>,
    /// The app's addresses.
    pub ips: Vec<IpJson>,
    /// The Machines that were skipped because their nodes are unreachable.
    pub skipped: Vec<Skipped>,
    /// The number of the release; `None` while a node of the cluster runs an earlier binary.
    pub release: Option<u32>,
}

/// A Machine that was skipped because its node is unreachable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Skipped {
    pub machine: MachineId,
    pub node: Option<NodeName>,
    /// Whether the node carries out the deploy by itself when it is back. Otherwise another deploy is needed.
    pub deferred: bool,
}

pub(crate) async fn run(args: DeployArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    let deploy = Deploy::try_from(args)?;
    let is_detached = deploy.rollout.detach;
    match plan_and_deploy(&client, deploy).await? {
        Outcome::Deployed(deployed) if ctx.json => out::json(&deployed),
        Outcome::Deployed(Deployed { app, .. }) if is_detached => {
            out::note(&format!("`skein releases -a {app}` shows its result"));
            Ok(())
        }
        Outcome::Deployed(deployed) => report(&client, &deployed).await,
        Outcome::Planned(preview) if ctx.json => out::json(&preview),
        Outcome::Planned(preview) => preview.print(),
        Outcome::Built(image) if ctx.json => out::json(&serde_json::json!({ "image": image })),
        Outcome::Built(Some(image)) => out::data(&format!("image: {image}")),
        Outcome::Built(None) => {
            out::note("nothing was deployed; --push stores the image in the cluster");
            Ok(())
        }
    }
}

enum Outcome {
    Deployed(Deployed),
    /// Of a dry run.
    Planned(Box<Preview>),
    /// Of `--build-only`, with the name of the image if the cluster has it.
    Built(Option<String>),
}

/// Deploys an app. Returns when the Machines have started and every live node knows them.
///
/// # Errors
/// When the file is not valid, the API refuses, or the release fails.
pub(crate) async fn deploy(client: &Client, deploy: Deploy) -> anyhow::Result<Deployed> {
    match plan_and_deploy(client, deploy).await? {
        Outcome::Deployed(deployed) => Ok(deployed),
        Outcome::Planned(_) | Outcome::Built(_) => {
            bail!("--dry-run and --build-only are only for `skein deploy`")
        }
    }
}

async fn plan_and_deploy(client: &Client, deploy: Deploy) -> anyhow::Result<Outcome> {
    let (mut file, ignored_keys_note) = config::load_valid_with_notes(&deploy.config)?;
    file.build.image = deploy.image.clone().or(file.build.image);
    file.env.extend(deploy.env.iter().cloned());
    if let Some(region) = &deploy.primary_region {
        file.primary_region =
            Some(Regions::default().find(&region.trim().to_ascii_lowercase())?.code.to_string());
    }
    let mut named = deploy.app.clone();
    if named.is_none() && deploy.reads_environment {
        named = app_of_environment(file.app.as_deref())?;
    }
    let app = match (named, &file.app) {
        (Some(app), _) => app,
        (None, Some(name)) => name.parse()?,
        (None, None) => bail!("{} names no app; name one with -a", deploy.config.display()),
    };
    let existing = match machines::listing(client, &app).await {
        Err(CallError::Refused { status: 404, .. }) => MachineList::default(),
        listing => listing?,
    };
    // Everything that can be checked in advance is checked before the deploy changes anything.
    let directory = deploy
        .directory
        .clone()
        .map_or_else(std::env::current_dir, Ok)
        .context("find the current directory")?;
    let status = client.status().await?;
    deploy.rollout.check_support(&status)?;
    let Deploy { config, command, build_args, .. } = &deploy;
    let sources = Sources { directory: &directory, config, file: &file, command, build_args };
    sources.check_options()?;
    let label = build_args.label()?;
    let mut contents = Contents::plan(client, &status, &deploy, sources, &existing.machines).await?;
    ignored_keys_note.iter().for_each(|line| out::note(line));
    let nodes = client.nodes().await?;
    let (regions, is_default_region) = regions(&deploy.placement, &file, &nodes);
    let new_regions = if is_default_region && !existing.machines.is_empty() { &[][..] } else { &regions };
    let usual = status.image_architecture.as_deref().unwrap_or_default();
    let architectures = build_args::architectures(&nodes, &existing.machines, new_regions, usual);
    if build_args.build_only && !deploy.is_dry_run {
        let image = contents.make_image(client, &app, &deploy, sources, architectures).await?;
        let image = image.context("this app needs no image, so there is nothing to build")?;
        return push(client, &app, &deploy, &image).await.map(Outcome::Built);
    }
    let deployment = Ulid::from_parts(clock::unix_ms(), fastrand::u128(..));
    let configs = contents.configs.values_mut().chain(&mut contents.release);
    for config in configs.filter(|config| config.has_command() || config.names_image()) {
        config.metadata.insert(DEPLOYMENT_KEY.to_owned(), deployment.to_string());
    }
    let fleet = ApiFleet::new(client, &app);
    let mut inventory = fleet.inventory(&existing.machines).await?;
    inventory.missing = status.missing.get(&app).cloned().unwrap_or_default();
    let is_member = |machine: &&MachineJson| !Role::of(&machine.config).is_temporary();
    // An app that was made private must not get public addresses because its Machines are out of sight.
    let is_first_deploy = existing.machines.iter().find(is_member).is_none()
        && existing.unknown_nodes.is_empty()
        && inventory.missing.machines.is_empty();
    let wanted = match file.skein.addresses.unwrap_or_default() {
        Addresses::Public if deploy.flycast => Addresses::Private,
        stated @ (Addresses::Public | Addresses::Private | Addresses::Both) => stated,
    };
    let new_addresses = plan_addresses(client, &app, &contents.configs, wanted, is_first_deploy).await?;

    let change = |contents: &Contents| {
        let first_region = regions.first().filter(|region| !region.is_empty()).cloned();
        let mut options = deploy.rollout.options(&file, contents.release.clone(), first_region)?;
        if !status.has_releases {
            options = Options { strategy: Strategy::Immediate, ..options };
        }
        let groups = release::groups(contents.configs.clone(), &file);
        anyhow::Ok(Deployment {
            groups,
            regions: regions.clone(),
            is_default_region,
            options,
            scope: deploy.rollout.scope(),
            may_detach_volumes: false,
            may_replace_volumes: deploy.rollout.confirmed.is_given(),
        })
    };
    let preview = Preview::of(change(&contents)?, &inventory)?;
    let is_remembered = status.has_releases && inventory.members().next().is_some();
    check_nodes(
        &preview.stages,
        &nodes,
        is_default_region,
        if is_remembered { &[] } else { &existing.unknown_nodes },
    )?;
    let machine_count = preview.target.wanted().len();
    if let Placement::Regions(named) = &deploy.placement {
        preview.note_other_regions(named);
    }
    warn_about_primary_region(&file, &nodes);
    contents.hint(sources, machine_count).iter().for_each(|hint| out::note(hint));
    if deploy.is_dry_run {
        preview
            .target
            .options
            .release_command
            .iter()
            .for_each(|command| out::note(&format!("first the release command: {}", command.line)));
        return Ok(Outcome::Planned(Box::new(preview)));
    }
    let may_detach_volumes = preview.confirm_volumes(deploy.rollout.confirmed, status.has_rollouts)?;
    let image = contents.make_image(client, &app, &deploy, sources, architectures).await?;

    ensure_app(client, &app, &deploy).await?;
    let secrets = deploy.secrets.iter().map(|(name, value)| (name.clone(), Some(value.clone()))).collect();
    stage_secrets(client, &app, secrets).await?;
    if let Some(image) = image {
        contents.send_image(client, &app, &image, label).await?;
    }
    for kind in new_addresses {
        client.allocate_ip(&app, &AllocateIp { kind: kind.to_owned(), ..AllocateIp::default() }).await?;
    }
    let (release, skipped) = if status.has_releases {
        let mut deployment = Deployment { may_detach_volumes, ..change(&contents)? };
        release::complete(client, &app, &mut deployment.groups, deploy.image_cache.as_ref()).await?;
        let change = Change::Deploy(Box::new(deployment));
        let release = if deploy.rollout.detach {
            releases::begin(client, &app, &change).await?
        } else {
            releases::release(client, &app, &change).await?
        };
        (Some(release.number), release.behind.into_keys().map(|id| (id, true)).collect())
    } else {
        (None, older_clusters::deploy(fleet, Preview::of(change(&contents)?, &inventory)?.target).await?)
    };
    if !deploy.rollout.detach {
        client.barrier_for(&app).await?;
        crate::certs::await_own(client, &app).await?;
    }
    if is_local(&status.base_domain) {
        // In a testbed this opens the app's usual ports, where its user may already be waiting.
        client.urls().optional().await?;
    }
    ips::reach::report(client, &app).await?;
    egress::warn(client, &app, file.deploy.strategy.as_deref()).await?;
    let machines = machines::list(client, &app).await?;
    let ips = client.ips(&app).await?.ips;
    let node_of = |id| machines.iter().find(|machine| machine.id == id)?.node.clone();
    let skipped = skipped
        .into_iter()
        .map(|(machine, deferred)| Skipped { machine, node: node_of(machine), deferred })
        .collect();
    Ok(Outcome::Deployed(Deployed { app, machines, ips, skipped, release }))
}

/// Stores the image of `--build-only` if `--push` asks for that, and returns its name. Its tag keeps it until a deploy.
async fn push(
    client: &Client,
    app: &AppName,
    deploy: &Deploy,
    image: &ReadyImage,
) -> anyhow::Result<Option<String>> {
    if !deploy.build_args.push {
        return Ok(None);
    }
    ensure_app(client, app, deploy).await?;
    let usual = image.digest()?.map(|digest| digest.deployment_tag());
    let name = image.send_as(client, app, deploy.build_args.label()?.or(usual.as_deref())).await?;
    client.barrier().await?;
    Ok(name.split('@').next().map(str::to_owned))
}

/// A region for each new Machine of a group, and whether they apply only to groups without Machines.
fn regions(placement: &Placement, file: &fly_toml::AppConfig, nodes: &[NodeJson]) -> (Vec<String>, bool) {
    let accepting = nodes.iter().filter(|node| node.alive && !node.draining);
    match placement {
        Placement::Primary(count) => (vec![file.primary_region.clone().unwrap_or_default(); *count], true),
        Placement::Regions(regions) => (regions.clone(), false),
        Placement::EachNode => (accepting.map(|node| node.region.to_string()).collect(), false),
    }
}

fn warn_about_primary_region(file: &fly_toml::AppConfig, nodes: &[NodeJson]) {
    if let Some(primary) = file.primary_region.as_ref().filter(|region| !region.is_empty())
        && !nodes.iter().any(|node| node.region.as_str().eq_ignore_ascii_case(primary))
    {
        out::note(&format!(
            "warning: no node is in the primary region {primary}, so replays to PRIMARY_REGION fail; name another with --primary-region"
        ));
    }
}

/// `unknown` are the nodes of whose Machines nothing is known.
fn check_nodes(
    stages: &[Stage],
    nodes: &[NodeJson],
    is_default_region: bool,
    unknown: &[String],
) -> anyhow::Result<()> {
    let steps = stages.concat();
    for node in nodes.iter().filter(|node| unknown.iter().any(|name| name == node.name.as_str())) {
        plan::check_no_duplicates(&steps, is_default_region, &node.name, node.region)?;
        out::note(&format!(
            "warning: this deploy does not reach {}; deploy again when it is back",
            node.name
        ));
    }
    Ok(())
}

/// The kinds of addresses that the deploy allocates.
///
/// # Errors
/// When the app's addresses would not lead to its ports.
async fn plan_addresses(
    client: &Client,
    app: &AppName,
    configs: &plan::Configs,
    wanted: Addresses,
    is_first_deploy: bool,
) -> anyhow::Result<Vec<&'static str>> {
    let flycast = wanted != Addresses::Public;
    if flycast && let Some(warning) = plan::check_flycast(configs.values())? {
        out::note(warning);
    }
    let addresses = client.ips(app).optional().await?.unwrap_or_default().ips;
    let mut new_addresses = plan::new_addresses(configs, &addresses, wanted, is_first_deploy);
    if wanted == Addresses::Private
        && let Some(public) = addresses.iter().find(|ip| plan::PUBLIC_KINDS.contains(&ip.kind.as_str()))
    {
        out::note(&format!(
            "warning: {app} stays public, since it has the address {0}; `skein ips release {0} -a {app}` removes it",
            public.ip
        ));
    }

    let pools = client.pools().optional().await?.unwrap_or_default();
    if pools.allows_claims {
        // Only the user opens a port of the servers. The end of the deploy names the ports that stay closed.
        let has_pool = |is_ipv4| pools.pools.iter().any(|pool| pool.network.addr().is_ipv4() == is_ipv4);
        new_addresses.retain(|kind| !matches!(*kind, "v4" | "v6") || has_pool(*kind == "v4"));
    } else {
        check_addresses(configs, &addresses, &new_addresses)
            .map_err(|error| anyhow::anyhow!(name_app(&error.to_string(), app.as_str())))?;
        if plan::is_udp_without_ipv4(configs.values(), &addresses, &new_addresses) {
            out::note(&format!(
                "warning: the UDP services of {app} work over IPv6 only; `skein ips allocate-v4 -a {app}` allocates an IPv4 address"
            ));
        }
    }
    if flycast && plan::redirects_to_https(configs.values()) {
        out::note(&format!(
            "warning: force_https redirects clients of {app}.flycast to https://{app}.flycast, whose certificate only \
             Machines of this cluster trust; set force_https = false to serve plain HTTP"
        ));
    }
    Ok(new_addresses)
}

async fn ensure_app(client: &Client, app: &AppName, deploy: &Deploy) -> anyhow::Result<()> {
    if client.app(app).ignore_body().optional().await?.is_none() {
        let Deploy { org, network, .. } = deploy;
        apps::create(client, app, org, &network.clone().unwrap_or_else(NetworkName::default_network)).await?;
        out::note(&format!("app {app} was created in organization {org}"));
    }
    Ok(())
}

async fn report(client: &Client, deployed: &Deployed) -> anyhow::Result<()> {
    let Deployed { app, machines: listed, ips, .. } = deployed;
    let machines_with_app: Vec<_> = listed.iter().map(|machine| (app.clone(), machine.clone())).collect();
    machines::table(&machines_with_app).print()?;
    if ips.is_empty() {
        let allows_claims = client.pools().optional().await?.is_some_and(|pools| pools.allows_claims);
        let verb = if allows_claims { "allocate-v4" } else { "allocate-v6" };
        out::note(&format!("{app} has no public address; `skein ips {verb} -a {app}` allocates one"));
        return Ok(());
    }
    out::data("")?;
    ips::table(ips).print()?;
    for (org, network) in ips::flycast_networks(ips) {
        out::note(&format!("\n{app}.flycast leads to {app} in the network {network} of {org}"));
    }
    if ips.iter().all(|ip| ip.kind == PRIVATE) {
        return Ok(());
    }
    if let Some(web) = Web::of(client, app).await?
        && let Some(first) = web.endpoints.first()
    {
        out::note(&format!("\ntry it: {}", web.url(first)));
    }
    Ok(())
}
