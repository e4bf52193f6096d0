//! Reconciles a node's images with the cluster store: makes lost copies again, reports what the node holds and uses, and
//! removes unused images and files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use skein_cluster::identity::sha256;
use skein_model::facts::{Command, Facts, Image, Release, Work};
use skein_model::image::Digest;
use skein_model::machine::MachineConfig;
use skein_model::{AppId, NodeNumber, OrgId, RegionCode};
use skein_progress as progress;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::error::ImageError;
use crate::handle::Images;
use crate::trees::{age, real_time};

const INTERVAL: Duration = Duration::from_secs(2);
/// How long an unused image is kept, and an upload that no manifest has followed.
const KEEP_UNUSED: Duration = Duration::from_secs(24 * 3600);
/// How long an unpacked image is kept without a Machine, for the next step of a deploy or its undoing.
const KEEP_TREE: Duration = Duration::from_secs(3600);
const KEEP_TREE_WITHOUT_ROOM: Duration = Duration::from_secs(60);

/// Lists the images of this node's Machines.
pub type UsedImages = Arc<dyn Fn() -> BTreeSet<(AppId, Digest)> + Send + Sync>;

/// Runs until it is cancelled. Copies are made beside the other duties, because one can take long.
pub async fn run(images: Images, used: UsedImages, cancel: CancellationToken) {
    let copying = repeat(|| progress::during("copy images", images.make_copies()));
    let reporting = repeat(|| progress::step("report the images in use", images.report_and_remove(&used)));
    let sweeping = repeat(|| images.sweep(&used));
    cancel.run_until_cancelled(async { tokio::join!(copying, reporting, sweeping) }).await;
}

async fn repeat<F: Future<Output = Result<(), ImageError>>>(duty: impl Fn() -> F) {
    let mut last = Ok(());
    loop {
        skein_clock::next_tick(INTERVAL).await;
        let result = duty().await;
        progress::record(&result);
        if let Some(error) = result.as_ref().err().filter(|_| result != last) {
            tracing::warn!(%error, "a step of the upkeep of images failed; it is retried");
        }
        last = result;
    }
}

/// The live node that has to make a copy, so that there are two, in two regions if the cluster has them. Each image has its
/// own order of nodes, so that copies spread.
fn copier(
    image: &Image,
    live: &BTreeMap<NodeNumber, RegionCode>,
    can_store: impl Fn(NodeNumber) -> bool,
) -> Option<NodeNumber> {
    let held = Vec::from_iter(image.holders.iter().filter_map(|node| live.get(node)));
    let home = *held.first()?;
    if held.iter().any(|region| *region != home) {
        return None;
    }
    live.iter()
        .filter(|(node, region)| {
            !image.holders.contains(node) && can_store(**node) && (held.len() == 1 || *region != home)
        })
        .min_by_key(|(node, region)| (*region == home, sha256(format!("{} {node}", image.digest).as_bytes())))
        .map(|(node, _)| *node)
}

/// The images that nothing keeps. `needed` are those in the configurations that the node knows.
fn unused<'a>(
    images: &[&'a Image],
    releases: &[&Release],
    needed: &BTreeSet<(AppId, Digest)>,
    now: Duration,
) -> Vec<&'a Image> {
    let parts: BTreeSet<_> =
        images.iter().flat_map(|index| index.parts.iter().map(|part| (index.app, *part))).collect();
    let released: BTreeSet<_> = releases
        .iter()
        .flat_map(|release| release.images.iter().map(|digest| (release.app, *digest)))
        .collect();
    let is_kept = |image: &Image| {
        let key = (image.app, image.digest);
        let is_young = now < Duration::from_millis(image.used_ms) + KEEP_UNUSED;
        is_young
            || !image.tags.is_empty()
            || !image.users.is_empty()
            || needed.contains(&key)
            || released.contains(&key)
            || parts.contains(&key)
    };
    images.iter().copied().filter(|image| !is_kept(image)).collect()
}

impl Images {
    /// The facts, unless they may lack images that exist.
    fn current_facts(&self) -> Option<Arc<Facts>> {
        self.0
            .config
            .cluster_store
            .outdated()
            .is_none()
            .then(|| self.facts())
            .filter(|facts| facts.settings().is_some())
    }

    async fn make_copies(&self) -> Result<(), ImageError> {
        let facts = self.facts();
        if facts.images().next().is_none() {
            return Ok(());
        }

        let own = self.0.config.node;
        let live = facts
            .nodes()
            .filter(|node| self.is_alive(node.number))
            .map(|node| (node.number, node.region))
            .collect();
        let mut result = Ok(());
        for image in
            facts.images().filter(|image| copier(image, &live, |node| self.can_store(node)) == Some(own))
        {
            result = result.and(self.fetch((image.app, image.digest), &image.blobs, None).await);
        }
        result
    }

    async fn report_and_remove(&self, used: &UsedImages) -> Result<(), ImageError> {
        let Some(facts) = self.current_facts().filter(|facts| facts.images().next().is_some()) else {
            return Ok(());
        };
        let node = self.0.config.node;
        let cluster_store = &self.0.config.cluster_store;
        let used = used();
        let this = self.clone();
        let known = Arc::clone(&facts);
        let is_held = move |image: &Arc<Image>| image.blobs.iter().all(|blob| this.0.store.has(blob));
        let held: Vec<bool> = spawn_blocking(move || known.images().map(is_held).collect()).await?;
        for (image, holds) in facts.images().zip(held) {
            let app = image.app;
            let digest = image.digest;
            let uses = used.contains(&(app, digest));
            if (holds, uses) != (image.holders.contains(&node), image.users.contains(&node)) {
                cluster_store.propose(Command::SetImageRoles { app, digest, node, holds, uses }).await?;
            }
        }
        let images: Vec<&Image> = facts.images().map(|image| &**image).collect();
        let releases: Vec<&Release> =
            facts.apps().flat_map(|app| facts.releases_of(app.id)).map(|release| &**release).collect();
        if cluster_store.status().leader != Some(node)
            || unused(&images, &releases, &used, real_time()).is_empty()
        {
            return Ok(());
        }
        let needed = self.needed(&facts);
        for Image { app, digest, used_ms, .. } in unused(&images, &releases, &needed, real_time()) {
            cluster_store
                .propose(Command::RemoveImage { app: *app, digest: *digest, if_used_ms: Some(*used_ms) })
                .await?;
            tracing::info!(%app, %digest, "an unused image is removed");
        }
        Ok(())
    }

    /// The images of the Machines that gossip shows, of updates that wait for a node, and of the releases that are kept.
    pub fn needed(&self, facts: &Facts) -> BTreeSet<(AppId, Digest)> {
        let cluster_view = self.0.config.reader.load();
        let machines = cluster_view.nodes.values().flat_map(|node| node.machines.values());
        let machines = machines.filter(|machine| !machine.record.state.is_final());
        let running = machines
            .filter_map(|machine| Some((machine.record.app, machine.config.as_ref()?.pinned_image()?)));
        let waiting = facts.nodes().flat_map(|node| facts.deferred_for(node.number)).filter_map(|deferred| {
            let Work::Update { config, .. } = &deferred.work else { return None };
            Some((deferred.app, MachineConfig::from_json(config).ok()?.pinned_image()?))
        });
        let releases = facts.apps().flat_map(|app| facts.releases_of(app.id));
        let released =
            releases.flat_map(|release| release.images.iter().map(|digest| (release.app, *digest)));
        running.chain(waiting).map(|(app, image)| (app, image.digest)).chain(released).collect()
    }

    async fn sweep(&self, used: &UsedImages) -> Result<(), ImageError> {
        let this = self.clone();
        let used = Arc::clone(used);
        Ok(spawn_blocking(move || this.sweep_files(&used)).await??)
    }

    fn sweep_files(&self, used: &UsedImages) -> io::Result<()> {
        // First, because the other steps may fail on a full disk.
        self.0.trees.sweep_runs()?;
        let store = &self.0.store;
        let names = |directory| names(&self.0.trees.anchor, directory);
        // In this order: a blob has a grant or an image before it has its file.
        let blobs = names(&store.blobs)?;
        let grants = names(&store.grants)?;
        for name in names(&store.partial)? {
            remove_if(&store.partial.join(name), |age| age > KEEP_UNUSED)?;
        }
        let Some(facts) = self.current_facts() else { return Ok(()) };
        let mut listed: BTreeSet<(Digest, Option<OrgId>)> = BTreeSet::new();
        for image in facts.images() {
            let org = facts.app(image.app).map(|app| app.org);
            listed.extend(image.blobs.iter().flat_map(|blob| [(blob.digest, org), (blob.digest, None)]));
        }
        let mut granted = BTreeSet::new();
        for name in grants {
            let Some((org, Some(digest))) =
                name.split_once('-').map(|(org, hex)| (org, Digest::from_hex(hex)))
            else {
                continue;
            };
            granted.insert(digest);
            remove_if(&store.grants.join(&name), |age| {
                age > KEEP_UNUSED || listed.contains(&(digest, org.parse().ok()))
            })?;
        }
        for digest in blobs.iter().filter_map(|name| Digest::from_hex(name)) {
            if !granted.contains(&digest) && !listed.contains(&(digest, None)) {
                remove_if(&store.path(digest), |age| age > INTERVAL)?;
            }
        }
        let in_use = std::cell::LazyCell::new(|| used());
        let disk = folder_tree::Disk::at(&store.blobs)?;
        let keep_for = if disk.has_room(disk.reserve()) { KEEP_TREE } else { KEEP_TREE_WITHOUT_ROOM };
        self.0.trees.sweep(|digest, age| {
            listed.contains(&(digest, None)) && age < keep_for
                || in_use.iter().any(|(_, other)| *other == digest)
        })
    }
}

fn names(anchor: &folder_tree::Anchor, directory: &Path) -> io::Result<Vec<String>> {
    anchor.read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Removes a file if `is_due` accepts its age. The file may be gone already.
fn remove_if(file: &Path, is_due: impl Fn(Duration) -> bool) -> io::Result<()> {
    match age(file).and_then(|age| if is_due(age) { fs::remove_file(file) } else { Ok(()) }) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(number: u8) -> Image {
        Image {
            app: format!("{:026}", 1).parse().unwrap(),
            digest: Digest([number; 32]),
            blobs: Vec::new(),
            parts: Vec::new(),
            tags: BTreeSet::new(),
            sources: ["docker.io/library/nginx:latest".to_owned()].into(),
            created_ms: 0,
            used_ms: 0,
            holders: [NodeNumber(1), NodeNumber(2)].into(),
            users: BTreeSet::new(),
        }
    }

    /// Node 5 is full. The nodes from 6 on are in another region.
    fn copier_among(live: &[u32]) -> Option<u32> {
        let place = |node: &u32| (NodeNumber(*node), if *node < 6 { "iad" } else { "lhr" }.parse().unwrap());
        copier(&image(1), &live.iter().map(place).collect(), |node| node.0 != 5).map(|node| node.0)
    }

    #[test]
    fn one_live_node_replaces_a_lost_copy() {
        assert_eq!(copier_among(&[1, 5]), None, "the other node is full");
        assert_eq!(copier_among(&[1, 2, 3]), None);
        assert_eq!(copier_among(&[1]), None);
        assert_eq!(copier_among(&[3, 4]), None, "no node can send it");
        assert!(matches!(copier_among(&[1, 3, 4]), Some(3 | 4)));
    }

    #[test]
    fn second_region_gets_a_copy() {
        assert_eq!(copier_among(&[1, 3, 4, 6]), Some(6));
        assert_eq!(copier_among(&[1, 2, 6]), Some(6));
    }

    #[test]
    fn only_old_images_without_a_tag_a_node_a_machine_a_release_or_an_index_are_removed() {
        let images = [
            image(0),
            Image { used_ms: 1, ..image(1) },
            Image { tags: ["v1".to_owned()].into(), parts: vec![Digest([5; 32])], ..image(2) },
            Image { users: [NodeNumber(9)].into(), ..image(3) },
            image(4),
            image(5),
            image(6),
        ];
        let release = Release {
            app: images[6].app,
            number: 1,
            status: skein_model::facts::ReleaseStatus::Complete,
            driver: NodeNumber(1),
            created_ms: 0,
            who: String::new(),
            by_operator: false,
            description: String::new(),
            target: Vec::new(),
            images: vec![images[6].digest],
            machines: Default::default(),
            log: Vec::new(),
            error: None,
        };
        let needed = [(images[4].app, images[4].digest)].into();
        assert_eq!(unused(&images.each_ref(), &[&release], &needed, KEEP_UNUSED), [&images[0]]);
    }
}
