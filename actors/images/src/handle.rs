//! The handle of a node's images, and what its other modules share.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use skein_cluster::ClusterViewReader;
use skein_cluster::backhaul::Backhaul;
use skein_locks::Locks;
use skein_model::facts::Facts;
use skein_model::image::{Digest, PullProgress};
use skein_model::suspicion::Proximity as _;
use skein_model::{AppId, NodeNumber, OrgId};
use skein_storage::cluster_store::ClusterStore;
use tokio_util::task::TaskTracker;

use crate::blobs::{BlobStore, create_private};
use crate::error::ImageError;
use crate::progress::Transfers;
use crate::pulled_tags::PulledTags;
use crate::remote::{AddressCheck, Mirrors};
use crate::trees::Trees;

/// What the images of a node need of the node.
pub struct ImagesConfig {
    pub node: NodeNumber,
    /// Created if it is missing.
    pub directory: PathBuf,
    pub cluster_store: ClusterStore,
    pub backhaul: Backhaul,
    pub reader: ClusterViewReader,
    pub mirrors: Mirrors,
    /// Refuses the addresses that Machines can't reach.
    pub check_address: AddressCheck,
}

/// The images of a node. Clones share them.
#[derive(Clone)]
pub struct Images(pub(crate) Arc<ImageParts>);

pub(crate) struct ImageParts {
    pub(crate) config: ImagesConfig,
    pub(crate) store: BlobStore,
    pub(crate) trees: Trees,
    pub(crate) transfers: Transfers,
    /// By the name of a partial blob.
    pub(crate) transfer_locks: Locks<String>,
    /// An organization downloads one image at a time, and unpacks one at a time. So the second of two equal requests finds
    /// its work done, and one organization does not occupy the node.
    pub(crate) pull_locks: Locks<OrgId>,
    pub(crate) unpack_locks: Locks<OrgId>,
    pub(crate) pulled_tags: PulledTags,
    /// Whether the image with a digest runs on an architecture.
    pub(crate) fits: Mutex<BTreeMap<(Digest, String), bool>>,
    pub(crate) tasks: TaskTracker,
}

impl fmt::Debug for Images {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Images")
    }
}

impl Images {
    pub fn open(config: ImagesConfig) -> io::Result<Self> {
        let directory = create_private(config.directory.clone())?;
        Ok(Self(Arc::new(ImageParts {
            store: BlobStore::open(&directory)?,
            trees: Trees::open(&directory)?,
            transfers: Transfers::default(),
            transfer_locks: Locks::default(),
            pull_locks: Locks::default(),
            unpack_locks: Locks::default(),
            pulled_tags: PulledTags::default(),
            fits: Mutex::default(),
            tasks: TaskTracker::new(),
            config,
        })))
    }

    /// The image of an app that this node is getting now.
    pub fn progress(&self, app: AppId) -> Option<PullProgress> {
        self.0.transfers.of(app)
    }

    pub(crate) fn facts(&self) -> Arc<Facts> {
        self.0.config.cluster_store.state()
    }

    pub(crate) fn org_of(&self, app: AppId) -> Result<OrgId, ImageError> {
        self.facts().app(app).map(|app| app.org).ok_or_else(|| ImageError::NotFound("app not found".into()))
    }

    /// Whether gossip has the node as alive.
    pub(crate) fn is_alive(&self, node: NodeNumber) -> bool {
        node == self.0.config.node
            || self.0.config.reader.load().nodes.get(&node).is_some_and(|node| node.alive)
    }

    /// False while a node tells that it can't write to its disk.
    pub(crate) fn can_store(&self, node: NodeNumber) -> bool {
        self.0.config.reader.load().nodes.get(&node).is_none_or(|node| node.trouble.is_none())
    }

    /// The other live nodes that `select` accepts. Those that answer come first, the nearest first.
    pub(crate) fn live_peers(&self, select: impl Fn(NodeNumber) -> bool) -> Vec<NodeNumber> {
        let facts = self.facts();
        let peers = self.0.config.backhaul.proximity();
        let others = facts.nodes().map(|node| node.number).filter(|node| *node != self.0.config.node);
        let mut live: Vec<_> = others.filter(|node| self.is_alive(*node) && select(*node)).collect();
        live.sort_by_cached_key(|node| (peers.suspect(*node), peers.rtt(*node)));
        live
    }

    /// The other live nodes that have a blob.
    pub(crate) fn holders(&self, digest: Digest) -> Vec<NodeNumber> {
        let facts = self.facts();
        let images = facts.images().filter(|image| image.blobs.iter().any(|blob| blob.digest == digest));
        let holders: Vec<NodeNumber> = images.flat_map(|image| image.holders.iter().copied()).collect();
        self.live_peers(|node| holders.contains(&node))
    }

    pub(crate) fn name_of(&self, node: NodeNumber) -> String {
        self.facts().node_label(node).to_string()
    }

    /// Runs work to its end, also if the caller gives up: the next attempt then finds it done.
    pub(crate) async fn detached<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, ImageError>> + Send + 'static,
    ) -> Result<T, ImageError> {
        self.0.tasks.spawn(work).await?
    }
}
