//! Reads an image from an OCI layout, from an archive of one, or from an archive of `docker save`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Component, Path, PathBuf};

use serde::Deserialize;
use skein_model::image::Digest;

use super::{LocalBlob, LocalError, LocalImage, Place, Temporary, at};
use crate::limits::MAX_DOCUMENT_BYTES;
use crate::manifest::{self, Descriptor, Manifest, ProcessConfig};

const NAME_ANNOTATION: &str = "org.opencontainers.image.ref.name";
const MAX_NESTED_INDEXES: usize = 4;

/// A directory, or the files of an archive by their names.
struct Files {
    path: PathBuf,
    archive: Option<BTreeMap<PathBuf, Place>>,
}

impl Files {
    fn open(path: &Path, temporary: &Temporary) -> io::Result<Self> {
        if path.is_dir() {
            return Ok(Self { path: path.to_owned(), archive: None });
        }
        let mut plain = Place::whole(path.to_owned())?;
        if compression(&plain)? == Some("gzip") {
            let mut decoder = flate2::read::MultiGzDecoder::new(File::open(path)?);
            plain = temporary.file(|file| io::copy(&mut decoder, file).map(drop))?;
        }
        let mut files = BTreeMap::new();
        let mut links = Vec::new();
        for entry in tar::Archive::new(File::open(&plain.path)?).entries_with_seek()? {
            let entry =
                entry.map_err(|error| io::Error::other(format!("it is no archive of an image: {error}")))?;
            let name = normalized(&entry.path()?);
            match entry.link_name()? {
                // Docker writes a layer once, and links to it where it is repeated.
                Some(target) => links.push((normalized(&name.with_file_name(&*target)), name)),
                None => drop(files.insert(
                    name,
                    Place { offset: entry.raw_file_position(), size: entry.size(), ..plain.clone() },
                )),
            }
        }
        for (target, name) in links {
            files.extend(files.get(&target).cloned().map(|place| (name, place)));
        }
        Ok(Self { path: path.to_owned(), archive: Some(files) })
    }

    fn find(&self, name: &str) -> Result<Place, LocalError> {
        let place = match &self.archive {
            Some(files) => files.get(&normalized(Path::new(name))).cloned(),
            None => Place::whole(self.path.join(normalized(Path::new(name)))).ok(),
        };
        place.ok_or_else(|| {
            LocalError::Invalid(format!("{} is no whole image: it lacks {name}", self.path.display()))
        })
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, LocalError> {
        let place = self.find(name)?;
        let mut bytes = Vec::new();
        place
            .open()
            .and_then(|file| file.take(MAX_DOCUMENT_BYTES).read_to_end(&mut bytes))
            .map_err(at(&self.path))?;
        Ok(bytes)
    }
}

fn blob_name(digest: Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

/// Resolves `.` and `..`, which can't lead above the top.
fn normalized(path: &Path) -> PathBuf {
    let mut names = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => names.push(name),
            Component::ParentDir => drop(names.pop()),
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
        }
    }
    names
}

fn compression(place: &Place) -> io::Result<Option<&'static str>> {
    let mut start = Vec::new();
    place.open()?.take(4).read_to_end(&mut start)?;
    Ok(match start[..] {
        [0x1f, 0x8b, ..] => Some("gzip"),
        [0x28, 0xb5, 0x2f, 0xfd] => Some("zstd"),
        _ => None,
    })
}

/// An image in the `manifest.json` of `docker save`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SavedImage {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

impl LocalImage {
    /// Reads the image for an architecture from a directory or an archive. `tag` selects one of several images.
    ///
    /// # Errors
    /// When there is no such image, or it is for another architecture.
    pub fn read(path: &Path, tag: Option<&str>, architecture: &str) -> Result<Self, LocalError> {
        let temporary = Temporary::new()?;
        let files = Files::open(path, &temporary).map_err(at(path))?;
        if files.find("manifest.json").is_ok() {
            return read_saved(&files, tag, architecture, temporary);
        }
        let (Manifest::Index(images), _) = Manifest::parse(&files.read("index.json")?)? else {
            return Err(LocalError::Invalid(format!("index.json of {} is no index", path.display())));
        };
        let names = |image: &Descriptor| {
            image.annotations.iter().filter_map(|all| all.get(NAME_ANNOTATION).cloned()).collect()
        };
        let mut parts = select(path, images, tag, names)?;
        for _ in 0..MAX_NESTED_INDEXES {
            let manifest = files.read(&blob_name(manifest::choose(&parts, architecture)?.digest))?;
            let (parsed, _) = Manifest::parse(&manifest)?;
            match &parsed {
                Manifest::Index(inner) => parts.clone_from(inner),
                Manifest::Image { config, .. } => {
                    ProcessConfig::parse(&files.read(&blob_name(config.digest))?, architecture)?;
                    let find = |blob: skein_model::image::Blob| {
                        Ok(LocalBlob { blob, place: files.find(&blob_name(blob.digest))? })
                    };
                    let blobs = parsed.blobs().into_iter().map(find).collect::<Result<_, LocalError>>()?;
                    return Ok(Self { manifest, blobs, _temporary: temporary });
                }
            }
        }
        Err(LocalError::Invalid(format!("{} has too many indexes within each other", path.display())))
    }
}

fn read_saved(
    files: &Files,
    tag: Option<&str>,
    architecture: &str,
    temporary: Temporary,
) -> Result<LocalImage, LocalError> {
    let invalid =
        |reason: String| LocalError::Invalid(format!("manifest.json of {} {reason}", files.path.display()));
    let images: Vec<SavedImage> = serde_json::from_slice(&files.read("manifest.json")?)
        .map_err(|error| invalid(format!("can't be read: {error}")))?;
    let image = select(&files.path, images, tag, |image| image.repo_tags.clone().unwrap_or_default())?;
    let image = image.first().ok_or_else(|| invalid("lists no image".into()))?;
    let config = files.read(&image.config)?;
    ProcessConfig::parse(&config, architecture)?;
    let mut layers = Vec::new();
    for name in &image.layers {
        let place = files.find(name)?;
        let compressed = compression(&place).and_then(|found| match found {
            Some(suffix) => Ok((place, suffix)),
            None => Ok((temporary.compressed(|to| io::copy(&mut place.open()?, to).map(drop))?, "zstd")),
        });
        let (place, suffix) = compressed.map_err(at(&files.path))?;
        layers.push((place.measure()?, suffix));
    }
    temporary.into_image(&config, layers)
}

/// The entries that belong to the image with this tag, or to the only image.
fn select<T>(
    path: &Path,
    mut images: Vec<T>,
    tag: Option<&str>,
    names: impl Fn(&T) -> Vec<String>,
) -> Result<Vec<T>, LocalError> {
    let mut all = images.iter().map(&names).collect::<Vec<_>>();
    let path = path.display();
    all.dedup();
    let listed = all.concat().join(", ");
    let Some(tag) = tag else {
        let several = || {
            LocalError::Invalid(format!(
                "{path} has several images; add the tag of one after a colon: {listed}"
            ))
        };
        return if all.len() > 1 { Err(several()) } else { Ok(images) };
    };
    let is_it = |name: &String| {
        name.strip_suffix(tag).is_some_and(|rest| rest.is_empty() || rest.ends_with([':', '/']))
    };
    images.retain(|image| names(image).iter().any(is_it));
    if images.is_empty() {
        Err(LocalError::Invalid(format!("{path} has no image {tag}; it has: {listed}")))
    } else {
        Ok(images)
    }
}
