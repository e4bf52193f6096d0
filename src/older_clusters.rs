//! The rollouts that the command line carries out itself, because a cluster below format level 4 can't record them.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use skein_api_client::{Client, MachineList, MachineVerb};
use skein_api_types::StatusJson;
use skein_api_types::machines::CreateMachine;
use skein_api_types::releases::{Change, Target};
use skein_api_types::volumes::{CreateVolume, VolumeJson};
use skein_model::machine::{DIRECTORY_KEY, MachineJson, MachineState};
use skein_model::{AppName, MachineId, NodeName};
use skein_releases::history::History;
use skein_releases::target::target;

use crate::fleet::ApiFleet;
use crate::start::wait_until_started;
use crate::{machines, out};

/// A cluster with nodes of an earlier binary stores no releases, so this command updates all Machines at once.
pub(crate) async fn deploy(fleet: ApiFleet, target: Target) -> anyhow::Result<BTreeMap<MachineId, bool>> {
    if !target.before().is_empty() {
        out::note("until every node is upgraded, a deploy updates all Machines at once, and undoes nothing");
    }
    let run = fleet.run(target);
    run.release_command(true).await?;
    run.roll_out().await?;
    run.finish().await?;
    Ok(run.skipped())
}

/// Restarts the Machines, whose secrets are staged already.
pub(crate) async fn restart(
    client: &Client,
    app: &AppName,
    change: Change,
    listing: &MachineList,
    status: &StatusJson,
) -> anyhow::Result<()> {
    let fleet = ApiFleet::new(client, app);
    let target = target(change, 0, &History::default(), &fleet.inventory(&listing.machines).await?, 0)?;
    let run = fleet.run(target);
    run.roll_out()
        .await
        .context("the restart has stopped; until every node is upgraded, changed secrets stay changed")?;
    if run.skipped().is_empty() && listing.unknown_nodes.is_empty() {
        return Ok(());
    }
    let absent = Vec::from_iter(run.absent_nodes());
    let names = absent.iter().map(|node| node.as_str()).collect::<Vec<_>>().join(", ");
    ensure!(
        status.has_releases,
        "the Machines on {names} may keep the old secrets; run `skein secrets deploy -a {app}` when they are back"
    );
    client.restart_later(app, &absent).await?;
    out::note(&format!("warning: the Machines on {names} are restarted when their nodes are back"));
    Ok(())
}

/// Moves volumes of the drained node `name`, with their Machines.
pub(crate) async fn move_volumes(
    client: &Client,
    name: &NodeName,
    to: &NodeName,
    volumes: &[VolumeJson],
) -> anyhow::Result<()> {
    let mut by_machine = BTreeMap::<(AppName, Option<MachineId>), Vec<&VolumeJson>>::new();
    for volume in volumes {
        by_machine.entry((volume.app_name.parse()?, volume.attached_machine_id)).or_default().push(volume);
    }
    for ((app, machine), volumes) in by_machine {
        let machine = match machine {
            Some(id) => Some(client.machine(&app, &id).await?),
            None => None,
        };
        let mut moving = Move { client, app: &app, to, copies: Vec::new(), successor: None };
        if let Err(error) = moving.copy(machine.as_ref(), &volumes).await {
            moving
                .undo(machine.as_ref())
                .await
                .with_context(|| format!("undo the move, which failed: {error:#}"))?;
            return Err(error.context(format!("a volume of {app} was not moved, and {name} stays")));
        }
        if let Some(machine) = &machine {
            client.destroy_machine(&app, &machine.id, true).await?;
        }
        for (volume, copy) in volumes.iter().zip(&moving.copies) {
            client.destroy_volume(&app, &volume.id).await?;
            out::note(&format!("volume {} of {app} is now {} on {to}", volume.id, copy.id));
        }
    }
    Ok(client.barrier().await?)
}

/// The move of the volumes of one Machine, or of an app's volumes without one.
struct Move<'a> {
    client: &'a Client,
    app: &'a AppName,
    to: &'a NodeName,
    copies: Vec<VolumeJson>,
    successor: Option<MachineId>,
}

fn runs(machine: &MachineJson) -> bool {
    matches!(machine.state, MachineState::Starting | MachineState::Started)
}

impl Move<'_> {
    async fn copy(&mut self, machine: Option<&MachineJson>, volumes: &[&VolumeJson]) -> anyhow::Result<()> {
        let Self { client, app, to, .. } = *self;
        if let Some(machine) = machine {
            // The operator would vouch for a configuration that the organization may have changed.
            ensure!(
                machine.user.is_none() && !machine.config.metadata.contains_key(DIRECTORY_KEY),
                "Machine {} uses a directory or a user of its server; fork its volume with `skein volumes fork`, and deploy again",
                machine.id
            );
            if runs(machine) || machine.state == MachineState::Suspended {
                client.change_machine(app, &machine.id, MachineVerb::Stop).await?;
                machines::wait(client, app, &machine.id.to_string(), MachineState::Stopped).await?;
            }
        }
        for volume in volumes {
            let request = CreateVolume {
                name: volume.name.to_string(),
                node: Some(to.clone()),
                size_gb: Some(volume.size_gb),
                snapshot_retention: Some(volume.snapshot_retention),
                auto_backup_enabled: Some(volume.auto_backup_enabled),
                source_volume_id: Some(volume.id.to_string()),
                ..CreateVolume::default()
            };
            self.copies.push(client.create_volume(app, &request).await?);
        }
        let Some(machine) = machine else { return Ok(()) };
        let mut config = machine.config.clone();
        for (volume, copy) in volumes.iter().zip(&self.copies) {
            let mounts = config.mounts.iter_mut().filter(|mount| mount.volume == volume.id.as_str());
            mounts.for_each(|mount| mount.volume = copy.id.to_string());
        }
        client.barrier().await?;
        let request =
            CreateMachine { config: Some(config), skip_launch: !runs(machine), ..CreateMachine::default() };
        let created = client.create_machine(app, &request).await?;
        self.successor = Some(created.id);
        if runs(machine) {
            wait_until_started(client, app, &created, true).await?;
        }
        Ok(())
    }

    async fn undo(&self, machine: Option<&MachineJson>) -> anyhow::Result<()> {
        if let Some(successor) = self.successor {
            self.client.destroy_machine(self.app, &successor, true).await?;
        }
        if let Some(machine) = machine.filter(|machine| runs(machine)) {
            self.client.change_machine(self.app, &machine.id, MachineVerb::Start).await?;
        }
        for copy in &self.copies {
            self.client.destroy_volume(self.app, &copy.id).await?;
        }
        Ok(())
    }
}
