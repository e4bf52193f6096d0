//! `skein backup volumes`.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use skein_api_client::Client;
use skein_api_types::backups::{StoredVolumeJson, VerifyBackup};

use super::key_file;
use super::stores::Source;
use crate::ctx::Ctx;
use crate::out::{self, Table};
use crate::progress::megabytes;

#[derive(Debug, Args)]
pub(crate) struct VolumesArgs {
    /// The backup [default: the newest one]
    id: Option<String>,
    #[command(flatten)]
    source: Source,
    /// The file with the key of the backups, to show Machines, and the names of volumes that are gone
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
}

pub(super) async fn run(args: VolumesArgs, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let key = args.key.as_deref().map(key_file::read).transpose()?.unwrap_or_default();
    let request = VerifyBackup { store: args.source.store()?, backup: args.id, key };
    let volumes = client.stored_volumes(&request).await.context("read a backup of `skein backup list`")?;
    if ctx.json {
        return out::json(&volumes);
    }
    let mut table = Table::new(&["ID", "APP", "NAME", "MACHINE", "SIZE", "BACKUP", "NOW"]);
    for StoredVolumeJson { id, app, name, machine, size, backup, is_lost, present_id } in volumes {
        let now = match present_id {
            Some(present) if present == id => "exists".to_owned(),
            Some(present) => format!("moved, as {present}"),
            None if is_lost => "lost".to_owned(),
            None => "gone".to_owned(),
        };
        table.row([id.to_string(), cell(app), cell(name), cell(machine), megabytes(size), backup, now]);
    }
    table.print()
}

fn cell(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}
