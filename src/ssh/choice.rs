//! Chooses the Machine of a session.

use std::io::{self, IsTerminal as _};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use skein_api_client::Client;
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{AppName, MachineId, ProcessGroup};

use crate::app_arg::AppArg;
use crate::{machines, out};

#[derive(Debug, Args)]
pub(crate) struct MachineChoice {
    #[command(flatten)]
    app: AppArg,
    /// The Machine [default: the first one that runs]
    #[arg(long, value_name = "ID")]
    machine: Option<MachineId>,
    /// A Machine in this region
    #[arg(short, long)]
    region: Option<String>,
    /// A Machine of this process group
    #[arg(short = 'g', long, value_name = "GROUP")]
    process_group: Option<ProcessGroup>,
    /// Asks which Machine, if several run
    #[arg(short, long, conflicts_with = "machine")]
    select: bool,
    /// The user in the Machine, as USER[:GROUP] [default: root in an image]
    #[arg(short, long)]
    user: Option<String>,
    /// Accepted as on Fly.io; the command shows no progress
    #[arg(short = 'q', long = "quiet", hide = true)]
    _quiet: bool,
}

/// Where a session runs.
pub(crate) struct Place {
    pub(crate) app: AppName,
    pub(crate) machine: MachineId,
    pub(crate) user: Option<String>,
}

impl Place {
    /// Refuses what a Machine of an earlier version would ignore.
    pub(super) fn check_earlier_release(&self) -> anyhow::Result<()> {
        let id = self.machine;
        ensure!(
            self.user.is_none(),
            "an earlier version has started Machine {id}, and knows no --user; upgrade its node, and run `skein machines restart {id}`"
        );
        Ok(())
    }
}

impl MachineChoice {
    pub(super) async fn find(self, client: &Client) -> anyhow::Result<Place> {
        let app = self.app.name()?;
        let mut candidates = machines::list(client, &app).await?;
        candidates.retain(|candidate| {
            self.machine.is_none_or(|id| candidate.id == id)
                && self
                    .region
                    .as_ref()
                    .is_none_or(|region| candidate.region.as_str().eq_ignore_ascii_case(region))
                && self.process_group.as_ref().is_none_or(|group| candidate.config.process_group() == *group)
        });
        let running: Vec<_> =
            candidates.iter().filter(|machine| machine.state == MachineState::Started).collect();
        let machine = match (&running[..], candidates.first()) {
            ([_, _, ..], _) if self.select => ask(&running)?,
            ([first, ..], _) => first.id,
            ([], Some(MachineJson { id, state, .. })) => {
                bail!("Machine {id} is {state}; `skein machines start {id}` starts it")
            }
            ([], None) => {
                let group = self.process_group.map(|group| format!(" of group {group}")).unwrap_or_default();
                let region = self.region.map(|region| format!(" in {region}")).unwrap_or_default();
                bail!(
                    "app {app} has no such Machine{group}{region}; `skein machines list -a {app}` shows them"
                )
            }
        };
        Ok(Place { app, machine, user: self.user })
    }
}

fn ask(machines: &[&MachineJson]) -> anyhow::Result<MachineId> {
    for (number, machine) in (1..).zip(machines) {
        out::note(&format!(
            "{number:>3}  {}  {}  {}",
            machine.id,
            machine.region,
            machine.config.process_group()
        ));
    }
    ensure!(
        io::stdin().is_terminal(),
        "--select needs a terminal; name one of these Machines with --machine"
    );
    out::note("Which number?");
    let mut line = String::new();
    io::stdin().read_line(&mut line).context("read the answer")?;
    let chosen = line.trim().parse::<usize>().ok().and_then(|number| machines.get(number.checked_sub(1)?));
    Ok(chosen.with_context(|| format!("answer with a number from 1 to {}", machines.len()))?.id)
}
