//! Asks nodes how much of their disks the volumes of an app take.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use skein_api_types::volumes::VolumeJson;
use skein_model::disk::VolumeSizes;
use skein_model::facts::DISKS_LEVEL;
use skein_model::suspicion::Proximity as _;
use skein_model::wire::Query;
use skein_model::{AppId, NodeNumber, codec};

use crate::ApiState;
use crate::error::ApiError;

/// A list of volumes is of use without their sizes too.
const TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn fill_in(state: &ApiState, app: AppId, volumes: &mut [VolumeJson]) {
    let facts = state.facts();
    let mut nodes: BTreeSet<_> =
        volumes.iter().filter_map(|volume| Some(facts.volume(&volume.id)?.node)).collect();
    nodes.retain(|node| facts.level() >= DISKS_LEVEL && !state.node().peers.suspect(*node));
    for answer in join_all(nodes.into_iter().map(|node| ask(state, node, app))).await {
        match answer {
            Ok(VolumeSizes(sizes)) => {
                volumes.iter_mut().for_each(|volume| {
                    volume.bytes_used = sizes.get(&volume.id).copied().or(volume.bytes_used)
                });
            }
            Err(error) => tracing::debug!(error = error.message, "the sizes of some volumes are unknown"),
        }
    }
}

async fn ask(state: &ApiState, node: NodeNumber, app: AppId) -> Result<VolumeSizes, ApiError> {
    fn unknown(error: impl ToString) -> ApiError {
        ApiError::unavailable(error.to_string())
    }
    if node == state.node().number {
        let facts = state.facts();
        let measuring = skein_node::volume_sizes(&state.node().machines, &facts, node, app);
        return tokio::time::timeout(TIMEOUT, measuring).await.map_err(unknown)?.map_err(unknown);
    }
    let answer = state.node().backhaul.ask(node, Query::VolumeSizes(app), TIMEOUT).await.map_err(unknown)?;
    codec::decode(&answer).map_err(unknown)
}
