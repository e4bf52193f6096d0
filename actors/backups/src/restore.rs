//! Restores a backup into a new cluster.
//!
//! Nothing changes before every part was read and found whole. Each later step can be repeated, so a restore that broke
//! off is completed by the same command.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::TryStreamExt as _;
use skein_api_types::backups::{RestoreBackup, RestoredJson};
use skein_cluster::identity::DataKey;
use skein_cluster::sealed;
use skein_machine::ExportedMachine;
use skein_model::facts::{Command, Fact, Facts, Node, Volume};
use skein_model::{NodeNumber, codec};

use crate::archives::{NodeMachines, Request};
use crate::catalog::{MANIFEST, Manifest, Parts, blob_part, machines_part, volume_part};
use crate::cipher::BackupKey;
use crate::create::cluster_of;
use crate::error::BackupError;
use crate::handle::Backups;
use crate::placement::{Places, carried_facts, place};
use crate::store::Store;

/// A backup whose manifest is decrypted.
struct Opened {
    store: Store,
    key: BackupKey,
    id: String,
    facts: Facts,
    data_key: DataKey,
    parts: Parts,
    notes: Vec<String>,
}

impl Opened {
    async fn open(store: Store, key: BackupKey, wanted: Option<&str>) -> Result<Self, BackupError> {
        let mut all = store.summaries().await?;
        all.retain(|summary| wanted.is_none_or(|id| summary.backup.id.eq_ignore_ascii_case(id.trim())));
        let Some(summary) = all.iter().rfind(|summary| summary.backup.key_id == key.public().id()) else {
            return Err(BackupError::Invalid(match all.last() {
                None => format!(
                    "{} has no such backup; `skein backup list` shows what a store has",
                    store.location
                ),
                Some(other) => format!(
                    "this is the key {}, and backup {} needs the key {}; its file has that id in its name",
                    key.public().id(),
                    other.backup.id,
                    other.backup.key_id
                ),
            }));
        };
        let id = summary.backup.id.clone();
        let manifest: Manifest =
            codec::decode(&store.unseal_whole(&key, &format!("{MANIFEST}.{id}")).await?)?;
        let facts =
            manifest.facts.iter().map(|fact| codec::decode::<Fact>(fact)).collect::<Result<Vec<_>, _>>()?;
        let data_key = DataKey::generate();
        data_key.replace(data_key.expose(), manifest.data_keys);
        Ok(Self {
            store,
            key,
            id,
            facts: Facts::from_facts(facts),
            data_key,
            parts: manifest.parts,
            notes: manifest.gaps,
        })
    }

    /// Reads every part. With `skip_damaged`, those that are not whole are left out.
    async fn verify(&mut self, skip_damaged: bool) -> Result<(), BackupError> {
        for (part, object) in self.parts.clone() {
            let read = async {
                self.store
                    .unseal(&self.key, &object.name)
                    .await?
                    .try_for_each(|_| std::future::ready(Ok(())))
                    .await
            };
            match read.await {
                Err(BackupError::Damaged(_)) if skip_damaged => {
                    self.parts.remove(&part);
                    self.notes.push(format!("{part} is damaged and was left out"));
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// The Machines of each former node, without those that were destroyed while it was away.
    async fn machines(&self) -> Result<BTreeMap<NodeNumber, Vec<ExportedMachine>>, BackupError> {
        let mut all = BTreeMap::new();
        for node in self.facts.nodes() {
            let Some(object) = self.parts.get(&machines_part(&cluster_of(&self.facts)?, node.number)) else {
                continue;
            };
            let NodeMachines(mut machines) =
                codec::decode(&self.store.unseal_whole(&self.key, &object.name).await?)?;
            machines.retain(|machine| {
                self.facts.app(machine.app).is_some() && !self.facts.is_destroyed(machine.id)
            });
            all.extend((!machines.is_empty()).then_some((node.number, machines)));
        }
        Ok(all)
    }

    fn volumes(&self) -> Vec<&Volume> {
        self.facts.all_volumes().map(|volume| &**volume).filter(|volume| !volume.is_destroyed).collect()
    }

    /// What belonged to the former servers, and has to be made again.
    fn losses(&self) -> impl Iterator<Item = String> {
        let peers = self
            .facts
            .peers()
            .map(|peer| format!("create the WireGuard peer {} again (`skein wireguard create`)", peer.name));
        let apps: BTreeSet<_> =
            self.facts.egress().filter_map(|pair| Some(&self.facts.app(pair.app)?.name)).collect();
        peers.chain(
            apps.into_iter()
                .map(|app| format!("allocate egress addresses again (`skein ips allocate-egress -a {app}`)")),
        )
    }
}

impl Backups {
    pub async fn restore(&self, request: RestoreBackup) -> Result<RestoredJson, BackupError> {
        let _busy = self.busy.lock().await;
        let (store, key) = (self.store_or_own(request.store)?, request.key.parse()?);
        let mut backup = Opened::open(store, key, request.backup.as_deref()).await?;
        let (own, begin) = (self.facts(), Command::BeginRestore { backup: backup.id.clone() });
        self.check_cluster(&own, &backup.facts, &begin)?;
        backup.verify(request.skip_damaged).await?;
        let machines = backup.machines().await?;
        let is_used = |node: &&Node| {
            machines.contains_key(&node.number)
                || backup.volumes().iter().any(|volume| volume.node == node.number)
        };
        let former: Vec<&Node> = backup.facts.nodes().map(|node| &**node).filter(is_used).collect();
        let places =
            place(&former, &own.nodes().map(|node| &**node).collect::<Vec<_>>(), request.any_region)?;

        self.config.registry.propose(begin).await?;
        let filling = async {
            self.restore_blobs(&backup).await?;
            self.restore_facts(&backup, &places).await?;
            let empty = self.restore_volumes(&backup, &places).await?;
            for (node, of_node) in &machines {
                for machine in of_node {
                    self.ask(places[node], Request::AddMachine(machine.clone())).await?;
                }
            }
            self.config.registry.propose(Command::EndRestore).await?;
            Ok(empty)
        };
        let empty = filling.await.map_err(|error: BackupError| {
            BackupError::Unavailable(format!(
                "the restore broke off: {error}. Repeat the command to complete it"
            ))
        })?;
        Ok(RestoredJson {
            backup: backup.id.clone(),
            apps: backup.facts.apps().count(),
            machines: machines.values().map(Vec::len).sum(),
            volumes: backup.volumes().len(),
            notes: backup.notes.iter().cloned().chain(empty).chain(backup.losses()).collect(),
        })
    }

    fn check_cluster(&self, own: &Facts, backup: &Facts, begin: &Command) -> Result<(), BackupError> {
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
        // Machines can exist without a trace in the registry.
        let snapshot = self.config.reader.load();
        let mut machines = snapshot.nodes.values().flat_map(|node| node.machines.values());
        let used = machines
            .find_map(|machine| own.app(machine.record.app).filter(|_| !machine.record.state.is_final()));
        let refusal = match used.filter(|_| own.restoring().is_none()) {
            Some(app) => Some(skein_model::facts::Refusal::ClusterInUse(app.name.clone())),
            None => own.preview(begin, 0).err(),
        };
        refusal.map_or(Ok(()), |refusal| Err(BackupError::Invalid(refusal.to_string())))
    }

    async fn restore_blobs(&self, backup: &Opened) -> Result<(), BackupError> {
        for app in backup.facts.apps() {
            let blobs: Vec<_> = backup.facts.images_of(app.id).flat_map(|image| &image.blobs).collect();
            for blob in blobs {
                let Some(object) = backup.parts.get(&blob_part(backup.key.public(), blob.digest)) else {
                    continue;
                };
                let Some(mut file) = self.config.images.restore_blob(app.org, *blob)? else { continue };
                let mut pieces = backup.store.unseal(&backup.key, &object.name).await?;
                while let Some(piece) = pieces.try_next().await? {
                    file.append(&piece).await?;
                }
                file.commit(blob.digest, Some(app.org)).await?;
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
            self.config.registry.propose(Command::Restore { facts }).await?;
        }
        Ok(())
    }

    /// Returns a note for each volume whose files the backup lacks.
    async fn restore_volumes(&self, backup: &Opened, places: &Places) -> Result<Vec<String>, BackupError> {
        let mut notes = Vec::new();
        for volume in backup.volumes() {
            let (volume, object) = (
                Volume { node: places[&volume.node], ..volume.clone() },
                backup.parts.get(&volume_part(&volume.id)),
            );
            notes.extend(object.is_none().then(|| {
                format!("volume {} ({}) is empty: the backup lacks its files", volume.id, volume.name)
            }));
            if self.facts().volume(&volume.id).is_some() {
                continue;
            }
            let Some(object) = object else {
                self.config.registry.propose(Command::PutVolume { volume }).await?;
                continue;
            };
            let archive = self.spool(backup.store.unseal(&backup.key, &object.name).await?).await?;
            let added = self.ask(volume.node, Request::AddVolume(volume, archive)).await;
            self.discard(archive).await;
            added?;
        }
        Ok(notes)
    }
}
