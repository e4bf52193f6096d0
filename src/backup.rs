//! `skein backup`: plans, makes, lists and restores backups.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use skein_api_client::Client;
use skein_api_types::backups::{BackupJson, BackupPlanJson, BackupStore, RestoreBackup, SetBackupPlan};
use skein_backups::BackupKey;
use skein_model::NodeName;

use crate::contexts::{create_folder, write_private};
use crate::ctx::Ctx;
use crate::out::{self, Confirmed, Table};
use crate::progress::megabytes;
use crate::{period, text};

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Shows or changes where backups go, and when. The first time, it creates their key
    Setup {
        /// s3://BUCKET/PREFIX, with the variables AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL; or a folder on a server
        #[arg(long, value_name = "STORE")]
        to: Option<String>,
        /// The node that has the folder [default: the one that answers]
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
    /// Restores a backup into a new cluster
    Restore {
        /// The backup [default: the newest one that the key opens]
        id: Option<String>,
        #[command(flatten)]
        source: Source,
        /// The file with the key of the backups
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
        /// Puts Machines and volumes into another region if theirs has no node
        #[arg(long)]
        any_region: bool,
        /// Goes on without volumes and images that are damaged
        #[arg(long)]
        skip_damaged: bool,
        #[command(flatten)]
        confirmed: Confirmed,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Source {
    /// The store, as for `skein backup setup --to` [default: that of this cluster's backups]
    #[arg(long, value_name = "STORE")]
    from: Option<String>,
    /// The node that has the folder [default: the one that answers]
    #[arg(long, requires = "from")]
    node: Option<NodeName>,
}

fn interval(text: &str) -> Result<u64, String> {
    if text.eq_ignore_ascii_case("never") { Ok(0) } else { period::seconds(text) }
}

/// The store at a location. That of S3 gets its settings from the variables that the programs of AWS read.
pub(crate) fn store(location: &str, node: Option<NodeName>) -> anyhow::Result<BackupStore> {
    let location = location.trim();
    if location.starts_with('/') {
        return Ok(BackupStore { location: location.to_owned(), node, ..BackupStore::default() });
    }
    let path = location.split_once("://").filter(|(scheme, _)| scheme.eq_ignore_ascii_case("s3"));
    let (_, path) = path.with_context(|| {
        format!("{location:?} is neither s3://BUCKET/PREFIX nor the absolute path of a folder")
    })?;
    let variable = |names: &[&str]| {
        let mut values =
            names.iter().filter_map(|name| Some(std::env::var_os(name)?.to_string_lossy().trim().to_owned()));
        values.find(|value| !value.is_empty())
    };
    ensure!(
        variable(&["AWS_SESSION_TOKEN"]).is_none(),
        "the credentials of AWS_SESSION_TOKEN expire; use a lasting access key"
    );
    let required = |name| variable(&[name]).with_context(|| format!("set {name} for {location}")).map(Some);
    Ok(BackupStore {
        location: format!("s3://{}", path.trim_end_matches('/')),
        node,
        endpoint: variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]),
        region: variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]),
        access_key_id: required("AWS_ACCESS_KEY_ID")?,
        secret_access_key: required("AWS_SECRET_ACCESS_KEY")?,
    })
}

impl Source {
    fn store(self) -> anyhow::Result<Option<BackupStore>> {
        self.from.map(|location| store(&location, self.node)).transpose()
    }
}

pub(crate) async fn run(command: BackupCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        BackupCommand::Setup { to, node, every, keep, new_key } => {
            let store = to.map(|location| store(&location, node)).transpose()?;
            let (change, current) = (
                SetBackupPlan { store, every_seconds: every, keep, public_key: None },
                client.backup_plan().optional().await?,
            );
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
        BackupCommand::Restore { id, source, key, any_region, skip_damaged, confirmed } => {
            let read = || anyhow::Ok(text::decode(&std::fs::read(&key)?)?.parse::<BackupKey>()?.expose());
            let key = read().with_context(|| format!("read {}", key.display()))?;
            let request = RestoreBackup { store: source.store()?, backup: id, key, any_region, skip_damaged };
            if !confirmed
                .confirm("The backup replaces the organizations of this cluster, and their tokens.")?
            {
                return Ok(());
            }
            restore(&client, &request, ctx).await
        }
    }
}

async fn restore(client: &Client, request: &RestoreBackup, ctx: &Ctx) -> anyhow::Result<()> {
    let restored = client.restore_backup(request).await?;
    client.barrier().await?;
    if ctx.json {
        return out::json(&restored);
    }
    let (id, apps, machines, volumes) =
        (&restored.backup, restored.apps, restored.machines, restored.volumes);
    out::data(&format!("backup {id} is restored: apps {apps}, Machines {machines}, volumes {volumes}"))?;
    restored.notes.iter().for_each(|note| out::note(note));
    out::note(
        "point DNS to the new servers. Tokens of organizations are valid as they were at the time of the backup",
    );
    let plan = client.backup_plan().optional().await?;
    out::note(
        &plan
            .as_ref()
            .map_or_else(|| "this cluster has no backups; see `skein backup setup`".to_owned(), describe),
    );
    Ok(())
}

/// Changes the plan to a new key. Its file is written first, so that no backup exists without it.
pub(crate) async fn set_up_with_new_key(
    client: &Client,
    change: SetBackupPlan,
    ctx: &Ctx,
) -> anyhow::Result<BackupPlanJson> {
    let key = BackupKey::generate();
    let file = create_folder(ctx.config_root().as_deref())?.join(format!("backup-{}.key", key.public().id()));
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

pub(crate) fn describe(plan: &BackupPlanJson) -> String {
    let BackupPlanJson { location, keep, key_id, .. } = plan;
    let when = if plan.every_seconds == 0 {
        "on request".to_owned()
    } else {
        format!("every {}", period::text(plan.every_seconds))
    };
    let place = plan.node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
    let mut text = format!("backups go to {location}{place}, {when}, for the key {key_id}; {keep} are kept");
    if plan.node.is_some() {
        text += "\nthey are lost with that server: copy the folder elsewhere, or use `skein backup setup --to s3://BUCKET`";
    }
    plan.trouble.iter().fold(text, |text, trouble| format!("{text}\nwarning: {trouble}"))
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
