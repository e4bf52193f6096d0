//! `skein volumes`: manages volumes, which are persistent directories for the files of Machines.

mod snapshots;

use std::time::Duration;

use anyhow::Context as _;
use clap::Subcommand;
use serde::{Deserialize, Serialize};
use skein_api_server::VOLUME_COPY_TIMEOUT;
use skein_model::{AppName, MachineId, SnapshotId, VolumeId, VolumeName};

use super::app_arg::AppArg;
use super::client::{CallError, Client, segment};
use super::ctx::Ctx;
use super::out::{self, Confirmed, Table};

/// The subcommands of `skein volumes`.
#[derive(Debug, Subcommand)]
pub(crate) enum VolumesCommand {
    /// Creates a volume
    Create {
        /// The volume's name, such as data
        name: VolumeName,
        #[command(flatten)]
        app: AppArg,
        /// The region [default: chosen by Skein]
        #[arg(short, long)]
        region: Option<String>,
        /// The size in GB, which is reported but not enforced
        #[arg(short, long, default_value_t = 1)]
        size: u32,
        /// Restores the files of this snapshot, on the snapshot's node
        #[arg(long, value_name = "ID", conflicts_with = "region")]
        snapshot_id: Option<SnapshotId>,
    },
    /// Creates a volume with the files of another volume, on the same node
    Fork {
        /// The id of the volume to copy
        id: VolumeId,
        /// The name of the new volume [default: the name of the copied one]
        #[arg(short, long)]
        name: Option<VolumeName>,
        #[command(flatten)]
        app: AppArg,
    },
    /// Copies of volumes: create, list
    #[command(subcommand)]
    Snapshots(snapshots::SnapshotsCommand),
    /// Lists volumes
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        app: AppArg,
    },
    /// Shows a volume
    Show {
        /// The id of the volume
        id: VolumeId,
        #[command(flatten)]
        app: AppArg,
    },
    /// Destroys volumes with the files on them
    #[command(visible_alias = "delete")]
    Destroy {
        /// The ids of the volumes
        #[arg(required = true, value_name = "ID")]
        ids: Vec<VolumeId>,
        #[command(flatten)]
        app: AppArg,
        #[command(flatten)]
        confirmed: Confirmed,
    },
}

/// A volume, as the API returns it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct VolumeRow {
    pub(crate) id: VolumeId,
    pub(crate) name: String,
    /// `created`, or `destroyed`.
    pub(crate) state: String,
    #[serde(default)]
    pub(crate) region: String,
    /// The node that has the volume.
    #[serde(default)]
    pub(crate) zone: String,
    /// The requested size in GB.
    #[serde(default)]
    pub(crate) size_gb: u32,
    /// The Machine that mounts the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) attached_machine_id: Option<MachineId>,
    /// `unreachable` if the volume's node does not answer.
    #[serde(default, skip_serializing)]
    pub(crate) host_status: String,
    /// The time of the creation, in RFC 3339 format.
    #[serde(default)]
    pub(crate) created_at: String,
}

/// Runs `skein volumes`.
pub(crate) async fn run(command: VolumesCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        VolumesCommand::Create { name, app, region, size, snapshot_id } => {
            let body = serde_json::json!({
                "name": name, "region": region, "size_gb": size, "snapshot_id": snapshot_id,
            });
            let volume = create(&client, &app.name()?, &body).await?;
            client.barrier().await?;
            if ctx.json { out::json(&volume) } else { table(&[volume]).print() }
        }
        VolumesCommand::Fork { id, name, app } => {
            let app = app.name()?;
            let volume: VolumeRow = client.get(&format!("{}/{id}", path(&app))).await?;
            let name = name.map_or(volume.name, |name| name.to_string());
            let body = serde_json::json!({ "name": name, "size_gb": volume.size_gb, "source_volume_id": id });
            let fork = create(&client, &app, &body).await?;
            client.barrier().await?;
            if ctx.json { out::json(&fork) } else { table(&[fork]).print() }
        }
        VolumesCommand::Snapshots(command) => snapshots::run(command, &client, ctx.json).await,
        VolumesCommand::List { app } => {
            let volumes = list(&client, &app.name()?).await?;
            if ctx.json { out::json(&volumes) } else { table(&volumes).print() }
        }
        VolumesCommand::Show { id, app } => {
            let volume: VolumeRow = client.get(&format!("{}/{id}", path(&app.name()?))).await?;
            if ctx.json { out::json(&volume) } else { table(&[volume]).print() }
        }
        VolumesCommand::Destroy { ids, app, confirmed } => {
            let app = app.name()?;
            let names: Vec<String> = ids.iter().map(ToString::to_string).collect();
            if !confirmed
                .confirm_irreversible(&format!("This destroys {} and all files there.", names.join(", ")))?
            {
                return Ok(());
            }
            for id in ids {
                client
                    .delete(&format!("{}/{id}", path(&app)))
                    .await
                    .with_context(|| format!("destroy {id}"))?;
                out::note(&format!("{id} is destroyed"));
            }
            Ok(client.barrier().await?)
        }
    }
}

fn path(app: &AppName) -> String {
    format!("/v1/apps/{}/volumes", segment(app.as_str()))
}

/// Lists the volumes of an app.
pub(crate) async fn list(client: &Client, app: &AppName) -> Result<Vec<VolumeRow>, CallError> {
    client.get(&path(app)).await
}

/// Creates a volume of an app. If `body` names files to copy, the API responds after the copy.
pub(crate) async fn create(
    client: &Client,
    app: &AppName,
    body: &serde_json::Value,
) -> Result<VolumeRow, CallError> {
    let has_source = ["snapshot_id", "source_volume_id"].iter().any(|source| !body[*source].is_null());
    let extra = if has_source { VOLUME_COPY_TIMEOUT } else { Duration::ZERO };
    client.with_extra_time(extra).post(&path(app), body).await
}

fn table(volumes: &[VolumeRow]) -> Table {
    let mut table = Table::new(&["ID", "NAME", "SIZE", "REGION", "NODE", "MACHINE", "CREATED"]);
    for volume in volumes {
        table.row([
            volume.id.to_string(),
            volume.name.clone(),
            format!("{} GB", volume.size_gb),
            volume.region.clone(),
            volume.zone.clone(),
            match volume.attached_machine_id {
                Some(machine) => machine.to_string(),
                None if volume.host_status == super::machines::UNREACHABLE => "unknown".to_owned(),
                None => String::new(),
            },
            volume.created_at.clone(),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::time::Instant;

    use super::*;
    use crate::cli::client::Target;

    #[tokio::test(start_paused = true)]
    async fn creation_of_a_volume_waits_for_the_copy_of_its_files() {
        // Connections are accepted by the kernel, and no request is answered.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let client = Client::new(Target::new(&url, "t")).unwrap();
        for (body, copies) in [
            (json!({ "name": "data", "snapshot_id": null }), false),
            (json!({ "name": "data", "snapshot_id": "vs_1" }), true),
            (json!({ "name": "data", "source_volume_id": "vol_1" }), true),
        ] {
            let begun = Instant::now();
            let error = create(&client, &"shop".parse().unwrap(), &body).await.unwrap_err();
            assert!(matches!(error, CallError::Unreachable { .. }), "{error}");
            assert_eq!(begun.elapsed() > VOLUME_COPY_TIMEOUT, copies, "{body}");
        }
    }
}
