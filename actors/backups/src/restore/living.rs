//! Brings volumes back into a living cluster. They get new ids, so nothing is overwritten.

use std::collections::{BTreeMap, BTreeSet};

use skein_api_types::backups::{AttachmentJson, RestoreBackup, RestoredJson, RestoredVolumeJson};
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::cluster_view::{ClusterView, MachineView};
use skein_model::facts::{Command, DISKS_LEVEL, Facts, Replacement, SUCCESSORS_LEVEL, Volume};
use skein_model::{MachineId, NodeNumber, VolumeId};
use skein_releases::placement::{self, KnownNode, Needs};
use skein_releases::{Role, own_metadata, watched_machines};

use super::search::{Found, Search};
use crate::cipher::BackupKey;
use crate::error::BackupError;
use crate::handle::Backups;
use crate::requests::{Repositories, Request};
use crate::s3::RetryLimit;

#[derive(Clone, Copy)]
struct Place {
    node: NodeNumber,
    /// The Machine that has the original, or something in its place.
    holder: Option<MachineId>,
}

/// Whether `volume` is the original, an earlier restore of it, or was accepted for lack of it.
fn stands_for(volume: &Volume, original: &Volume, now: &Facts) -> bool {
    // A restore keeps the time of creation, which below format level 6 is its only record.
    let is_twin = |other: &Volume| (&other.name, other.created_ms) == (&volume.name, volume.created_ms);
    let id = now.present_id(&original.id);
    match now.volume(id) {
        Some(present) => (is_twin(present) || is_twin(original)) && volume.node == present.node,
        None => now.replaces(&volume.id, id) || (is_twin(original) && now.lost_volume(id).is_none()),
    }
}

/// The node of each standby for the Machine that was lost with these volumes.
fn standby_nodes(found: &Found, cluster_view: &ClusterView) -> Vec<NodeNumber> {
    let Some(lost) = &found.lost_machine else { return Vec::new() };
    let lost = cluster_view.cluster_store.successor_of(lost.id).unwrap_or(lost.id);
    let machines = cluster_view.apps.get(&found.app.id).into_iter().flat_map(|app| app.machines.values());
    machines
        .filter(|machine| {
            machine.last_config().is_some_and(|config| watched_machines(config).contains(&lost))
        })
        .map(|machine| machine.node)
        .collect()
}

fn place(
    found: &Found,
    now: &Facts,
    cluster_view: &ClusterView,
    any_region: bool,
    planned: &[(Place, Found)],
) -> Result<Place, BackupError> {
    let (original, _) = &found.volumes[0];
    let present = now.present_id(&original.id);
    let then = found.backup.as_ref().map_or(now, |backup| &backup.facts);
    let live =
        || cluster_view.nodes.iter().filter(|(number, node)| node.alive && now.node(**number).is_some());
    let substitute = |machine: &MachineView| {
        let mounts = machine.last_config()?.mounts.iter();
        let mut volumes = mounts.filter_map(|mount| now.volume(&mount.volume.parse().ok()?));
        let volume =
            volumes.find(|volume| volume.app == found.app.id && stands_for(volume, original, now))?;
        Some((volume.id != *present, machine.node, machine.record.id))
    };
    let machines = live()
        .flat_map(|(_, node)| node.machines.values())
        .filter(|machine| !machine.record.state.is_final());
    if let Some((_, node, holder)) = machines.filter_map(|machine| substitute(machine)).min() {
        return Ok(Place { node, holder: Some(holder) });
    }
    if let Some(volume) =
        now.volume(present).filter(|volume| live().any(|(number, _)| *number == volume.node))
    {
        return Ok(Place { node: volume.node, holder: None });
    } else if found.backup.is_none() {
        return Err(BackupError::needs_key(&original.id));
    }
    let last_node =
        now.lost_volume(present).and_then(|lost| now.removed_node(lost.node)).or(then.node(original.node));
    let region = last_node.ok_or_else(|| BackupError::NotFound("node".into()))?.region;
    let nodes = Vec::from_iter(now.nodes().map(|node| KnownNode::of(node, cluster_view)));
    let namesakes =
        now.volumes_of(found.app.id).filter(|volume| volume.name == original.name).map(|volume| volume.node);
    let planned =
        planned.iter().filter(|(_, other)| other.app.id == found.app.id).map(|(place, _)| place.node);
    let needs = Needs {
        region: (!any_region).then_some(region.as_str()),
        preferred_regions: vec![region.to_string()],
        disk_mb: found.volumes.iter().map(|(_, object)| object.size >> 20).sum(),
        siblings: namesakes
            .chain(planned)
            .chain(standby_nodes(found, cluster_view))
            .filter_map(|node| Some(now.node(node)?.name.clone()))
            .collect(),
        ..Needs::default()
    };
    let node = placement::place(&nodes, &needs).map_err(|error| {
 BackupError::Invalid(format!("volume {} was in {region}, where no node can take it ({error}); add one with `skein server add SERVER --region {region}`, or restore it elsewhere with --any-region", original.id))
})?;
    let node = now.node_named(&node.name).ok_or_else(|| BackupError::NotFound("node".into()))?;
    Ok(Place { node: node.number, holder: None })
}

impl Backups {
    pub(super) async fn restore_volumes(&self, request: RestoreBackup) -> Result<RestoredJson, BackupError> {
        let Ok(_turn) = self.restoring.try_lock() else {
            return Err(BackupError::Invalid(
                "another restore is under way; `skein volumes list` shows its volumes when it has ended"
                    .into(),
            ));
        };
        let _busy = self.busy.lock().await;
        self.require_level(DISKS_LEVEL, "a restore of single volumes")?;
        let key = (!request.key.is_empty()).then(|| request.key.parse::<BackupKey>()).transpose()?;
        let public = key
            .as_ref()
            .map_or_else(|| self.destination().map(|(_, own)| own.key), |key| Ok(key.public()))?;
        let store = self.store_or_own(request.store, RetryLimit::Minutes)?;
        let repositories = self.repositories(&store, public)?;
        let summaries = store.summaries_for(public, request.backup.as_deref()).await?;
        let search = Search { facts: self.facts(), store, key, summaries };
        let mut wanted = BTreeSet::from_iter(request.volumes);
        let mut notes = Vec::new();
        if let Some(app) = &request.app {
            let volumes = search.volumes_of(app).await?;
            wanted.extend(volumes.wanted);
            notes.extend(volumes.left_out.iter().map(|id| format!("{id} is left out, because {app} used another volume in its place; --volume {id} restores it")));
        }
        let mut planned = Vec::new();
        let mut errors = Vec::new();
        while let Some(id) = wanted.pop_first() {
            let Some(found) = search.find(&id).await? else {
                let mut text = format!("no such backup has a volume {id}; see `skein backup list`");
                if let Some(lost) = search.facts.lost_volume(&id) {
                    text += &format!(
                        ". If {} can't be restored, `skein backup forget {id}` gives it up",
                        lost.name
                    );
                }
                // The other lost volumes of an app come back all the same.
                if request.app.is_none() {
                    return Err(BackupError::Invalid(text));
                }
                errors.push(BackupError::Invalid(text));
                continue;
            };
            wanted.retain(|id| {
                found
                    .volumes
                    .iter()
                    .all(|(volume, _)| search.facts.present_id(&volume.id) != search.facts.present_id(id))
            });
            planned.push((
                place(&found, &search.facts, &self.config.reader.load(), request.any_region, &planned)?,
                found,
            ));
        }
        let apps = BTreeSet::from_iter(planned.iter().map(|(_, found)| found.app.id)).len();
        let mut restored = RestoredJson { apps, ..RestoredJson::default() };
        for (place, found) in planned {
            errors.extend(self.bring_back(&repositories, &found, place, &mut restored).await.err());
            restored.backup = restored.backup.max(found.backup_id);
        }
        restored.notes.extend(notes);
        restored.volumes = restored.copies.len();
        restored.failures = errors.iter().map(BackupError::to_string).collect();
        match errors.pop() {
            Some(_) if restored.copies.is_empty() && !errors.is_empty() => {
                Err(BackupError::Invalid(restored.failures.join("\n")))
            }
            Some(error) if restored.copies.is_empty() => Err(error),
            Some(_) | None => Ok(restored),
        }
    }

    async fn bring_back(
        &self,
        repositories: &Repositories,
        found: &Found,
        place: Place,
        restored: &mut RestoredJson,
    ) -> Result<(), BackupError> {
        let mut copies = BTreeMap::new();
        for (original, object) in &found.volumes {
            let id = VolumeId::generate(clock::unix_ms(), &mut Entropy::default());
            // It keeps its age, by which scaling down chooses, and a later restore knows it.
            let volume = Volume { id: id.clone(), app: found.app.id, node: place.node, ..original.clone() };
            self.add_volume(repositories, found.backup.as_ref(), (&original.id, object), volume).await?;
            self.record_replacement(found, &id, &original.id).await?;
            restored.copies.push(RestoredVolumeJson {
                original: original.id.clone(),
                id: id.clone(),
                app: found.app.name.clone(),
                node: self.facts().node_label(place.node).to_string(),
                backup: object.backup().to_owned(),
            });
            copies.insert(original.id.clone(), id);
        }
        if place.holder.is_some() || !self.revive(found, place.node, &copies, restored).await? {
            restored.notes.push(self.next_step(found, place, &copies));
        }
        for original in copies.keys() {
            let id = self.facts().present_id(original).clone();
            if self.facts().lost_volume(&id).is_some() {
                self.config.cluster_store.propose(Command::ForgetLostVolume { id }).await?;
            }
        }
        Ok(())
    }

    async fn record_replacement(
        &self,
        found: &Found,
        copy: &VolumeId,
        original: &VolumeId,
    ) -> Result<(), BackupError> {
        let facts = self.facts();
        if facts.level() < SUCCESSORS_LEVEL {
            return Ok(());
        }
        let metadata = match (&found.lost_machine, &found.backup) {
            (Some(machine), Some(backup)) => own_metadata(&backup.facts, machine.app, &*machine.config()?)
                .map_err(|error| BackupError::Invalid(error.to_string()))?,
            _ => BTreeMap::new(),
        };
        let replacement =
            Replacement { volume: copy.clone(), original: facts.present_id(original).clone(), metadata };
        self.config.cluster_store.propose(Command::RecordReplacement { replacement }).await?;
        Ok(())
    }

    /// Returns whether the copies get a Machine in place of one that was lost.
    async fn revive(
        &self,
        found: &Found,
        node: NodeNumber,
        copies: &BTreeMap<VolumeId, VolumeId>,
        restored: &mut RestoredJson,
    ) -> Result<bool, BackupError> {
        let (Some(mut machine), Some(backup)) = (found.lost_machine.clone(), &found.backup) else {
            return Ok(false);
        };
        let config = machine.config()?;
        self.restore_images(backup, &found.app, config.pinned_image().map(|image| image.digest)).await?;
        if Role::of(&config) == Role::Member {
            // A release makes the Machine, so that it has today's version and is judged by the app's checks.
            let serves = machine.should_run()?
                || config.services.iter().any(|service| service.autostart != Some(false));
            restored.attachments.extend(serves.then(|| AttachmentJson {
                app: found.app.name.clone(),
                group: config.process_group(),
                volumes: copies.values().cloned().collect(),
                release: None,
            }));
            return Ok(serves);
        }

        // It returns with the id that it has in the backup, and may have moved since.
        let last = self.facts().successor_of(machine.id).unwrap_or(machine.id);
        if [machine.id, last].iter().any(|id| self.config.reader.load().machine(*id).is_some()) {
            return Ok(false);
        }
        if self.facts().level() >= SUCCESSORS_LEVEL {
            let store = &self.config.cluster_store;
            store
                .propose(Command::RecordSuccessor {
                    app: machine.app,
                    original: last,
                    successor: machine.id,
                    node,
                })
                .await?;
            if last != machine.id {
                store.propose(Command::RetireMachine { machine: last }).await?;
            }
        }
        machine.replace_volumes(copies)?;
        restored.started.extend(machine.should_run()?.then(|| (found.app.name.clone(), machine.id)));
        self.ask(node, Request::AddMachine(machine)).await?;
        restored.machines += 1;
        Ok(true)
    }

    fn next_step(&self, found: &Found, place: Place, copies: &BTreeMap<VolumeId, VolumeId>) -> String {
        let facts = self.facts();
        let app = &found.app.name;
        let ids = Vec::from_iter(copies.values().map(VolumeId::as_str)).join(" ");
        let attach = format!("skein volumes attach {ids} -a {app}");
        let original_node = copies.keys().find_map(|id| Some(facts.volume(id)?.node));
        if let Some(machine) = place.holder {
            format!(
                "Machine {machine} keeps its present files; it gets the restored ones with `{attach} --machine {machine}`"
            )
        } else if let Some(node) = original_node.filter(|node| !self.is_alive(*node)) {
            format!(
                "if {0} will not return, run `skein node remove {0}`, and then `{attach}`",
                facts.node_label(node)
            )
        } else if facts.latest_release(found.app.id).is_some() {
            format!(
                "no Machine has {ids}; `{attach}` makes one, and with `--machine ID` an existing one gets it"
            )
        } else {
            let region = facts.node(place.node).map(|node| node.region.to_string()).unwrap_or_default();
            format!(
                "no Machine has {ids}; set the app's secrets, and run `skein deploy -a {app} --regions {region}`"
            )
        }
    }
}
