//! Assigns volumes to Machines according to the mounts in an app's configuration file.

use anyhow::Context as _;
use fly_toml::{AppConfig, Mount};
use skein_api_client::Client;
use skein_api_types::volumes::{CreateVolume, VolumeJson};
use skein_model::machine::{MachineConfig, MachineJson, MachineMount};
use skein_model::{AppName, NodeName, ProcessGroup, VolumeId};

use crate::out;

/// The volumes of an app during a deploy.
pub(super) struct Volumes<'c> {
    client: &'c Client,
    app: &'c AppName,
    /// The volumes that no Machine mounts.
    free: Vec<VolumeJson>,
}

impl<'c> Volumes<'c> {
    /// Lists the app's unused volumes, if the file has mounts.
    pub(super) async fn new(client: &'c Client, app: &'c AppName, file: &AppConfig) -> anyhow::Result<Self> {
        let mut free = Vec::new();
        if file.groups().iter().any(|group| !file.mounts(group).is_empty()) {
            free = client.volumes(app).await.context("list the volumes")?;
            free.retain(|volume| volume.attached_machine_id.is_none());
        }
        Ok(Self { client, app, free })
    }

    /// Returns the mounts of a new Machine in `region`. Uses free volumes, and creates volumes that are missing.
    pub(super) async fn mounts_for_new(
        &mut self,
        file: &AppConfig,
        group: &ProcessGroup,
        region: Option<&str>,
    ) -> anyhow::Result<Vec<MachineMount>> {
        let mut mounts = Vec::new();
        // All volumes of a Machine must be on one node.
        let mut node = None;
        for mount in file.mounts(group.as_str()) {
            let fits = |volume: &VolumeJson| {
                volume.name.as_str() == mount.source
                    && region.is_none_or(|region| volume.region.is_some_and(|own| own.as_str() == region))
                    && (node.is_none() || volume.zone == node)
            };
            let volume = match self.free.iter().position(fits) {
                Some(index) => self.free.swap_remove(index),
                None => self.create(&mount, region, node.clone()).await?,
            };
            node = volume.zone.clone();
            mounts.push(machine_mount(&mount, &volume.id));
        }
        Ok(mounts)
    }

    /// Returns the mounts of an existing Machine. It keeps its volumes and gets new ones for mounts that were added to
    /// the file.
    pub(super) async fn mounts_for_existing(
        &mut self,
        file: &AppConfig,
        group: &ProcessGroup,
        machine: &MachineJson,
    ) -> anyhow::Result<Vec<MachineMount>> {
        let mut mounts = Vec::new();
        for mount in file.mounts(group.as_str()) {
            match existing_mount(&machine.config, &mount) {
                Some(mount) => mounts.push(mount),
                None => {
                    let volume = self.create(&mount, None, machine.node.clone()).await?;
                    mounts.push(machine_mount(&mount, &volume.id));
                }
            }
        }
        Ok(mounts)
    }

    async fn create(
        &self,
        mount: &Mount,
        region: Option<&str>,
        node: Option<NodeName>,
    ) -> anyhow::Result<VolumeJson> {
        let name = &mount.source;
        let request = CreateVolume {
            name: name.clone(),
            region: region.map(str::to_owned),
            node,
            size_gb: mount.size_gb,
            snapshot_retention: mount.snapshot_retention_days,
            ..CreateVolume::default()
        };
        let volume = self.client.create_volume(self.app, &request).await;
        let volume = volume.with_context(|| format!("create a volume {name} for {}", mount.destination))?;
        let region = volume.region.map(|region| region.to_string()).unwrap_or_default();
        out::note(&format!("volume {} ({name}) was created in {region}", volume.id));
        Ok(volume)
    }
}

fn machine_mount(mount: &Mount, volume: &VolumeId) -> MachineMount {
    MachineMount {
        volume: volume.to_string(),
        path: mount.destination.clone(),
        name: mount.source.clone(),
        ..MachineMount::default()
    }
}

/// The Machine's existing mount for this volume name, with the path from the file.
fn existing_mount(config: &MachineConfig, mount: &Mount) -> Option<MachineMount> {
    let existing = config.mounts.iter().find(|existing| existing.name == mount.source)?;
    Some(MachineMount { path: mount.destination.clone(), ..existing.clone() })
}
