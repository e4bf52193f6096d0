//! `skein volumes`: manages volumes, which are persistent directories for the files of Machines.

mod attach;
mod snapshots;

use anyhow::Context as _;
use clap::Subcommand;
use serde::Serialize;
use skein_api_types::machines::UNREACHABLE;
use skein_api_types::volumes::{CreateVolume, VolumeJson};
use skein_model::{MachineId, NodeName, SnapshotId, VolumeId, VolumeName};

use super::app_arg::AppArg;
use super::ctx::Ctx;
use super::out::{self, Confirmed, Table};
use super::progress::megabytes;
use super::progress::while_copying;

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
        /// The node, instead of a region
        #[arg(long, conflicts_with = "region")]
        node: Option<NodeName>,
        /// The size in GB, beyond which the volume is reported. It is not enforced
        #[arg(short, long, default_value_t = 1)]
        size: u32,
        /// Restores the files of this snapshot, by default on the snapshot's node
        #[arg(long, value_name = "ID")]
        snapshot_id: Option<SnapshotId>,
        /// Accepted as on Fly.io; the command asks nothing
        #[arg(short = 'y', long = "yes", hide = true)]
        _yes: bool,
    },
    /// Raises the size of a volume, beyond which it is reported
    Extend {
        /// The id of the volume
        id: VolumeId,
        /// The new size in GB, or +GB for that much more
        #[arg(short, long, value_parser = new_size)]
        size: NewSize,
        #[command(flatten)]
        app: AppArg,
        /// Accepted as on Fly.io; the command asks nothing
        #[arg(short = 'y', long = "yes", hide = true)]
        _yes: bool,
    },
    /// Creates a volume with the files of another volume
    Fork {
        /// The id of the volume to copy
        id: VolumeId,
        /// The name of the new volume [default: the name of the copied one]
        #[arg(short, long)]
        name: Option<VolumeName>,
        /// The region of the new volume [default: that of the copied one]
        #[arg(short, long)]
        region: Option<String>,
        /// Its node, instead of a region
        #[arg(long, conflicts_with = "region")]
        node: Option<NodeName>,
        #[command(flatten)]
        app: AppArg,
    },
    /// Gives volumes that no Machine has to a new Machine, or to one that exists
    Attach(attach::AttachArgs),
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NewSize {
    Total(u32),
    More(u32),
}

fn new_size(text: &str) -> Result<NewSize, &'static str> {
    let text = text.trim().to_ascii_lowercase();
    let gigabytes = text
        .trim_end_matches("gb")
        .trim()
        .parse()
        .map_err(|_| "write whole gigabytes, such as 10 or +5gb")?;
    Ok(if text.starts_with('+') { NewSize::More(gigabytes) } else { NewSize::Total(gigabytes) })
}

/// The fields of a volume that the commands print.
#[derive(Debug, Serialize)]
struct VolumeRow {
    id: VolumeId,
    name: VolumeName,
    state: String,
    region: String,
    /// The node that has the volume.
    zone: String,
    size_gb: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    attached_machine_id: Option<MachineId>,
    #[serde(skip)]
    host_status: String,
    created_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes_used: Option<u64>,
}

impl From<VolumeJson> for VolumeRow {
    fn from(volume: VolumeJson) -> Self {
        let region = volume.region.map(|region| region.to_string()).unwrap_or_default();
        let zone = volume.zone.map(|node| node.to_string()).unwrap_or_default();
        let VolumeJson {
            id,
            name,
            state,
            size_gb,
            attached_machine_id,
            host_status,
            created_at,
            bytes_used,
            ..
        } = volume;
        Self {
            id,
            name,
            state,
            region,
            zone,
            size_gb,
            attached_machine_id,
            host_status,
            created_at,
            bytes_used,
        }
    }
}

pub(crate) async fn run(command: VolumesCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        VolumesCommand::Create { name, app, region, node, size, snapshot_id, .. } => {
            let name = name.to_string();
            let snapshot_id = snapshot_id.map(|id| id.to_string());
            let request = CreateVolume {
                name,
                region,
                node,
                size_gb: Some(size),
                snapshot_id,
                ..CreateVolume::default()
            };
            let app = app.name()?;
            let volume = VolumeRow::from(
                while_copying(&client, Some(&app), client.create_volume(&app, &request)).await?,
            );
            client.barrier().await?;
            if ctx.json { out::json(&volume) } else { table(&[volume]).print() }
        }
        VolumesCommand::Fork { id, name, region, node, app } => {
            let app = app.name()?;
            let volume = client.volume(&app, &id).await?;
            let request = CreateVolume {
                name: name.unwrap_or(volume.name).to_string(),
                size_gb: Some(volume.size_gb),
                source_volume_id: Some(id.to_string()),
                region,
                node,
                ..CreateVolume::default()
            };
            let fork = VolumeRow::from(
                while_copying(&client, Some(&app), client.create_volume(&app, &request)).await?,
            );
            client.barrier().await?;
            if ctx.json { out::json(&fork) } else { table(&[fork]).print() }
        }
        VolumesCommand::Extend { id, size, app, .. } => {
            let app = app.name()?;
            let size_gb = match size {
                NewSize::Total(size) => size,
                NewSize::More(more) => client.volume(&app, &id).await?.size_gb.saturating_add(more),
            };
            client.extend_volume(&app, &id, size_gb).await?;
            client.barrier().await?;
            let volume = VolumeRow::from(client.volume(&app, &id).await?);
            if ctx.json { out::json(&volume) } else { table(&[volume]).print() }
        }
        VolumesCommand::Attach(args) => attach::run(args, &client).await,
        VolumesCommand::Snapshots(command) => snapshots::run(command, &client, ctx.json).await,
        VolumesCommand::List { app } => {
            let app = app.name()?;
            let volumes: Vec<_> = client.volumes(&app).await?.into_iter().map(VolumeRow::from).collect();
            let lost = crate::missing::of_app(&client, &app).await?.volumes;
            if ctx.json {
                lost.iter().for_each(|volume| out::note(&format!("warning: {volume}")));
                return out::json(&volumes);
            }
            table(&volumes).print()?;
            lost.iter().try_for_each(|volume| out::data(&volume.to_string()))
        }
        VolumesCommand::Show { id, app } => {
            let volume = VolumeRow::from(client.volume(&app.name()?, &id).await?);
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
                client.destroy_volume(&app, &id).await.with_context(|| format!("destroy {id}"))?;
                out::note(&format!("{id} is destroyed"));
            }
            Ok(client.barrier().await?)
        }
    }
}

fn usage(bytes: u64, size_gb: u32) -> String {
    let size = u64::from(size_gb.max(1)) << 30;
    let remark = if bytes > size { ", beyond its size" } else { "" };
    format!("{} ({} %{remark})", megabytes(bytes), bytes * 100 / size)
}

fn table(volumes: &[VolumeRow]) -> Table {
    let mut table = Table::new(&["ID", "NAME", "SIZE", "REGION", "NODE", "MACHINE", "CREATED", "USED"]);
    for volume in volumes {
        table.row([
            volume.id.to_string(),
            volume.name.to_string(),
            format!("{} GB", volume.size_gb),
            volume.region.clone(),
            volume.zone.clone(),
            match volume.attached_machine_id {
                Some(machine) => machine.to_string(),
                None if volume.host_status == UNREACHABLE => "unknown".to_owned(),
                None => String::new(),
            },
            volume.created_at.clone(),
            volume.bytes_used.map(|bytes| usage(bytes, volume.size_gb)).unwrap_or_default(),
        ]);
    }
    table
}
