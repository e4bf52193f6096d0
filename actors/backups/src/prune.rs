//! Removes old backups, and what no backup needs. A backup loses its summary first, so that none is ever listed
//! without its parts.

use std::collections::{BTreeMap, BTreeSet};

use object_store::ObjectMeta;
use skein_model::facts::Facts;

use crate::catalog::{StoredCopy, Summary, UNLISTED, repositories_of, summary_path, volume_part};
use crate::cipher::PublicKey;
use crate::error::BackupError;
use crate::handle::Backups;
use crate::requests::{Repositories, Request};
use crate::retention;
use crate::store::{Store, directory_of};

/// The names of objects.
#[derive(Debug, Default)]
struct Listed {
    needed: BTreeSet<String>,
    /// Those of the backups that were just removed.
    released: BTreeSet<String>,
}

fn copies(names: &BTreeSet<String>) -> impl Iterator<Item = StoredCopy> {
    names.iter().filter_map(|name| StoredCopy::named(name))
}

/// The copies from before a move count until the volume has enough new ones.
fn wanted_copies(facts: &Facts, keep: usize, stored: &[Summary]) -> BTreeMap<String, usize> {
    let living = facts.all_volumes().filter(|volume| volume.auto_backup && !volume.is_destroyed);
    let wanted = living.map(|volume| (volume, keep)).chain(facts.lost_volumes().map(|volume| (volume, 1)));
    let mut copies = BTreeMap::new();
    for (volume, mut count) in wanted {
        for id in facts.ids_of_volume(&volume.id) {
            let part = volume_part(id);
            let found = BTreeSet::from_iter(
                stored.iter().filter_map(|summary| Some(&summary.parts.get(&part)?.name)),
            )
            .len();
            if *id == volume.id || found > 0 {
                copies.insert(part, count);
            }
            count = count.saturating_sub(found);
        }
    }
    copies
}

fn is_old(object: &ObjectMeta) -> bool {
    skein_clock::unix_ms() as i64 - object.last_modified.timestamp_millis() > UNLISTED.as_millis() as i64
}

impl Backups {
    /// `newest` stays, also if a clock that was wrong has given others a later time.
    pub(crate) async fn prune(
        &self,
        store: &Store,
        repositories: &Repositories,
        keep: usize,
        newest: &str,
    ) -> Result<(), BackupError> {
        let facts = self.facts();
        let Some(listed) = store.remove_backups(repositories.key, keep, &facts, newest).await? else {
            return Ok(());
        };
        let mut result = store.remove_unneeded(repositories.key, &listed).await;
        let released = &listed.released - &listed.needed;
        for volume in BTreeSet::from_iter(copies(&released).map(|copy| copy.volume)) {
            let Some(node) = facts.volume(&volume).map(|volume| volume.node) else { continue };
            let of_volume = |names| copies(names).filter(|copy| copy.volume == volume).collect();
            let request = Request::Prune {
                repositories: repositories.clone(),
                needed: of_volume(&listed.needed),
                released: of_volume(&released),
                volume,
            };
            result = result.and(self.ask(node, request).await.map(drop));
        }
        result
    }
}

impl Store {
    /// `None` if a backup stays whose objects are unknown.
    async fn remove_backups(
        &self,
        key: PublicKey,
        keep: usize,
        facts: &Facts,
        newest: &str,
    ) -> Result<Option<Listed>, BackupError> {
        let mut own = self.summaries().await?;
        own.retain(|summary| summary.backup.key_id == key.id());
        let kept = retention::kept(&own, keep, &wanted_copies(facts, keep, &own));
        let mut listed = Listed::default();
        let mut is_known = true;
        let mut is_refused = false;
        for summary in &own {
            let names = summary.parts.values().map(|object| object.name.clone());
            if !is_refused && summary.backup.id != newest && !kept.contains(summary.backup.id.as_str()) {
                match self.delete(&summary_path(&summary.backup).into()).await {
                    Ok(()) => {
                        listed.released.extend(names);
                        continue;
                    }
                    Err(error) if listed.released.is_empty() => return Err(error),
                    // A lock that expires releases the oldest backups only, whose objects still have to go.
                    Err(error) => tracing::warn!(%error, "some old backups stay for now"),
                }
                is_refused = true;
            }
            is_known &= !summary.parts.is_empty();
            listed.needed.extend(names);
        }
        Ok(is_known.then_some(listed))
    }

    async fn remove_unneeded(&self, key: PublicKey, listed: &Listed) -> Result<(), BackupError> {
        for object in self.list(&directory_of(key)).await? {
            let name = object.location.filename().unwrap_or_default();
            if !listed.needed.contains(name) && (is_old(&object) || listed.released.contains(name)) {
                self.delete(&object.location).await?;
            }
        }
        let [needed, released] = [&listed.needed, &listed.released]
            .map(|names| BTreeSet::from_iter(copies(names).map(|copy| copy.repository(key))));
        let mut unneeded: BTreeMap<String, Vec<ObjectMeta>> = BTreeMap::new();
        for object in self.list(&repositories_of(key)).await? {
            let repository = object.location.as_ref().split('/').take(3).collect::<Vec<_>>().join("/");
            if !needed.contains(&repository) {
                unneeded.entry(repository).or_default().push(object);
            }
        }
        unneeded.retain(|repository, objects| released.contains(repository) || objects.iter().all(is_old));
        for (repository, objects) in unneeded {
            // Without this file, no node takes the rest for a repository.
            self.delete(&format!("{repository}/config").into()).await?;
            for object in objects {
                self.delete(&object.location).await?;
            }
            self.in_directory(&repository, folder_tree::remove).await?;
        }
        for directory in [directory_of(key), repositories_of(key)] {
            self.in_directory(&directory, crate::directory::remove_abandoned).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use skein_api_types::backups::{BackupJson, BackupStore};

    use super::*;
    use crate::catalog::{Object, Summary};
    use crate::cipher::BackupKey;
    use crate::s3::RetryLimit;
    use crate::store::one_piece;

    async fn add(store: &Store, key: PublicKey, id: &str, names: &[&str], gaps: &[&str]) {
        let gaps = gaps.iter().map(|gap| (*gap).to_owned()).collect();
        let backup = BackupJson { id: id.into(), key_id: key.id(), gaps, ..BackupJson::default() };
        let mut summary = Summary { backup, ..Summary::default() };
        for name in names {
            store.seal(key, name, 1, one_piece("x")).await.unwrap();
            summary.parts.insert((*name).into(), Object { name: (*name).into(), size: 1 });
        }
        store.put_summary(&summary).await.unwrap();
    }

    #[tokio::test]
    async fn pruning_keeps_the_newest_backups_the_last_complete_one_and_those_of_other_keys() {
        let directory = tempfile::tempdir().unwrap();
        let location = directory.path().display().to_string();
        let store =
            Store::open(&BackupStore { location, ..BackupStore::default() }, RetryLimit::Seconds).unwrap();
        let [key, other] = [(); 2].map(|()| BackupKey::generate().public());
        add(&store, other, "0", &["foreign"], &[]).await;
        add(&store, key, "1", &["old", "shared"], &[]).await;
        add(&store, key, "2", &["complete"], &[]).await;
        add(&store, key, "3", &["partial"], &["a gap"]).await;
        add(&store, key, "4", &["new", "shared"], &["a gap"]).await;
        store.seal(key, "under-way", 1, one_piece("x")).await.unwrap();

        let listed = store.remove_backups(key, 1, &Facts::default(), "4").await.unwrap().unwrap();
        store.remove_unneeded(key, &listed).await.unwrap();

        let ids: Vec<_> =
            store.summaries().await.unwrap().into_iter().map(|summary| summary.backup.id).collect();
        assert_eq!(ids, ["0", "2", "4"]);
        let objects = store.list("objects").await.unwrap();
        let names: BTreeSet<_> = objects.iter().filter_map(|object| object.location.filename()).collect();
        assert_eq!(names, ["complete", "foreign", "new", "shared", "under-way"].into());
    }
}
