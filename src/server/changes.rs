//! Installs, upgrades and uninstalls the node of a server. Runs in the helper.

use std::path::{Path, PathBuf};
use std::time::Duration;

use skein_node::{FoundingRecord, NodeConfig};

use super::files::{PREVIOUS, entries, exchange_binaries, install_binary, remove, restore_binary, write};
use super::protocol::{ACME_ROOT, BINARY, CONFIG, DATA_DIR, LOG, MACHINES_UNIT, UNIT};
use super::service::{STOP_TIMEOUT, release_ports, start, stop, stop_for_good, until_ready};
use super::units::{Units, has_systemd, systemctl};
use crate::local_node::running;

/// For a node that was drained before. It would go on refusing requests for as long as any connection is open.
const DRAINED_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether the node serves until it ends, and leaves its sockets to the next one. Versions before 0.4.0 do not.
pub(super) fn hands_over(config: &NodeConfig) -> bool {
    socket_keeper::is_running(&config.data_dir)
}

fn data_dir() -> anyhow::Result<PathBuf> {
    Ok(NodeConfig::load(Path::new(CONFIG))?.data_dir)
}

pub(super) async fn install(config: &str, acme_root: Option<&str>) -> anyhow::Result<()> {
    let data_dir = Path::new(DATA_DIR);
    let founding = FoundingRecord::new(data_dir, Some(Path::new(CONFIG)))?;
    if super::config::parse(config)?.bootstrap
        && let Some(obstacle) = founding.obstacle()?
    {
        anyhow::bail!("{obstacle} there, and repeat this command");
    }
    let had_founded = founding.path().is_some();
    let existed = data_dir.exists();
    let before = entries(data_dir)?;
    install_binary()?;
    let installing = async {
        stop(data_dir, STOP_TIMEOUT).await?;
        acme_root.map(|pem| write(ACME_ROOT, pem, 0o644)).transpose()?;
        write(CONFIG, config, 0o600)?;
        Units::of_this_binary()?.install()?;
        start(data_dir).await
    };
    let Err(error) = installing.await else { return remove(PREVIOUS) };
    let undo = || {
        release_ports(data_dir)?;
        Units::none().install()?;
        entries(data_dir)?.iter().filter(|entry| !before.contains(entry)).try_for_each(remove)?;
        if !had_founded {
            founding.remove()?;
        }
        [CONFIG, ACME_ROOT].into_iter().chain((!existed).then_some(DATA_DIR)).try_for_each(remove)?;
        restore_binary()
    };
    Err(match undo() {
        Ok(()) => error.context("the set-up has failed and is undone"),
        Err(undoing) => error.context(format!("the set-up has failed and is not undone ({undoing:#})")),
    })
}

pub(super) async fn ensure_started(new_config: Option<&str>) -> anyhow::Result<()> {
    let data_dir = data_dir()?;
    if new_config.is_none() && running(&data_dir)?.is_some() {
        return until_ready(&data_dir, None).await.map(drop);
    }
    // Skein may have been uninstalled without its data, or the server may have lost its power during the set-up.
    if !Path::new(BINARY).exists() {
        install_binary()?;
    }
    let units = if Path::new(UNIT).exists() { Units::installed()? } else { Units::of_this_binary()? };
    units.install()?;
    stop(&data_dir, STOP_TIMEOUT).await?;
    new_config.map(|config| write(CONFIG, config, 0o600)).transpose()?;
    start(&data_dir).await
}

pub(super) async fn upgrade() -> anyhow::Result<()> {
    let config = NodeConfig::load(Path::new(CONFIG))?;
    let data_dir = &config.data_dir;
    let hands_over = hands_over(&config);
    // Without a grace period, the node has to stop its Machines first.
    let patience = if hands_over || config.adopt_grace().is_zero() { STOP_TIMEOUT } else { DRAINED_TIMEOUT };
    let earlier_units = Units::installed()?;
    let new_units = Units::of_this_binary()?;
    install_binary()?;
    let upgrading = async {
        new_units.install()?;
        stop(data_dir, patience).await?;
        start(data_dir).await
    };
    let Err(error) = upgrading.await else { return remove(PREVIOUS) };
    let switch_to = async |units: &Units| {
        exchange_binaries()?;
        units.install()?;
        if !hands_over {
            release_ports(data_dir)?;
        }
        if running(data_dir)?.is_some() { Ok(()) } else { start(data_dir).await }
    };
    let outcome = match switch_to(&earlier_units).await {
        Ok(()) => "the earlier one runs again".to_owned(),
        // The new binary may have raised the format level before it failed.
        Err(earlier) if switch_to(&new_units).await.is_ok() => {
            format!("runs at a second attempt, since the earlier one no longer does ({earlier:#})")
        }
        Err(earlier) => {
            exchange_binaries()?;
            earlier_units.install()?;
            has_systemd().then(|| systemctl(&["start", "skein", "--no-block"])).transpose()?;
            format!("so has the earlier one, which is installed again ({earlier:#})")
        }
    };
    remove(PREVIOUS)?;
    Err(error.context(format!("the new binary has failed, and {outcome}")))
}

/// Each step can be repeated.
pub(super) async fn uninstall(purge: bool) -> anyhow::Result<()> {
    let data_dir = if Path::new(CONFIG).exists() { data_dir()? } else { DATA_DIR.into() };
    stop_for_good(&data_dir).await?;
    Units::none().install()?;
    // Only the binary can remove the record of the founding. A reinstalled node writes the record again.
    FoundingRecord::new(&data_dir, Some(Path::new(CONFIG)))?.remove()?;
    [PREVIOUS, BINARY].into_iter().try_for_each(remove)?;
    if !purge {
        return Ok(());
    }
    entries(&data_dir)?.into_iter().try_for_each(remove)?;
    // The directory can be the place of a disk of its own.
    if let Err(error) = folder_tree::remove(&data_dir)
        && error.kind() != std::io::ErrorKind::ResourceBusy
    {
        anyhow::bail!("remove {}: {error}", data_dir.display());
    }
    [LOG, &format!("{UNIT}.d"), &format!("{MACHINES_UNIT}.d")].into_iter().try_for_each(remove)?;
    Path::new(CONFIG).parent().map_or(Ok(()), remove)
}
