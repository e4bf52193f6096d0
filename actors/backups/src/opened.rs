//! A backup whose manifest is decrypted.

use std::collections::{BTreeMap, BTreeSet};

use skein_cluster::identity::DataKey;
use skein_machine::ExportedMachine;
use skein_model::facts::{Fact, Facts, Volume};
use skein_model::{MachineId, NodeNumber, codec};
use skein_releases::Role;

use crate::catalog::{MANIFEST, Manifest, Parts, cluster_of, machines_part};
use crate::cipher::BackupKey;
use crate::error::BackupError;
use crate::requests::NodeMachines;
use crate::store::Store;

pub(crate) struct Opened {
    pub(crate) store: Store,
    pub(crate) key: BackupKey,
    pub(crate) id: String,
    pub(crate) facts: Facts,
    pub(crate) data_key: DataKey,
    pub(crate) parts: Parts,
    pub(crate) notes: Vec<String>,
}

impl Opened {
    /// The backup with this id, or else the newest one that the key opens.
    pub(crate) async fn find(
        store: Store,
        key: BackupKey,
        wanted: Option<&str>,
    ) -> Result<Self, BackupError> {
        let newest = store.summaries_for(key.public(), wanted).await?.pop().unwrap_or_default();
        Self::open(store, key, &newest.backup.id).await
    }

    pub(crate) async fn open(store: Store, key: BackupKey, id: &str) -> Result<Self, BackupError> {
        let manifest: Manifest =
            codec::decode(&store.unseal_whole(&key, &format!("{MANIFEST}.{id}")).await?)?;
        let facts =
            manifest.facts.iter().map(|fact| codec::decode::<Fact>(fact)).collect::<Result<Vec<_>, _>>()?;
        let data_key = DataKey::generate();
        data_key.replace(data_key.expose(), manifest.data_keys);
        Ok(Self {
            store,
            key,
            id: id.to_owned(),
            facts: Facts::from_facts(facts),
            data_key,
            parts: manifest.parts,
            notes: manifest.gaps,
        })
    }

    /// The Machines of each former node that has some.
    pub(crate) async fn machines(&self) -> Result<BTreeMap<NodeNumber, Vec<ExportedMachine>>, BackupError> {
        let mut all = BTreeMap::new();
        for node in self.facts.nodes() {
            all.insert(node.number, self.machines_of(node.number).await?);
        }
        all.retain(|_, machines| !machines.is_empty());
        Ok(all)
    }

    /// The Machines that a restore brings back. What only happened to run during the backup must not run again.
    pub(crate) async fn machines_of(&self, node: NodeNumber) -> Result<Vec<ExportedMachine>, BackupError> {
        let Some(object) = self.parts.get(&machines_part(&cluster_of(&self.facts)?, node)) else {
            return Ok(Vec::new());
        };
        let NodeMachines(stored) = codec::decode(&self.store.unseal_whole(&self.key, &object.name).await?)?;
        let mut machines = Vec::new();
        for mut machine in stored {
            let config = machine.config()?;
            let is_gone = self.facts.app(machine.app).is_none() || self.facts.is_destroyed(machine.id);
            if is_gone || Role::of(&config).is_temporary() {
                continue;
            }
            let is_job = config.services.is_empty() && (config.auto_destroy || config.schedule().is_some());
            if is_job || !config.standbys().is_empty() {
                machine.keep_stopped(false)?;
            }
            machines.push(machine);
        }
        Ok(machines)
    }

    /// The Machine that had each volume, by the volume's id.
    pub(crate) async fn holders(&self) -> Result<BTreeMap<String, MachineId>, BackupError> {
        let mut holders = BTreeMap::new();
        for machine in self.machines().await?.into_values().flatten() {
            holders.extend(machine.config()?.mounts.iter().map(|mount| (mount.volume.clone(), machine.id)));
        }
        Ok(holders)
    }

    pub(crate) fn volumes(&self) -> Vec<&Volume> {
        self.facts.all_volumes().map(|volume| &**volume).filter(|volume| !volume.is_destroyed).collect()
    }

    /// What belonged to the former servers, and has to be made again.
    pub(crate) fn losses(&self) -> impl Iterator<Item = String> {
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
