//! What tags meant at their registries when this node last pulled them. The cluster stores only a part of an index, so
//! the digests of its images do not tell that. After a restart, each such tag costs one download of its manifests.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use skein_model::AppId;
use skein_model::facts::Facts;
use skein_model::image::Digest;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TagKey {
    pub(crate) app: AppId,
    pub(crate) name: String,
    /// Sorted.
    pub(crate) architectures: Vec<String>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct PulledTag {
    pub(crate) at_registry: Digest,
    pub(crate) stored: Digest,
}

#[derive(Debug, Default)]
pub(crate) struct PulledTags(Mutex<BTreeMap<TagKey, PulledTag>>);

impl PulledTags {
    pub(crate) fn get(&self, key: &TagKey) -> Option<PulledTag> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(key).copied()
    }

    /// Also forgets the tags whose images were removed.
    pub(crate) fn insert(&self, key: TagKey, tag: PulledTag, facts: &Facts) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|key, tag| facts.image(key.app, tag.stored).is_some());
        all.insert(key, tag);
    }
}
