//! `skein machines clone`, `move`, `update` and `kill`.

use std::path::Path;

use anyhow::{Context as _, ensure};
use clap::Args;
use fly_toml::split_words;
use skein_api_client::Client;
use skein_api_types::NodeJson;
use skein_api_types::machines::{CreateMachine, SendSignal, Signal, UpdateMachine};
use skein_api_types::volumes::CreateVolume;
use skein_model::facts::SUCCESSORS_LEVEL;
use skein_model::machine::{Init, MachineJson, MachineMount};
use skein_model::{AppName, MachineId, NodeName};

use super::list::{app_of, table};
use super::size::SizeArgs;
use crate::app_arg::{OptionalApp, pair};
use crate::ctx::Ctx;
use crate::images::{self, ReadyImage};
use crate::moves::move_one;
use crate::out::{self, Confirmed};
use crate::start::wait_until_started;

#[derive(Debug, Args)]
pub(crate) struct OneMachine {
    /// The Machine's id
    id: String,
    #[command(flatten)]
    app: OptionalApp,
}

impl OneMachine {
    async fn find(&self, client: &Client) -> anyhow::Result<(AppName, MachineJson)> {
        let app = app_of(client, &self.id, self.app.name()?.as_ref()).await?;
        Ok((app.clone(), client.machine(&app, &self.id).await?))
    }
}

#[derive(Debug, Args)]
pub(crate) struct CloneArgs {
    #[command(flatten)]
    source: OneMachine,
    /// The region [default: that of the Machine]
    #[arg(short, long)]
    region: Option<String>,
    /// The new Machine's name
    #[arg(long)]
    name: Option<String>,
    /// Keeps the new Machine stopped until the node of one of these is dead
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    standby_for: Vec<MachineId>,
    /// Mounts this volume in the place of the Machine's first one, or at a path [default: new, empty volumes]
    #[arg(long, value_name = "ID[:PATH]")]
    attach_volume: Option<String>,
    #[command(flatten)]
    size: SizeArgs,
}

#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    #[command(flatten)]
    machine: OneMachine,
    /// The node that gets the Machine and its volumes
    #[arg(long, value_name = "NODE")]
    to: NodeName,
}

#[derive(Debug, Args)]
pub(crate) struct UpdateArgs {
    #[command(flatten)]
    machine: OneMachine,
    /// Another image
    #[arg(short, long)]
    image: Option<String>,
    /// Another command
    #[arg(short = 'C', long)]
    command: Option<String>,
    /// An environment variable of the process
    #[arg(short, long = "env", value_name = "NAME=VALUE", value_parser = pair)]
    env: Vec<(String, String)>,
    /// A metadata entry of the Machine
    #[arg(short, long = "metadata", value_name = "NAME=VALUE", value_parser = pair)]
    metadata: Vec<(String, String)>,
    #[command(flatten)]
    size: SizeArgs,
    /// Starts the Machine hourly, daily, weekly or monthly
    #[arg(long)]
    schedule: Option<String>,
    /// Leaves the Machine stopped
    #[arg(long)]
    skip_start: bool,
    #[command(flatten)]
    confirmed: Confirmed,
}

pub(super) async fn clone(args: CloneArgs, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let (app, MachineJson { mut config, region, user, .. }) = args.source.find(client).await?;
    args.size.apply(&mut config);
    let mut region = args.region.clone().or(Some(region.to_string()));
    let mut node = None;
    let attached = args.attach_volume.as_deref().map(|text| text.split_once(':').unwrap_or((text, "")));
    if let Some((id, path)) = attached {
        let volume = client.volume(&app, &id.parse()?).await?;
        if config.mounts.is_empty() {
            ensure!(!path.is_empty(), "the Machine mounts no volume, so write --attach-volume {id}:PATH");
            config.mounts.push(MachineMount::default());
        }
        let mount = &mut config.mounts[0];
        mount.volume = volume.id.to_string();
        mount.name = volume.name.to_string();
        if !path.is_empty() {
            path.clone_into(&mut mount.path);
        }
        region = args.region.or(volume.region.map(|region| region.to_string()));
        node = volume.zone;
    }
    for mount in config.mounts.iter_mut().skip(attached.iter().count()) {
        let source = client.volume(&app, &mount.volume.parse()?).await?;
        let request = CreateVolume {
            name: source.name.to_string(),
            region: region.clone(),
            node,
            size_gb: Some(source.size_gb),
            ..CreateVolume::default()
        };
        let volume = client.create_volume(&app, &request).await.context("create a volume for the clone")?;
        out::note(&format!("volume {} ({}) was created, and is empty", volume.id, volume.name));
        (mount.volume, node) = (volume.id.to_string(), volume.zone);
    }
    if !args.standby_for.is_empty() {
        config.rest.insert("standbys".to_owned(), serde_json::json!(args.standby_for));
        // A deploy would start it.
        config.metadata.retain(|key, _| key != "fly_platform_version");
    }
    let starts = config.standbys().is_empty();
    let request =
        CreateMachine { name: args.name, region, config: Some(config), user, ..CreateMachine::default() };
    let created = client.create_machine(&app, &request).await?;
    crate::start::check_standby(client, &created).await?;
    finish(client, app, &created, starts, ctx).await
}

pub(super) async fn move_to(MoveArgs { machine, to }: MoveArgs, client: &Client) -> anyhow::Result<()> {
    let (app, MachineJson { id, node, .. }) = machine.find(client).await?;
    let from = node.context("the cluster does not tell the Machine's node; upgrade it")?;
    ensure!(from != to, "Machine {id} is on {to} already");
    // Nodes of earlier versions would choose a Machine themselves.
    let is_upgraded = |node: &NodeJson| node.build.format_level.is_none_or(|level| level >= SUCCESSORS_LEVEL);
    ensure!(
        client.nodes().await?.iter().all(is_upgraded),
        "this needs every node upgraded; see `skein node list`"
    );

    move_one(client, &app, &from, &to, Some(id)).await?;
    Ok(client.barrier().await?)
}

pub(super) async fn update(args: UpdateArgs, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let (app, MachineJson { id, mut config, instance_id, .. }) = args.machine.find(client).await?;
    if !args.confirmed.confirm(&format!("This stops the process of Machine {id}."))? {
        return Ok(());
    }
    let client = &client.with_timeout(images::TRANSFER_TIMEOUT);
    if let Some(name) = &args.image {
        config.image = ReadyImage::named(client, name, Path::new("")).await?.send(client, &app).await?;
        config.metadata.remove(skein_model::machine::DIRECTORY_KEY);
    }
    if let Some(words) = args.command.as_deref().map(split_words).transpose()? {
        config.init = match config.init.exec.is_empty() {
            true => Init { cmd: words, ..config.init },
            false => Init { exec: words, ..config.init },
        };
    }
    config.env.extend(args.env);
    config.metadata.extend(args.metadata);
    config.rest.extend(args.schedule.map(|schedule| ("schedule".to_owned(), schedule.into())));
    args.size.apply(&mut config);
    let starts = !args.skip_start && config.standbys().is_empty();
    let config = Some(config);
    let current_version = Some(instance_id.to_string());
    let request =
        UpdateMachine { config, current_version, skip_launch: args.skip_start, ..UpdateMachine::default() };
    let updated = client.update_machine(&app, &id, &request, false).await?;
    finish(client, app, &updated, starts, ctx).await
}

async fn finish(
    client: &Client,
    app: AppName,
    machine: &MachineJson,
    starts: bool,
    ctx: &Ctx,
) -> anyhow::Result<()> {
    if starts {
        wait_until_started(client, &app, machine, true).await?;
    }
    client.barrier().await?;
    let machine = client.machine(&app, &machine.id).await?;
    if ctx.json { out::json(&machine) } else { table(&[(app, machine)]).print() }
}

pub(super) async fn kill(machine: OneMachine, client: &Client) -> anyhow::Result<()> {
    let (app, MachineJson { id, .. }) = machine.find(client).await?;
    client.signal_machine(&app, &id, &SendSignal { signal: Signal::Name("SIGKILL".to_owned()) }).await?;
    out::note(&format!("the process of {id} is killed; its restart policy says what follows"));
    Ok(())
}
