//! Applies the layers of an image to one directory, by the rules of the
//! [image specification](https://github.com/opencontainers/image-spec/blob/main/layer.md).
//!
//! The node has more rights than the author of a layer. Every directory is therefore resolved inside the root, and every
//! entry is made by its name in an open directory, without following a link.

mod layer;
mod source;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::path::{Path, PathBuf};

use folder_tree::Root;

use self::layer::Layer;
use self::source::Totals;
use crate::error::ImageError;
use crate::progress::Progress;
use crate::trees::Ownership;

/// Unpacks layers, the lowest first, into an empty directory. Blocks.
pub(crate) fn unpack(
    layers: &[PathBuf],
    directory: &Path,
    ownership: Ownership,
    progress: &Progress,
) -> Result<(), ImageError> {
    ownership.on_server(0, 0).apply(&File::open(directory)?, 0o755)?;
    let root = Root::open(directory)?;
    let totals = Totals::default();
    for (number, path) in (1..).zip(layers) {
        let applied =
            Layer::new(&root, ownership).and_then(|layer| layer.apply(File::open(path)?, &totals, progress));
        applied.map_err(|error| match error {
            ImageError::Invalid(reason) => {
                ImageError::Invalid(format!("layer {number} of the image {reason}"))
            }
            ImageError::NotFound(_)
            | ImageError::Mismatch(_)
            | ImageError::Denied(_)
            | ImageError::InUse(_)
            | ImageError::DiskFull
            | ImageError::Unresolved(_)
            | ImageError::Unavailable(_) => error,
        })?;
    }
    Ok(())
}
