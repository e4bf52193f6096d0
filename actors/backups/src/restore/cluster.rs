//! Restores a backup into a new cluster.
//!
//! Nothing changes before every part was read and found whole. Each later step can be repeated, so a restore that broke
//! off is completed by the same command.

use std::collections::BTreeMap;

use skein_api_types::backups::{RestoreBackup, RestoredJson};
use skein_cluster::sealed;
use skein_machine::ExportedMachine;
use skein_model::NodeNumber;
use skein_model::facts::{Command, Facts, Node, Volume};

use crate::catalog::volume_part;
use crate::error::BackupError;
use crate::handle::Backups;
use crate::opened::Opened;
use crate::placement::{Places, carried_facts, place};
use crate::requests::Request;
use crate::s3::RetryLimit;

impl Backups {
    pub(super) async fn restore_cluster(&self, request: RestoreBackup) -> Result<RestoredJson, BackupError> {
        let _busy = self.busy.lock().await;
        let store = self.store_or_own(request.store, RetryLimit::Minutes)?;
        let mut backup = Opened::find(store, request.key.parse()?, request.backup.as_deref()).await?;
        let own = self.facts();
        let begin = Command::BeginRestore { backup: backup.id.clone() };
        self.check_cluster(&own, &backup.facts, &begin)?;
        self.check_parts(&mut backup, request.skip_damaged).await?;
        let machines = backup.machines().await?;
        let is_used = |node: &&Node| {
            machines.contains_key(&node.number)
                || backup.volumes().iter().any(|volume| volume.node == node.number)
        };
        let former: Vec<&Node> = backup.facts.nodes().map(|node| &**node).filter(is_used).collect();
        let places =
            place(&former, &own.nodes().map(|node| &**node).collect::<Vec<_>>(), request.any_region)?;

        self.config.cluster_store.propose(begin).await?;
        let filling = async {
            for app in backup.facts.apps() {
                let images: Vec<_> = backup.facts.images_of(app.id).collect();
                for image in images {
                    self.restore_blobs(&backup, app.org, image).await?;
                }
            }
            self.restore_facts(&backup, &places).await?;
            let mut notes = self.add_volumes(&backup, &places).await?;
            notes.extend(self.add_machines(&backup, &machines, &places).await?);
            self.config.cluster_store.propose(Command::EndRestore).await?;
            Ok(notes)
        };
        let notes = filling.await.map_err(|error: BackupError| {
            BackupError::Unavailable(format!(
                "the restore broke off: {error}. Repeat the command to complete it"
            ))
        })?;
        Ok(RestoredJson {
            backup: backup.id.clone(),
            apps: backup.facts.apps().count(),
            machines: machines.values().map(Vec::len).sum(),
            volumes: backup.volumes().len(),
            notes: backup.notes.iter().cloned().chain(notes).chain(backup.losses()).collect(),
            ..RestoredJson::default()
        })
    }

    fn check_cluster(&self, own: &Facts, backup: &Facts, begin: &Command) -> Result<(), BackupError> {
        self.require_level(backup.level(), "this backup")?;
        let [domain, former] =
            [own, backup].map(|facts| facts.settings().map_or("", |settings| settings.base_domain.as_str()));
        if domain != former {
            return Err(BackupError::Invalid(format!(
                "the backup has apps below {former}, and this cluster serves {domain}; create the cluster with `--domain {former}`"
            )));
        }
        if let Some(node) = own.nodes().find(|node| !self.is_alive(node.number)) {
            return Err(BackupError::Invalid(format!(
                "{} is dead; start it or remove it before the restore",
                node.name
            )));
        }
        // Machines can exist without a trace in the cluster store.
        let cluster_view = self.config.reader.load();
        let mut machines = cluster_view.nodes.values().flat_map(|node| node.machines.values());
        let used = machines
            .find_map(|machine| own.app(machine.record.app).filter(|_| !machine.record.state.is_final()));
        let refusal = match used.filter(|_| own.restoring().is_none()) {
            Some(app) => Some(skein_model::facts::Refusal::ClusterInUse(app.name.clone())),
            None => own.preview(begin, 0).err(),
        };
        refusal.map_or(Ok(()), |refusal| {
            Err(BackupError::Invalid(format!("{refusal}; --app and --volume restore into this one")))
        })
    }

    /// Reads every part. With `skip_damaged`, those that are not whole are left out.
    async fn check_parts(&self, backup: &mut Opened, skip_damaged: bool) -> Result<(), BackupError> {
        for (part, object) in backup.parts.clone() {
            match self.read_through(backup, &object).await {
                Err(BackupError::Damaged(_)) if skip_damaged => {
                    backup.parts.remove(&part);
                    backup.notes.push(format!("{part} is damaged and was left out"));
                }
                Err(error @ BackupError::Damaged(_)) => {
                    let advice = "or go on without damaged volumes and images with --skip-damaged";
                    return Err(BackupError::Invalid(format!("{error}, {advice}")));
                }
                result => result?,
            }
        }
        Ok(())
    }

    async fn restore_facts(&self, backup: &Opened, places: &Places) -> Result<(), BackupError> {
        let settings =
            self.facts().settings().cloned().ok_or_else(|| BackupError::NotFound("cluster".into()))?;
        let mut facts = carried_facts(&backup.facts, &settings, places, self.config.node);
        for fact in &mut facts {
            sealed::reseal(fact, &backup.data_key, &self.config.data_key)
                .map_err(|error| BackupError::Invalid(format!("{:?}: {error}", fact.key())))?;
        }
        for facts in sealed::batches(facts, |fact| fact) {
            self.config.cluster_store.propose(Command::Restore { facts }).await?;
        }
        Ok(())
    }

    /// Returns a note for each volume whose files the backup lacks.
    async fn add_volumes(&self, backup: &Opened, places: &Places) -> Result<Vec<String>, BackupError> {
        let mut notes = Vec::new();
        let repositories = self.repositories(&backup.store, backup.key.public())?;
        for volume in backup.volumes() {
            let volume = Volume { node: places[&volume.node], ..volume.clone() };
            let object = backup.parts.get(&volume_part(&volume.id));
            notes.extend(object.is_none().then(|| {
                format!("volume {} ({}) is empty: the backup lacks its files", volume.id, volume.name)
            }));
            if self.facts().volume(&volume.id).is_some() {
                continue;
            }
            let Some(object) = object else {
                self.config.cluster_store.propose(Command::PutVolume { volume }).await?;
                continue;
            };
            self.add_volume(&repositories, Some(backup), (&volume.id.clone(), object), volume).await?;
        }
        Ok(notes)
    }

    /// Returns a note for each Machine that is held back, because it would serve an empty volume as its app's data.
    async fn add_machines(
        &self,
        backup: &Opened,
        machines: &BTreeMap<NodeNumber, Vec<ExportedMachine>>,
        places: &Places,
    ) -> Result<Vec<String>, BackupError> {
        let mut notes = Vec::new();
        for (node, of_node) in machines {
            for mut machine in of_node.clone() {
                let id = machine.id;
                let volumes: Vec<_> =
                    machine.config()?.mounts.iter().filter_map(|mount| mount.volume.parse().ok()).collect();
                if volumes.iter().any(|volume| backup.facts.volume(volume).is_none()) {
                    notes.push(format!(
                        "Machine {id} is left out: its volume was made or destroyed during the backup"
                    ));
                    continue;
                } else if volumes.iter().any(|volume| !backup.parts.contains_key(&volume_part(volume))) {
                    machine.keep_stopped(true)?;
                    notes.push(format!(
                        "Machine {id} lacks its files, and serves after `skein machines uncordon {id}` and `skein machines start {id}`"
                    ));
                }
                self.ask(places[node], Request::AddMachine(machine)).await?;
            }
        }
        Ok(notes)
    }
}
