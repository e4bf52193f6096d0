//! The units of systemd on a server. Without systemd, nothing here has an effect.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use super::files::{read, remove, write};
use super::protocol::{MACHINES_UNIT, UNIT};

const UNIT_TEXT: &str = include_str!("../../docs/skein.service");
const MACHINES_UNIT_TEXT: &str = include_str!("../../docs/skein-machines.service");
/// The settings that the node's unit had in earlier versions, and has no longer.
const FORMER_SETTINGS: [&str; 2] = ["Restart=on-failure", "TimeoutStopSec=45"];
/// Gets the settings that the operator has written into the node's unit itself. Other drop-ins come after it.
const EDITS: &str = "/etc/systemd/system/skein.service.d/00-edits.conf";

pub(super) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

pub(super) fn systemctl(arguments: &[&str]) -> anyhow::Result<String> {
    let output =
        Command::new("systemctl").args(arguments).stdin(Stdio::null()).output().context("run systemctl")?;
    ensure!(
        output.status.success(),
        "systemctl {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Files with their texts; `None` for one that does not exist.
pub(super) struct Units(Vec<(&'static str, Option<String>)>);

impl Units {
    pub(super) fn installed() -> anyhow::Result<Self> {
        let files = [EDITS, MACHINES_UNIT, UNIT].into_iter().map(|path| Ok((path, read(path)?)));
        files.collect::<anyhow::Result<_>>().map(Self)
    }

    pub(super) fn of_this_binary() -> anyhow::Result<Self> {
        let edits = read(EDITS)?.unwrap_or_default() + &edits(&read(UNIT)?.unwrap_or_default());
        Ok(Self(vec![
            (EDITS, (!edits.is_empty()).then_some(edits)),
            (MACHINES_UNIT, Some(MACHINES_UNIT_TEXT.to_owned())),
            (UNIT, Some(UNIT_TEXT.to_owned())),
        ]))
    }

    /// The drop-ins stay.
    pub(super) fn none() -> Self {
        Self(vec![(UNIT, None), (MACHINES_UNIT, None)])
    }

    pub(super) fn are_current() -> anyhow::Result<bool> {
        Ok(!has_systemd() || Self::installed()?.0 == Self::of_this_binary()?.0)
    }

    /// The node has to be stopped before its unit is removed.
    pub(super) fn install(&self) -> anyhow::Result<()> {
        if !has_systemd() {
            return Ok(());
        }
        let is_removed = |path| self.0.contains(&(path, None)) && Path::new(path).exists();
        let ends_machines = is_removed(MACHINES_UNIT);
        if is_removed(UNIT) {
            systemctl(&["disable", "skein"])?;
        }
        for (path, text) in &self.0 {
            text.as_ref().map_or_else(|| remove(path), |text| write(path, text, 0o644))?;
        }
        systemctl(&["daemon-reload"])?;
        // Without its file, the unit neither refuses this nor stops the Machines of the node's own unit.
        if ends_machines && systemctl(&["is-active", "skein-machines"]).is_ok() {
            systemctl(&["stop", "skein-machines"])?;
        }
        // After several failures, the unit of an earlier version refuses further starts.
        if systemctl(&["is-failed", "skein"]).is_ok() {
            systemctl(&["reset-failed", "skein"])?;
        }
        if Path::new(UNIT).exists() {
            systemctl(&["enable", "skein"])?;
        }
        Ok(())
    }
}

/// The settings of a unit that no version has, as a drop-in.
fn edits(unit: &str) -> String {
    let unit = unit.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace("\\\n", " ");
    let is_ours = |line| UNIT_TEXT.lines().chain(FORMER_SETTINGS).any(|ours| ours == line);
    let mut section = "";
    let mut edits = String::new();
    for line in unit.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        if line.starts_with('[') {
            section = line;
        } else if !is_ours(line)
            && let Some((key, _)) = line.split_once('=')
        {
            // A drop-in adds to the commands unless it empties their list.
            let reset = if key.trim() == "ExecStart" { "ExecStart=\n" } else { "" };
            edits += &format!("{section}\n{reset}{line}\n");
        }
    }
    edits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_operators_settings_move_to_a_drop_in() {
        assert_eq!(edits(UNIT_TEXT), "");
        let unit = "[Unit]\r\n# a=b\r\nAfter=data.mount\r\n[Service]\r\nRestart=on-failure\r\nExecStart=nice\\\r\nskein\r\n";
        assert_eq!(edits(unit), "[Unit]\nAfter=data.mount\n[Service]\nExecStart=\nExecStart=nice skein\n");
    }
}
