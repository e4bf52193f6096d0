//! The work that nodes ask of each other. Members trust each other, so the asking node has checked the caller.

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skein_model::image::{Blob, Digest};
use skein_model::wire::Query;
use skein_model::{AppId, NodeNumber, OrgId};

use crate::error::ImageError;
use crate::handle::Images;

/// The time for a whole image on a slow link. A query ends much earlier if its connection is lost.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3600);

/// `P` is the request for a pull, whose module uses this one.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ImageQuery<P = ()> {
    /// Fetch the blobs of a new image from the asking node.
    Copy { app: AppId, org: OrgId, image: Digest, blobs: Vec<Blob> },
    /// The answer is the digest, and the index of an entry of the cluster store after which the image is a fact.
    Pull(P),
    /// The answer is an optional `PullProgress`.
    Progress(AppId),
}

impl Images {
    pub(crate) async fn ask<P: Serialize, T: DeserializeOwned>(
        &self,
        node: NodeNumber,
        query: ImageQuery<P>,
        timeout: Duration,
    ) -> Result<Result<T, ImageError>, ImageError> {
        let failed = |error: &dyn std::error::Error| {
            ImageError::Unavailable(format!("{} does not answer: {error}", self.name_of(node)))
        };
        let query = Query::Images(serde_json::to_string(&query).map_err(|error| failed(&error))?);
        let answer =
            self.0.config.backhaul.ask(node, query, timeout).await.map_err(|error| failed(&error))?;
        serde_json::from_slice(&answer).map_err(|error| failed(&error))
    }
}

pub(crate) fn encode<T: Serialize>(answer: &Result<T, ImageError>) -> Result<Bytes, String> {
    serde_json::to_vec(answer).map(Bytes::from).map_err(|error| error.to_string())
}
