//! Packs a directory as an image. The directories of dependencies are layers of their own, because they seldom change.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde_json::json;
use tar::{EntryType, Header};

use super::{Ignore, LocalError, LocalImage, Temporary, at};
use crate::blobs::measure;
use crate::limits::{MAX_DIRECTORY_BYTES, MAX_ENTRIES, MAX_UNPACKED_BYTES};
use crate::manifest::{DIRECTORY_LABEL, own_architecture};

/// The name of a Dockerfile that is ignored, or is outside of the context.
const ADDED_DOCKERFILE: &str = ".skein.Dockerfile";
const DEPENDENCY_DIRECTORIES: [&str; 6] = [".venv", "_build", "deps", "node_modules", "vendor", "venv"];

impl LocalImage {
    /// `on_file` gets the path of each of the app's own files, without those of its dependencies.
    ///
    /// # Errors
    /// When a file can't be read, or the directory exceeds a limit. That is found before anything is packed.
    pub fn pack(
        directory: &Path,
        ignore: &Ignore,
        mut on_file: impl FnMut(&Path),
    ) -> Result<Self, LocalError> {
        let mut groups: BTreeMap<Option<&str>, Vec<(PathBuf, Metadata)>> = BTreeMap::new();
        for (path, metadata) in list(directory, ignore, MAX_DIRECTORY_BYTES)? {
            let group = DEPENDENCY_DIRECTORIES.into_iter().find(|name| path.starts_with(name));
            if group.is_none() && metadata.is_file() {
                on_file(&path);
            }
            groups.entry(group).or_default().push((path, metadata));
        }
        let temporary = Temporary::new()?;
        let mut layers = Vec::new();
        let mut plain_digests = Vec::new();
        for entries in groups.values() {
            let layer =
                temporary.compressed(|to| write_archive(directory, entries, to)).map_err(at(directory))?;
            let plain =
                layer.open().and_then(zstd::Decoder::new).and_then(measure).map_err(at(&layer.path))?;
            plain_digests.push(plain.digest);
            layers.push((layer.measure()?, "zstd"));
        }
        let config = json!({
            "os": "linux",
            "architecture": own_architecture(),
            "config": { "Labels": { DIRECTORY_LABEL: "1" } },
            "rootfs": { "type": "layers", "diff_ids": plain_digests },
        });
        temporary.into_image(config.to_string().as_bytes(), layers)
    }
}

/// Writes the context of a build as an archive, and returns the path that the Dockerfile has in it.
///
/// # Errors
/// When a file can't be read, or the directory exceeds a limit.
pub fn write_context(
    directory: &Path,
    ignore: &Ignore,
    dockerfile: &Path,
    to: &mut File,
) -> Result<PathBuf, LocalError> {
    let entries = list(directory, ignore, MAX_UNPACKED_BYTES)?;
    let mut archive = tar::Builder::new(to as &mut dyn io::Write);
    append_all(&mut archive, directory, &entries).map_err(at(directory))?;
    let is_dockerfile =
        |(path, metadata): &&(PathBuf, Metadata)| metadata.is_file() && directory.join(path) == dockerfile;
    let name = match entries.iter().find(is_dockerfile) {
        Some((path, _)) => path.clone(),
        None => {
            let added = fs::metadata(dockerfile)
                .and_then(|metadata| append(&mut archive, dockerfile, ADDED_DOCKERFILE.as_ref(), &metadata));
            added.map_err(at(dockerfile))?;
            ADDED_DOCKERFILE.into()
        }
    };
    archive.finish().map_err(at(directory))?;
    Ok(name)
}

/// The files, directories and links, sorted by their relative paths.
fn list(top: &Path, ignore: &Ignore, max_bytes: u64) -> Result<Vec<(PathBuf, Metadata)>, LocalError> {
    let mut entries = Vec::new();
    let mut directories = vec![PathBuf::new()];
    let mut bytes = 0;
    while let Some(directory) = directories.pop() {
        let full = top.join(&directory);
        for entry in fs::read_dir(&full).map_err(at(&full))? {
            let entry = entry.map_err(at(&full))?;
            let path = directory.join(entry.file_name());
            let metadata = entry.metadata().map_err(at(&entry.path()))?;
            let is_excluded = ignore.excludes(&path);
            if metadata.is_dir() && (!is_excluded || ignore.may_include_below(&path)) {
                directories.push(path.clone());
            }
            if is_excluded || !(metadata.is_file() || metadata.is_dir() || metadata.is_symlink()) {
                continue;
            }
            bytes += if metadata.is_file() { metadata.len() } else { 0 };
            if bytes > max_bytes || entries.len() as u64 == MAX_ENTRIES {
                return Err(LocalError::Invalid(format!(
                    "{} has more than {} GiB or {MAX_ENTRIES} files, reached at {}; leave some out in .dockerignore",
                    top.display(),
                    max_bytes >> 30,
                    path.display()
                )));
            }
            entries.push((path, metadata));
        }
    }
    entries.sort_by(|(one, _), (other, _)| one.cmp(other));
    Ok(entries)
}

fn write_archive(top: &Path, entries: &[(PathBuf, Metadata)], to: &mut dyn io::Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(to);
    append_all(&mut archive, top, entries)?;
    archive.finish()
}

fn append_all(
    archive: &mut tar::Builder<&mut dyn io::Write>,
    top: &Path,
    entries: &[(PathBuf, Metadata)],
) -> io::Result<()> {
    entries.iter().try_for_each(|(path, metadata)| {
        append(archive, &top.join(path), path, metadata)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    })
}

fn append(
    archive: &mut tar::Builder<&mut dyn io::Write>,
    from: &Path,
    path: &Path,
    metadata: &Metadata,
) -> io::Result<()> {
    let mut header = Header::new_gnu();
    header.set_mode(metadata.mode() & 0o777);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    // The time of a directory changes with each file that is left out.
    header.set_mtime(if metadata.is_dir() { 0 } else { metadata.mtime().max(0).unsigned_abs() });
    if metadata.is_symlink() {
        header.set_entry_type(EntryType::Symlink);
        return archive.append_link(&mut header, path, fs::read_link(from)?);
    } else if metadata.is_dir() {
        header.set_entry_type(EntryType::Directory);
        return archive.append_data(&mut header, path, io::empty());
    }
    header.set_entry_type(EntryType::Regular);
    header.set_size(metadata.len());
    let mut content = File::open(from)?.take(metadata.len());
    archive.append_data(&mut header, path, &mut content)?;
    if content.limit() > 0 { Err(io::Error::other("it became shorter while it was packed")) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_of_the_app_leaves_the_layer_of_its_dependencies() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("node_modules")).unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        let layers = || {
            let image = LocalImage::pack(dir.path(), &Ignore::parse("*.log"), |_| ()).unwrap();
            image.blobs[1..].iter().map(|layer| layer.blob).collect::<Vec<_>>()
        };
        write("node_modules/a.js", "1");
        write("app.js", "1");
        let before = layers();

        write("debug.log", "1");
        assert_eq!(layers(), before);
        write("app.js", "2");
        let after = layers();
        assert!(after[0] != before[0] && after[1] == before[1]);
    }

    #[test]
    fn directory_of_five_gigabytes_is_refused_before_it_is_read() {
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join("dump.sql")).unwrap().set_len(5_000_000_000).unwrap();
        let error = LocalImage::pack(dir.path(), &Ignore::parse(""), |_| ()).unwrap_err().to_string();
        assert!(error.contains("more than 2 GiB") && error.contains("dump.sql"), "{error}");
        assert!(LocalImage::pack(dir.path(), &Ignore::parse("*.sql"), |_| ()).is_ok());
    }
}
