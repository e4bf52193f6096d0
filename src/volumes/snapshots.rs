//! `skein volumes snapshots`: copies of a volume's files at one point in time.

use clap::Subcommand;
use serde::Serialize;
use skein_api_client::Client;
use skein_api_types::volumes::VolumeSnapshotJson;
use skein_model::{SnapshotId, VolumeId};

use crate::app_arg::AppArg;
use crate::out::{self, Table};

/// The subcommands of `skein volumes snapshots`.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotsCommand {
    /// Copies the files of a volume. The volume's Machine is paused during the copy
    Create {
        /// The id of the volume
        id: VolumeId,
        #[command(flatten)]
        app: AppArg,
    },
    /// Lists the snapshots of a volume
    #[command(visible_alias = "ls")]
    List {
        /// The id of the volume
        id: VolumeId,
        #[command(flatten)]
        app: AppArg,
    },
}

/// The fields of a snapshot that the commands print.
#[derive(Debug, Serialize)]
struct SnapshotRow {
    id: SnapshotId,
    status: String,
    /// The size in bytes.
    size: u64,
    retention_days: u32,
    created_at: String,
}

impl From<VolumeSnapshotJson> for SnapshotRow {
    fn from(
        VolumeSnapshotJson { id, status, size, retention_days, created_at, .. }: VolumeSnapshotJson,
    ) -> Self {
        Self { id, status, size, retention_days, created_at }
    }
}

pub(super) async fn run(command: SnapshotsCommand, client: &Client, json: bool) -> anyhow::Result<()> {
    let snapshots: Vec<SnapshotRow> = match command {
        SnapshotsCommand::Create { id, app } => {
            let snapshot = SnapshotRow::from(client.create_volume_snapshot(&app.name()?, &id).await?);
            if json {
                return out::json(&snapshot);
            }
            vec![snapshot]
        }
        SnapshotsCommand::List { id, app } => {
            client.volume_snapshots(&app.name()?, &id).await?.into_iter().map(SnapshotRow::from).collect()
        }
    };
    if json {
        return out::json(&snapshots);
    }
    let mut table = Table::new(&["ID", "STATUS", "SIZE", "KEPT FOR", "CREATED"]);
    for snapshot in snapshots {
        table.row([
            snapshot.id.to_string(),
            snapshot.status,
            format!("{:.1} MiB", snapshot.size as f64 / f64::from(1 << 20)),
            format!("{} days", snapshot.retention_days),
            snapshot.created_at,
        ]);
    }
    table.print()
}
