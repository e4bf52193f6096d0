//! Reads the state that a stored release aims at.

use std::sync::Arc;

use skein_api_types::releases::Target;
use skein_model::facts::Release;
use skein_releases::history::Entry;

use crate::error::ApiError;

pub(crate) fn read_target(release: &Arc<Release>) -> Result<Target, ApiError> {
    Ok(Entry::of(release).map_err(|error| ApiError::internal(error.to_string()))?.target)
}
