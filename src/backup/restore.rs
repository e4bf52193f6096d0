//! `skein backup restore`.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clap::Args;
use skein_api_client::Client;
use skein_api_types::backups::{AttachmentJson, RestoreBackup, RestoredJson, RestoredVolumeJson};
use skein_api_types::releases::Change;
use skein_model::{AppName, VolumeId};

use super::key_file;
use super::stores::{Source, describe};
use crate::ctx::Ctx;
use crate::out::{self, Confirmed};
use crate::progress::while_copying;
use crate::releases;
use crate::start::wait_until_started;

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The backup [default: the newest one that the key opens, and that has the volume]
    id: Option<String>,
    /// Restores only this volume, as a new one
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    volume: Vec<VolumeId>,
    /// Restores only the volumes that this app has lost with a node, or else all of its volumes, as new ones
    #[arg(short, long, conflicts_with = "volume")]
    app: Option<AppName>,
    #[command(flatten)]
    source: Source,
    /// The file with the key of the backups. A volume that is on a live node needs none
    #[arg(long, value_name = "FILE", required_unless_present_any = ["volume", "app"])]
    key: Option<PathBuf>,
    /// Puts Machines and volumes into another region if theirs has no node
    #[arg(long)]
    any_region: bool,
    /// Goes on without volumes and images that are damaged
    #[arg(long, conflicts_with_all = ["volume", "app"])]
    skip_damaged: bool,
    #[command(flatten)]
    confirmed: Confirmed,
}

pub(super) async fn run(args: RestoreArgs, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let RestoreArgs { id, volume, app, source, key, any_region, skip_damaged, confirmed } = args;
    let key = key.as_deref().map(key_file::read).transpose()?.unwrap_or_default();
    let request = RestoreBackup {
        store: source.store()?,
        backup: id,
        key,
        any_region,
        skip_damaged,
        volumes: volume,
        app,
        attach: client.status().await?.remembers_machines,
    };
    if !request.is_partial()
        && !confirmed.confirm("The backup replaces the organizations of this cluster, and their tokens.")?
    {
        return Ok(());
    }
    let restored = while_copying(client, request.app.as_ref(), client.restore_backup(&request)).await?;
    client.barrier().await?;
    if ctx.json {
        out::json(&restored)?;
    } else {
        out::data(&summary(&restored))?;
        restored.notes.iter().for_each(|note| out::note(note));
    }
    if request.is_partial() {
        return start_machines(restored, client).await;
    } else if !ctx.json {
        out::note(
            "point DNS to the new servers. Tokens of organizations are valid as they were at the time of the backup",
        );
        let plan = client.backup_plan().optional().await?;
        out::note(
            &plan
                .as_ref()
                .map_or_else(|| "this cluster has no backups; see `skein backup setup`".to_owned(), describe),
        );
    }
    Ok(())
}

fn summary(RestoredJson { backup, apps, machines, volumes, copies, .. }: &RestoredJson) -> String {
    if copies.is_empty() {
        return format!("backup {backup} is restored: apps {apps}, Machines {machines}, volumes {volumes}");
    }
    let line = |RestoredVolumeJson { original, id, app, node, backup }: &_| {
        format!("{id} on {node} has the files that {original} of {app} had at backup {backup}")
    };
    Vec::from_iter(copies.iter().map(line)).join("\n")
}

/// Goes on after a failure, because each Machine that serves again helps.
async fn start_machines(restored: RestoredJson, client: &Client) -> anyhow::Result<()> {
    let mut errors = Vec::new();
    for AttachmentJson { app, group, volumes, release } in restored.attachments {
        let ids = Vec::from_iter(volumes.iter().map(VolumeId::as_str)).join(" ");
        let advice = format!(
            "{ids} is restored, but has no Machine; try again with `skein volumes attach {ids} -a {app} -g {group}`"
        );
        let change = Change::Attach { volumes, group: Some(group) };
        let ended = match release {
            Some(number) => releases::until_complete(client, &app, number).await,
            None => releases::release(client, &app, &change).await,
        };
        errors.extend(ended.context(advice).err());
    }
    for (app, id) in &restored.started {
        errors.extend(wait_until_started(client, app, &client.machine(app, id).await?, true).await.err());
    }
    let failures =
        Vec::from_iter(restored.failures.into_iter().chain(errors.iter().map(|error| format!("{error:#}"))));
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
