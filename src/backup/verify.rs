//! `skein backup verify`.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clap::Args;
use skein_api_client::Client;
use skein_api_types::backups::{VerifiedJson, VerifyBackup};

use super::key_file;
use super::stores::Source;
use crate::ctx::Ctx;
use crate::out;
use crate::progress::megabytes;

#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// The backup [default: the newest one]
    id: Option<String>,
    #[command(flatten)]
    source: Source,
    /// The file with the key of the backups [default: the one beside the contexts]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
}

pub(super) async fn run(args: VerifyArgs, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let store = args.source.store()?;
    let file = match args.key {
        Some(file) => file,
        None => {
            let mut all = client.backups(store.as_ref()).await?;
            all.retain(|backup| args.id.as_ref().is_none_or(|id| backup.id.eq_ignore_ascii_case(id.trim())));
            let key_id = all.pop().context("there is no such backup; see `skein backup list`")?.key_id;
            key_file::find(&key_id, ctx)
                .with_context(|| format!("name the file {} with --key", key_file::name(&key_id)))?
        }
    };
    let verified =
        client.verify_backup(&VerifyBackup { store, backup: args.id, key: key_file::read(&file)? }).await?;
    let VerifiedJson { backup, size, damaged, gaps } = &verified;
    if ctx.json {
        out::json(&verified)?;
    } else if damaged.is_empty() {
        out::data(&format!("backup {backup} is undamaged: {} were read", megabytes(*size)))?;
    }
    ensure!(
        damaged.is_empty(),
        "backup {backup} is damaged; make a new one with `skein backup create`\n{}",
        damaged.join("\n")
    );
    ensure!(gaps.is_empty(), "backup {backup} has gaps: {}", gaps.join("; "));
    Ok(())
}
