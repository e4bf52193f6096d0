//! Images: which manifests and tags the apps have, and which nodes store and use them.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::FactKey;
use super::types::apps::{Image, MAX_IMAGE_NAMES, MAX_IMAGES};
use crate::id::{AppId, NodeNumber, OrgId};
use crate::image::Digest;

impl Facts {
    pub fn images(&self) -> impl Iterator<Item = &Arc<Image>> {
        self.images.values()
    }

    pub fn images_of(&self, app: AppId) -> impl Iterator<Item = &Arc<Image>> {
        self.images.range((app, Digest([0; 32]))..=(app, Digest([u8::MAX; 32]))).map(|(_, image)| image)
    }

    pub fn images_of_org(&self, org: OrgId) -> impl Iterator<Item = &Arc<Image>> {
        self.apps().filter(move |app| app.org == org).flat_map(|app| self.images_of(app.id))
    }

    pub fn image(&self, app: AppId, digest: Digest) -> Option<&Arc<Image>> {
        self.images.get(&(app, digest))
    }

    /// The image that has a tag, which may be its [`Digest::deployment_tag`].
    pub fn tagged_image(&self, app: AppId, tag: &str) -> Option<&Arc<Image>> {
        let stored = self.images_of(app).find(|image| image.tags.contains(tag));
        stored.or_else(|| self.images_of(app).find(|image| image.digest.deployment_tag() == tag))
    }

    /// Adds an image, or adds its names and holders to the one with the same digest. A name moves from the app's image
    /// that had it.
    pub(super) fn put_image(
        &mut self,
        new: &Image,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if !self.apps.contains_key(&new.app) {
            return Err(Refusal::NotFound("app".into()));
        }
        let mut image = match self.image(new.app, new.digest) {
            Some(known) => Image::clone(known),
            None if self.images_of(new.app).count() >= MAX_IMAGES => return Err(Refusal::TooManyImages),
            None => Image { created_ms: now_ms, users: BTreeSet::new(), ..new.clone() },
        };
        image.tags.extend(new.tags.iter().cloned());
        image.sources.extend(new.sources.iter().cloned());
        if image.tags.len().max(image.sources.len()) > MAX_IMAGE_NAMES {
            return Err(Refusal::TooManyImages);
        }
        image.holders.extend(&new.holders);
        image.holders.retain(|node| self.nodes.contains_key(node));
        image.used_ms = now_ms;
        let others = self.images_of(new.app).cloned().collect();
        self.change_images(others, changed, |other| {
            other.tags.retain(|tag| !new.tags.contains(tag));
            other.sources.retain(|source| !new.sources.contains(source));
        });
        changed.insert(FactKey::Image(new.app, new.digest));
        self.images.insert((new.app, new.digest), Arc::new(image));
        Ok(Outcome::Done)
    }

    pub(super) fn set_image_roles(
        &mut self,
        (app, digest): (AppId, Digest),
        node: NodeNumber,
        (holds, uses): (bool, bool),
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if !self.nodes.contains_key(&node) {
            return Err(Refusal::NotFound("node".into()));
        }
        let image = self.image(app, digest).ok_or_else(|| Refusal::NotFound("image".into()))?;
        self.change_images(vec![Arc::clone(image)], changed, |image| {
            if image.users.contains(&node) && !uses {
                image.used_ms = now_ms;
            }
            for (nodes, is_member) in [(&mut image.holders, holds), (&mut image.users, uses)] {
                nodes.retain(|other| *other != node);
                nodes.extend(is_member.then_some(node));
            }
        });
        Ok(Outcome::Done)
    }

    pub(super) fn remove_image(
        &mut self,
        (app, digest): (AppId, Digest),
        if_used_ms: Option<u64>,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let image = self.images.remove(&(app, digest)).ok_or_else(|| Refusal::NotFound("image".into()))?;
        let is_part = self.images_of(app).any(|index| index.parts.contains(&digest));
        if is_part || !image.users.is_empty() || if_used_ms.is_some_and(|used_ms| used_ms != image.used_ms) {
            return Err(Refusal::ImageInUse);
        }
        changed.insert(FactKey::Image(app, digest));
        Ok(Outcome::Done)
    }

    pub(super) fn remove_image_tag(
        &mut self,
        app: AppId,
        tag: &str,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let image = self.images_of(app).find(|image| image.tags.contains(tag));
        let image = image.ok_or_else(|| Refusal::NotFound("tag".into()))?;
        self.change_images(vec![Arc::clone(image)], changed, |image| image.tags.retain(|other| other != tag));
        Ok(Outcome::Done)
    }

    pub(super) fn remove_images_of(&mut self, app: AppId, changed: &mut BTreeSet<FactKey>) {
        for digest in self.images_of(app).map(|image| image.digest).collect::<Vec<_>>() {
            self.images.remove(&(app, digest));
            changed.insert(FactKey::Image(app, digest));
        }
    }

    /// A removed node neither holds nor uses an image.
    pub(super) fn remove_image_roles_of(&mut self, node: NodeNumber, changed: &mut BTreeSet<FactKey>) {
        self.change_images(self.images().cloned().collect(), changed, |image| {
            image.holders.remove(&node);
            image.users.remove(&node);
        });
    }

    fn change_images(
        &mut self,
        images: Vec<Arc<Image>>,
        changed: &mut BTreeSet<FactKey>,
        change: impl Fn(&mut Image),
    ) {
        for before in images {
            let mut after = Image::clone(&before);
            change(&mut after);
            if after != *before {
                changed.insert(FactKey::Image(after.app, after.digest));
                self.images.insert((after.app, after.digest), Arc::new(after));
            }
        }
    }
}
