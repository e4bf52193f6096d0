//! The file with the key of backups.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use skein_backups::BackupKey;

use crate::ctx::Ctx;
use crate::text;

pub(crate) fn name(key_id: &str) -> String {
    format!("backup-{key_id}.key")
}

/// The file, if this host has created the key.
pub(crate) fn find(key_id: &str, ctx: &Ctx) -> Option<PathBuf> {
    Some(ctx.config_root()?.join(name(key_id))).filter(|file| file.exists())
}

pub(super) fn read(file: &Path) -> anyhow::Result<String> {
    let read = || anyhow::Ok(text::decode(&std::fs::read(file)?)?.parse::<BackupKey>()?.expose());
    read().with_context(|| format!("read {}", file.display()))
}
