//! Moves the volumes of a node, with their Machines, before the node is removed.
//!
//! Each volume and each Machine gets a successor with a new id. The originals are destroyed once the successor works.
//! A release does that. Only in a cluster with nodes of an earlier version does this command make the steps itself.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use skein_api_client::{Client, MachineVerb};
use skein_api_types::NodeJson;
use skein_api_types::machines::CreateMachine;
use skein_api_types::releases::Change;
use skein_api_types::volumes::{CreateVolume, VolumeJson};
use skein_model::machine::{DIRECTORY_KEY, MachineJson, MachineState};
use skein_model::{AppName, MachineId, NodeName};

use crate::{deploy, machines, out, releases};

/// The volumes of all apps on a node.
pub(crate) async fn volumes_on(client: &Client, node: &NodeName) -> anyhow::Result<Vec<VolumeJson>> {
    let mut volumes = Vec::new();
    for org in client.orgs().await? {
        for app in client.apps(&org.slug).await?.apps {
            volumes.extend(
                client
                    .volumes(&app.name)
                    .await?
                    .into_iter()
                    .filter(|volume| volume.zone.as_ref() == Some(node)),
            );
        }
    }
    Ok(volumes)
}

pub(super) async fn run(
    client: &Client,
    from: &NodeJson,
    nodes: &[NodeJson],
    to: Option<&NodeName>,
    volumes: &[VolumeJson],
) -> anyhow::Result<()> {
    let name = &from.name;
    ensure!(from.alive, "{name} is dead, so its volumes can't be read");
    // Otherwise a request could start a Machine that was stopped for the move.
    ensure!(from.draining, "{name} is alive: drain it first with `skein node drain {name}`");
    let usable = nodes.iter().filter(|node| node.alive && !node.draining);
    let to = usable
        .filter(|node| to.map_or(node.region == from.region, |to| node.name == *to))
        .min_by_key(|node| node.machines);
    let to = &to.context("no node can take the volumes; name a live one with --move-volumes --to NODE")?.name;
    if client.status().await?.has_rollouts {
        for app in
            volumes.iter().map(|volume| volume.app_name.parse()).collect::<Result<BTreeSet<AppName>, _>>()?
        {
            // That may be the move of an interrupted command.
            releases::wait_for_other(client, &app).await?;
            while client.volumes(&app).await?.iter().any(|volume| volume.zone.as_ref() == Some(name)) {
                let moved =
                    releases::release(client, &app, &Change::Move { from: name.clone(), to: to.clone() })
                        .await;
                moved.with_context(|| format!("a volume of {app} was not moved, and {name} stays"))?;
            }
        }
        return Ok(client.barrier().await?);
    }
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
            deploy::wait_until_started(client, app, &created, true).await?;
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
