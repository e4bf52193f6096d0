//! Finds the image for a Machine, and makes it ready on this node.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;

use folder_tree::{IdShift, Owner};
use skein_cluster::BoxFuture;
use skein_events::EventKind;
use skein_model::facts::{Command, DISKS_LEVEL, Image};
use skein_model::image::{Blob, Digest, PinnedImage};
use skein_model::{AppId, MachineId};
use tokio::task::spawn_blocking;

use crate::error::ImageError;
use crate::handle::Images;
use crate::ids::{self, ALL_IDS, IDS_PER_RANGE};
use crate::manifest::{self, Manifest, ProcessConfig, own_architecture};
use crate::name::ImageName;
use crate::trees::sharing::users_root;
use crate::trees::{Ownership, Trees};
use crate::unpack::unpack;
use crate::users::ImageUser;

/// An unpacked image. It stays on the disk until this is dropped, and then for as long as a Machine runs it.
#[derive(Debug)]
pub struct PreparedImage {
    /// The directory that machine-init locks. The files are in its `root`, and in that of its [`BASE`](crate::BASE).
    pub tree: PathBuf,
    pub ownership: Ownership,
    pub process: ProcessConfig,
    pub user: ImageUser,
    _lock: File,
}

/// The directory for what one run of a Machine writes, with the directories `upper`, `work` and `merged` of an overlay.
#[derive(Debug)]
pub struct Scratch {
    pub directory: PathBuf,
    _lock: File,
}

impl Images {
    /// The image with this name that the app's organization has. With `is_repository`, the name may be that of an app.
    pub fn find(&self, app: AppId, name: &ImageName, is_repository: bool) -> Option<Arc<Image>> {
        let facts = self.facts();
        let source = name.to_string();
        let version = name.version();
        let org = facts.app(app)?.org;
        let repository =
            facts.app_by_name(&name.repository).filter(|other| is_repository && other.org == org);
        let tagged = repository.and_then(|other| facts.tagged_image(other.id, &version));
        let is_it =
            |image: &&Arc<Image>| name.digest == Some(image.digest) || image.sources.contains(&source);
        let named = || facts.images_of(app).find(is_it).or_else(|| facts.images_of_org(org).find(is_it));
        tagged.or_else(named).cloned()
    }

    /// Chooses the manifest for this node from an image of the organization, and makes it one of the app: it must
    /// outlast the app from which it came.
    pub fn pin(&self, app: AppId, image: Arc<Image>) -> BoxFuture<'_, Result<PinnedImage, ImageError>> {
        Box::pin(async move {
            let image = match Manifest::parse(&self.manifest(&image).await?)? {
                (Manifest::Index(parts), _) => {
                    self.image(image.app, manifest::choose(&parts, own_architecture())?.digest)?
                }
                (Manifest::Image { .. }, _) => image,
            };
            let (process, _) = self.read(&image).await?;
            self.add_to_app(app, &image).await?;
            Ok(PinnedImage {
                digest: image.digest,
                is_directory: process.is_directory(),
                stop_signal: process.stop_signal,
            })
        })
    }

    /// As [`Self::pin`], for a release whose Machines may be on any node. Each node chooses its own part of an index.
    pub fn pin_for_cluster(
        &self,
        app: AppId,
        image: Arc<Image>,
    ) -> BoxFuture<'_, Result<PinnedImage, ImageError>> {
        Box::pin(async move {
            let unfit = if self.other_architectures().is_empty() {
                None
            } else {
                Some(self.unfit_nodes(&image).await?)
            };
            let is_for_others = unfit.is_some_and(|unfit| {
                let fits_any = self.facts().nodes().any(|node| !unfit.contains(&node.number));
                fits_any && (!image.parts.is_empty() || unfit.contains(&self.0.config.node))
            });
            if !is_for_others {
                return self.pin(app, image).await;
            }
            for part in &image.parts {
                self.add_to_app(app, &*self.image(image.app, *part)?).await?;
            }
            self.add_to_app(app, &image).await?;
            Ok(PinnedImage { digest: image.digest, is_directory: false, stop_signal: None })
        })
    }

    async fn add_to_app(&self, app: AppId, image: &Image) -> Result<(), ImageError> {
        if self.facts().image(app, image.digest).is_none() {
            let copy = Image { app, tags: BTreeSet::new(), ..image.clone() };
            self.0.config.cluster_store.propose(Command::PutImage { image: copy }).await?;
        }
        Ok(())
    }

    /// Fetches and unpacks an image of the app, unless the node has done that. Its files belong to `owner`, or else to
    /// the range of the organization. `user` replaces the image's own.
    pub async fn prepare(
        &self,
        (app, digest): (AppId, Digest),
        owner: Option<Owner>,
        user: Option<String>,
    ) -> Result<PreparedImage, ImageError> {
        let image = self.image(app, digest)?;
        let org = self.org_of(app)?;
        let this = self.clone();
        let (process, layers) = self.read(&image).await?;
        let (ownership, tree, found) = spawn_blocking(move || {
            let ownership =
                owner.map_or_else(|| this.0.trees.range_of(org), |owner| Ok(Ownership::Single(owner)))?;
            let tree = this.0.trees.path(digest, ownership);
            Trees::find(&tree).map(|found| (ownership, tree, found))
        })
        .await??;
        let lock = match found {
            Some(lock) => lock,
            None => {
                let event = |kind, text| {
                    skein_events::event(kind, format!("the image {:.12} is {text}", digest.hex())).of_app(app)
                };
                let pull = event(EventKind::ImagePull, "fetched from the cluster");
                skein_events::traced(pull, self.fetch((app, digest), &layers, None)).await?;
                let unpacking = self.unpack(&image, layers, tree.clone(), ownership);
                skein_events::traced(event(EventKind::ImageUnpack, "unpacked"), unpacking).await?
            }
        };
        let spec = user.or_else(|| process.user.clone()).unwrap_or_default();
        let directory = tree.clone();
        let user = spawn_blocking(move || ImageUser::read(&users_root(&directory), &spec)).await??;
        Ok(PreparedImage { tree, ownership, process, user, _lock: lock })
    }

    /// Creates the directory for the next run of a Machine. Blocks.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn scratch(&self, machine: MachineId, image: &PreparedImage) -> Result<Scratch, ImageError> {
        let (directory, lock) = self.0.trees.create_run(&machine.to_string())?;
        for name in ["upper", "work", "merged"] {
            fs::create_dir(directory.join(name))?;
        }
        // The top of an overlay has the attributes of its upper directory.
        image.ownership.on_server(0, 0).apply(&File::open(directory.join("upper"))?, 0o755)?;
        Ok(Scratch { directory, _lock: lock })
    }

    /// The writable layers of the Machines that run. Blocks.
    pub fn writable_layers(&self) -> std::io::Result<Vec<(MachineId, PathBuf)>> {
        Ok(self
            .0
            .trees
            .runs_in_use()?
            .into_iter()
            .map(|(machine, run)| (machine, run.join("upper")))
            .collect())
    }

    /// Gives files from any node and organization the ids that the app's users have on this node.
    pub async fn id_shift(&self, app: AppId) -> Result<IdShift, ImageError> {
        if ids::range_count() == 0 {
            return Ok(IdShift::default());
        }
        let org = self.org_of(app)?;
        let this = self.clone();
        let first = spawn_blocking(move || this.0.trees.range_of(org)).await??.on_server(0, 0).uid;
        Ok(IdShift { all: ALL_IDS, to: first..first + IDS_PER_RANGE })
    }

    fn image(&self, app: AppId, digest: Digest) -> Result<Arc<Image>, ImageError> {
        let missing = || ImageError::NotFound(format!("the app has no image {digest}; deploy it again"));
        self.facts().image(app, digest).cloned().ok_or_else(missing)
    }

    /// The configuration and the layers.
    async fn read(&self, image: &Image) -> Result<(ProcessConfig, Vec<Blob>), ImageError> {
        let (Manifest::Image { config, layers }, _) = Manifest::parse(&self.manifest(image).await?)? else {
            return Err(ImageError::Invalid(format!("{} is an index, and no image", image.digest)));
        };
        self.fetch((image.app, image.digest), &[config], None).await?;
        Ok((ProcessConfig::parse(&self.0.store.document(config.digest).await?, own_architecture())?, layers))
    }

    async fn unpack(
        &self,
        image: &Image,
        layers: Vec<Blob>,
        tree: PathBuf,
        ownership: Ownership,
    ) -> Result<File, ImageError> {
        let total = layers.iter().map(|layer| layer.size).sum();
        let progress = self.0.transfers.begin(image.app, image.digest.to_string(), "unpacking", total);
        let org = self.org_of(image.app)?;
        let mut family = Vec::new();
        // Until then, the node may return to a binary that would take a reduced tree for a whole one.
        if self.facts().level() >= DISKS_LEVEL {
            let marks = layers.iter().map(|layer| layer.digest.to_string()).chain([image.app.to_string()]);
            family.extend(marks.map(|mark| format!("{org} {} {mark}", ownership.on_server(0, 0).uid)));
        }
        let turn = self.0.unpack_locks.lock(org).await;
        let this = self.clone();
        spawn_blocking(move || {
            let _turn = turn;
            let store = &this.0.store;
            if let Some(lock) = Trees::find(&tree)? {
                return Ok(lock);
            }
            let paths: Vec<_> = layers.iter().map(|layer| store.path(layer.digest)).collect();
            // A blob may have changed on the disk since it arrived.
            layers.iter().try_for_each(|layer| store.verify(layer.digest))?;
            this.0.trees.create(&tree, &family, |root| unpack(&paths, root, ownership, &progress))
        })
        .await?
    }
}
