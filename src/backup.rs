//! `skein backup`: plans, makes, lists, verifies and restores backups.

pub(crate) mod key_file;
mod restore;
mod stores;
mod verify;
mod volumes;

use anyhow::{Context as _, ensure};
use clap::Subcommand;
use skein_api_client::Client;
use skein_api_types::backups::{BackupJson, BackupPlanJson, SetBackupPlan};
use skein_backups::BackupKey;
use skein_model::{NodeName, VolumeId};

use self::restore::RestoreArgs;
use self::stores::Source;
pub(crate) use self::stores::{describe, store};
use self::verify::VerifyArgs;
use crate::contexts::{create_directory, write_private};
use crate::ctx::Ctx;
use crate::out::{self, Confirmed, Table};
use crate::period;
use crate::progress::megabytes;

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Shows or changes where backups go, and when. The first time, it creates their key
    Setup {
        /// s3://BUCKET/PREFIX, with the variables AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_SESSION_TOKEN,
        /// AWS_REGION and AWS_ENDPOINT_URL; or a directory on a server
        #[arg(long, value_name = "STORE")]
        to: Option<String>,
        /// The node that has the directory [default: the one that answers]
        #[arg(long, requires = "to")]
        node: Option<NodeName>,
        /// The time between two backups, such as 6h, or never [default: 1d]
        #[arg(long, value_name = "TIME", value_parser = interval)]
        every: Option<u64>,
        /// The number of backups that are kept [default: 14]
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
        keep: Option<u32>,
        /// Creates a new key for further backups. Earlier ones still need the old key, and stay in the store
        #[arg(long)]
        new_key: bool,
    },
    /// Makes a backup now
    Create,
    /// Lists backups
    #[command(visible_alias = "ls")]
    List(Source),
    /// Lists the volumes in a backup
    Volumes(volumes::VolumesArgs),
    /// Reads a backup through, and fails if a part of it is damaged
    Verify(VerifyArgs),
    /// Restores a backup into a new cluster, or volumes into this one
    Restore(RestoreArgs),
    /// Gives up a volume of a removed node, whose last copy is otherwise kept until it is restored
    Forget {
        /// The id of the volume
        volume: VolumeId,
        #[command(flatten)]
        confirmed: Confirmed,
    },
}

fn interval(text: &str) -> Result<u64, String> {
    if text.eq_ignore_ascii_case("never") { Ok(0) } else { period::seconds(text) }
}

pub(crate) async fn run(command: BackupCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        BackupCommand::Setup { to, node, every, keep, new_key } => {
            let store = to.map(|location| store(&location, node)).transpose()?;
            if store.as_ref().is_some_and(|store| store.session_token.is_some()) {
                out::note(
                    "warning: backups fail once AWS_SESSION_TOKEN expires; repeat this command with each new one",
                );
            }
            let change = SetBackupPlan { store, every_seconds: every, keep, public_key: None };
            let current = client.backup_plan().optional().await?;
            ensure!(
                current.is_some() || change.store.is_some(),
                "the cluster has no backups; name a store for them with --to"
            );
            let plan = match current {
                Some(plan) if !new_key && change == SetBackupPlan::default() => plan,
                Some(_) if !new_key => client.set_backup_plan(&change).await?,
                Some(_) | None => set_up_with_new_key(&client, change, ctx).await?,
            };
            if ctx.json { out::json(&plan) } else { out::data(&describe(&plan)) }
        }
        BackupCommand::Create => {
            let backup = client.create_backup().await?;
            if ctx.json { out::json(&backup) } else { table(std::slice::from_ref(&backup)).print() }?;
            backup.warning.iter().for_each(|warning| out::note(&format!("warning: {warning}")));
            ensure!(backup.gaps.is_empty(), "the backup was made, but has gaps: {}", backup.gaps.join("; "));
            Ok(())
        }
        BackupCommand::List(source) => {
            let store = source.store()?;
            let backups = client.backups(store.as_ref()).await?;
            if store.is_none() {
                out::note(&describe(&client.backup_plan().await?));
            }
            if ctx.json { out::json(&backups) } else { table(&backups).print() }
        }
        BackupCommand::Volumes(args) => volumes::run(args, &client, ctx).await,
        BackupCommand::Verify(args) => verify::run(args, &client, ctx).await,
        BackupCommand::Restore(args) => restore::run(args, &client, ctx).await,
        BackupCommand::Forget { volume, confirmed } => {
            if confirmed.confirm_irreversible(&format!(
                "The last copy of {volume} will be removed with the old backups."
            ))? {
                client.forget_lost_volume(&volume).await?;
                client.barrier().await?;
                out::note(&format!("{volume} is given up"));
            }
            Ok(())
        }
    }
}

/// Changes the plan to a new key. Its file is written first, so that no backup exists without it.
pub(crate) async fn set_up_with_new_key(
    client: &Client,
    change: SetBackupPlan,
    ctx: &Ctx,
) -> anyhow::Result<BackupPlanJson> {
    let key = BackupKey::generate();
    let file = create_directory(ctx.config_root().as_deref())?.join(key_file::name(&key.public().id()));
    let domain = client.status().await?.base_domain;
    write_private(
        &file,
        &format!(
            "# The key of Skein's backups of {domain}, for `skein backup restore --key`.\n{}\n",
            key.expose()
        ),
    )?;
    let result =
        client.set_backup_plan(&SetBackupPlan { public_key: Some(key.public().to_hex()), ..change }).await;
    // After other failures the cluster may have the key.
    if result.as_ref().is_err_and(|error| error.status().is_some_and(|status| status < 500)) {
        std::fs::remove_file(&file).with_context(|| format!("remove {}", file.display()))?;
    }
    let plan = result?;
    out::note(&format!(
        "the key of the backups is in {}. Keep a copy elsewhere: no server has it, and no backup opens without it",
        file.display()
    ));
    Ok(plan)
}

fn table(backups: &[BackupJson]) -> Table {
    let mut table = Table::new(&["ID", "CREATED", "KEY", "SIZE", "APPS", "VOLUMES", "IMAGES", "GAPS"]);
    for backup in backups {
        let counts = [backup.apps, backup.volumes, backup.images].map(|count| count.to_string());
        let start =
            [backup.id.clone(), backup.created_at.clone(), backup.key_id.clone(), megabytes(backup.size)];
        table.row(start.into_iter().chain(counts).chain([backup.gaps.join("; ")]));
    }
    table
}
