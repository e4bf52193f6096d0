//! Images on the user's host: read from a layout or an archive, or made from a directory. All functions block.

mod ignore;
mod pack;
mod read;

use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use serde_json::json;
use skein_model::image::Blob;
use tempfile::TempDir;

pub use self::ignore::Ignore;
pub use self::pack::write_context;
use crate::blobs::measure;
use crate::manifest::OCI_MANIFEST;

/// The level of zstd. It compresses as well as gzip does, at several times the speed of most links.
const COMPRESSION_LEVEL: i32 = 3;

/// Why an image can't be read or made.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    #[error("{}: {cause}", path.display())]
    File { path: PathBuf, cause: io::Error },
    #[error(transparent)]
    Image(#[from] crate::ImageError),
    #[error("{0}")]
    Invalid(String),
}

fn at(path: &Path) -> impl Fn(io::Error) -> LocalError {
    move |cause| LocalError::File { path: path.to_owned(), cause }
}

/// An image that can be uploaded.
#[derive(Debug)]
pub struct LocalImage {
    pub manifest: Vec<u8>,
    /// The configuration, then the layers.
    pub blobs: Vec<LocalBlob>,
    /// Holds the blobs that were made for the upload.
    _temporary: Temporary,
}

#[derive(Debug, Clone)]
pub struct LocalBlob {
    pub blob: Blob,
    place: Place,
}

impl LocalBlob {
    pub fn open(&self) -> io::Result<io::Take<File>> {
        self.place.open()
    }
}

/// A file, or a part of an archive.
#[derive(Debug, Clone)]
struct Place {
    path: PathBuf,
    offset: u64,
    size: u64,
}

impl Place {
    fn whole(path: PathBuf) -> io::Result<Self> {
        Ok(Self { size: path.metadata()?.len(), path, offset: 0 })
    }

    fn open(&self) -> io::Result<io::Take<File>> {
        let mut file = File::open(&self.path)?;
        file.seek(SeekFrom::Start(self.offset))?;
        Ok(file.take(self.size))
    }

    fn measure(self) -> Result<LocalBlob, LocalError> {
        let blob = self.open().and_then(measure).map_err(at(&self.path))?;
        Ok(LocalBlob { blob, place: self })
    }
}

/// A temporary directory for blobs.
#[derive(Debug)]
struct Temporary(TempDir);

impl Temporary {
    fn new() -> Result<Self, LocalError> {
        tempfile::Builder::new().prefix("skein-image-").tempdir().map(Self).map_err(at(&std::env::temp_dir()))
    }

    fn file(&self, fill: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<Place> {
        let (mut file, path) = tempfile::NamedTempFile::new_in(&self.0)?.keep()?;
        fill(&mut file)?;
        Place::whole(path)
    }

    /// The same bytes always give the same blob, so the cluster recognizes a layer that it has.
    fn compressed(&self, fill: impl FnOnce(&mut dyn io::Write) -> io::Result<()>) -> io::Result<Place> {
        self.file(|file| {
            let mut encoder = zstd::Encoder::new(file, COMPRESSION_LEVEL)?;
            fill(&mut encoder)?;
            encoder.finish().map(drop)
        })
    }

    /// Makes the manifest. Each layer comes with the suffix of its media type.
    fn into_image(self, config: &[u8], layers: Vec<(LocalBlob, &str)>) -> Result<LocalImage, LocalError> {
        let config = self.file(|file| file.write_all(config)).map_err(at(self.0.path()))?.measure()?;
        let descriptor = |LocalBlob { blob, .. }: &LocalBlob, media_type: String| json!({ "mediaType": format!("application/vnd.oci.image.{media_type}"), "digest": blob.digest, "size": blob.size });
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "config": descriptor(&config, "config.v1+json".into()),
            "layers": layers.iter().map(|(layer, suffix)| descriptor(layer, format!("layer.v1.tar+{suffix}"))).collect::<Vec<_>>(),
        });
        let blobs = std::iter::once(config).chain(layers.into_iter().map(|(layer, _)| layer)).collect();
        Ok(LocalImage { manifest: manifest.to_string().into_bytes(), blobs, _temporary: self })
    }
}
