//! Which nodes can run an image, in a cluster of several architectures.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use skein_cluster::BoxFuture;
use skein_model::build::Build;
use skein_model::facts::Image;
use skein_model::image::Digest;
use skein_model::{AppId, NodeNumber};
use tokio::time::{Instant, timeout_at};

use crate::error::ImageError;
use crate::handle::Images;
use crate::manifest::{self, Manifest, ProcessConfig, own_architecture};

/// How long a release waits for the manifests of an app that this node lacks.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Beyond this number, the known answers are forgotten.
const MAX_KNOWN: usize = 20_000;

impl Images {
    /// Nodes of earlier versions do not tell theirs, and are left out.
    fn architectures_of_nodes(&self) -> BTreeMap<NodeNumber, String> {
        let cluster_view = self.0.config.reader.load();
        let level = cluster_view.cluster_store.level();
        let stated = cluster_view.nodes.iter().filter_map(|(number, node)| {
            Some((*number, Build::from_record(&node.record.build, level).architecture?))
        });
        stated.collect()
    }

    /// The architectures of the cluster besides that of this node.
    pub fn other_architectures(&self) -> Vec<String> {
        let all: BTreeSet<String> = self.architectures_of_nodes().into_values().collect();
        all.into_iter().filter(|name| name != own_architecture()).collect()
    }

    /// The nodes that can't run an image.
    pub fn unfit_nodes<'a>(
        &'a self,
        image: &'a Image,
    ) -> BoxFuture<'a, Result<BTreeSet<NodeNumber>, ImageError>> {
        Box::pin(async move {
            let mut unfit = BTreeSet::new();
            for (node, architecture) in self.architectures_of_nodes() {
                if !self.fits(image, architecture).await? {
                    unfit.insert(node);
                }
            }
            Ok(unfit)
        })
    }

    /// The images of an app that each node can't run, in a cluster of several architectures. An image whose manifest
    /// no node provides is left out, since no Machine can start with it anywhere.
    pub fn foreign_images(&self, app: AppId) -> BoxFuture<'_, BTreeMap<NodeNumber, BTreeSet<Digest>>> {
        Box::pin(async move {
            let mut foreign: BTreeMap<NodeNumber, BTreeSet<Digest>> = BTreeMap::new();
            if self.other_architectures().is_empty() {
                return foreign;
            }
            let mut images: Vec<Arc<Image>> = self.facts().images_of(app).cloned().collect();
            images.sort_by_key(|image| std::cmp::Reverse(image.used_ms));
            let deadline = Instant::now() + READ_TIMEOUT;
            for image in images {
                if let Ok(Ok(nodes)) = timeout_at(deadline, self.unfit_nodes(&image)).await {
                    for node in nodes {
                        foreign.entry(node).or_default().insert(image.digest);
                    }
                }
            }
            foreign
        })
    }

    async fn fits(&self, image: &Image, architecture: String) -> Result<bool, ImageError> {
        let key = (image.digest, architecture);
        let known = || self.0.fits.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(fits) = known().get(&key) {
            return Ok(*fits);
        }
        let fits = match Manifest::parse(&self.manifest(image).await?)?.0 {
            Manifest::Index(parts) => manifest::choose(&parts, &key.1).is_ok(),
            Manifest::Image { config, .. } => {
                self.fetch((image.app, image.digest), &[config], None).await?;
                ProcessConfig::parse(&self.0.store.document(config.digest).await?, &key.1).is_ok()
            }
        };
        let mut known = known();
        if known.len() >= MAX_KNOWN {
            known.clear();
        }
        known.insert(key, fits);
        Ok(fits)
    }
}
