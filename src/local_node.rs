//! The node of the server on which a command runs.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use skein_api_client::Target;
use skein_api_types::RunningNodeJson;
use skein_clock as clock;
use skein_cluster::identity::Identity;
use skein_node::{NodeConfig, files, local_token};

pub(crate) const CONFIG: &str = "/etc/skein/node.toml";
/// The file in the data directory that names the node's process.
pub(crate) const BOUND: &str = "bound.json";

/// The node's process, if it runs.
pub(crate) fn running(data_dir: &Path) -> anyhow::Result<Option<RunningNodeJson>> {
    // The id may belong to another process after a reboot.
    let is_node = |node: &RunningNodeJson| {
        fs::read(format!("/proc/{}/cmdline", node.pid))
            .is_ok_and(|line| line.windows(10).any(|words| words == b"\0node\0run\0"))
    };
    Ok(files::read(&data_dir.join(BOUND))?.filter(is_node))
}

/// The node's API, with the rights of the operator; `None` if this host is no server.
pub(crate) fn target() -> anyhow::Result<Option<Target>> {
    if !Path::new(CONFIG).exists() {
        return Ok(None);
    }
    let load = || {
        let data_dir = NodeConfig::load(Path::new(CONFIG))?.data_dir;
        anyhow::Ok(Identity::load(&data_dir)?.zip(running(&data_dir)?))
    };
    let (identity, node) = load()
        .context(
            "the files of this server's node can't be read; run the command as root, or see `skein login`",
        )?
        .context("this server's node does not run; see `systemctl status skein`")?;
    Ok(Some(Target::new(&node.api, &local_token::create(&identity, clock::unix_ms()))))
}
