//! Asks nodes how much of their disks the volumes of an app take.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use skein_api_types::volumes::VolumeJson;
use skein_model::disk::VolumeSizes;
use skein_model::facts::DISKS_LEVEL;
use skein_model::suspicion::Proximity as _;
use skein_model::wire::Query;
use skein_model::{AppId, NodeNumber, codec};

use crate::control::Control;
use crate::forward::Location;

/// A list of volumes is of use without their sizes too.
const TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn fill_in(control: &Control, app: AppId, volumes: &mut [VolumeJson]) {
    let facts = control.facts();
    let mut nodes: BTreeSet<_> =
        volumes.iter().filter_map(|volume| Some(facts.volume(&volume.id)?.node)).collect();
    nodes.retain(|node| facts.level() >= DISKS_LEVEL && !control.node().backhaul.proximity().suspect(*node));
    for answer in join_all(nodes.into_iter().map(|node| ask(control, node, app))).await {
        match answer {
            Ok(VolumeSizes(sizes)) => {
                volumes.iter_mut().for_each(|volume| {
                    volume.bytes_used = sizes.get(&volume.id).copied().or(volume.bytes_used)
                });
            }
            Err(error) => tracing::debug!(%error, "the sizes of some volumes are unknown"),
        }
    }
}

async fn ask(control: &Control, node: NodeNumber, app: AppId) -> io::Result<VolumeSizes> {
    match control.locate(node) {
        Location::Here => tokio::time::timeout(TIMEOUT, control.volume_sizes(app)).await?,
        Location::Remote(_) => {
            let answer = control.node().backhaul.ask(node, Query::VolumeSizes(app), TIMEOUT).await;
            codec::decode(&answer.map_err(io::Error::other)?).map_err(io::Error::other)
        }
    }
}

impl Control {
    /// The disk space of an app's volumes on this node.
    pub async fn volume_sizes(&self, app: AppId) -> io::Result<VolumeSizes> {
        let facts = self.facts();
        let volumes: Vec<_> =
            facts.volumes_of(app).filter(|volume| volume.node == self.node().number).collect();
        let mut sizes = VolumeSizes::default();
        for volume in volumes {
            sizes.0.insert(volume.id.clone(), self.node().machines.volume_size(&volume.id).await?);
        }
        Ok(sizes)
    }
}
