//! Reads and writes the small files in a node's data directory, such as its listening ports, its gossip generation and
//! the mappings from public to local addresses.
//!
//! Each file is replaced as a whole (a temporary file, then a rename), so a crash leaves either the old or the new
//! content. A file is overwritten in place only if the disk is full. A damaged file is an error that names its path,
//! unless its content can be recreated: see [`read_or_default`].

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skein_storage::database::is_full;

/// Reads a JSON file; `None` when there is none.
///
/// # Errors
/// When the file exists and can't be read or parsed.
pub fn read<T: DeserializeOwned>(path: &Path) -> anyhow::Result<Option<T>> {
    match std::fs::read(path) {
        Ok(bytes) => {
            let value = serde_json::from_slice(&bytes).with_context(|| format!("read {}", path.display()))?;
            Ok(Some(value))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

/// Reads a JSON file whose content can be recreated. If the file is missing or damaged, returns the default and adds a
/// line for the log to `warnings`. The line ends with `consequence`, which tells the operator what the loss means.
///
/// # Errors
/// When the file exists and can't be read.
pub fn read_or_default<T: DeserializeOwned + Default>(
    path: &Path,
    consequence: &str,
    warnings: &mut Vec<String>,
) -> anyhow::Result<T> {
    let problem = match std::fs::read(path) {
        Ok(bytes) => match serde_json::from_slice(&bytes) {
            Ok(value) => return Ok(value),
            Err(error) => format!("is damaged ({error})"),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => "is missing".to_owned(),
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };
    warnings.push(format!("{} {problem} and is created again: {consequence}", path.display()));
    Ok(T::default())
}

/// Writes a JSON file that only its owner may read.
pub fn write(path: &Path, value: &impl Serialize) -> anyhow::Result<()> {
    write_bytes(path, &serde_json::to_vec_pretty(value)?)
}

/// Writes a file that only its owner may read.
pub fn write_bytes(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let temporary = path.with_extension("tmp");
    let write = || -> std::io::Result<()> {
        let mut file: File =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        std::fs::rename(&temporary, path)?;
        // The rename survives a power loss only after its directory is synced.
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
    };
    let result = skein_cluster::disk::blocking(|| match write() {
        Err(error) if is_full(&error) => {
            // The disk is full. A temporary file that can't be removed does no harm.
            let _ignored = std::fs::remove_file(&temporary);
            overwrite_in_place(path, bytes)
        }
        result => result,
    });
    result.with_context(|| format!("write {}", path.display()))
}

/// The allocation unit of common file systems, in bytes.
const BLOCK: u64 = 4_096;

/// Overwrites a file within the blocks that it already occupies. This is the fallback when the disk has no room for a
/// temporary file. A system crash during the write can damage the file.
fn overwrite_in_place(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path).map_err(|_| ErrorKind::StorageFull)?;
    if bytes.len() as u64 > file.metadata()?.len().next_multiple_of(BLOCK) {
        return Err(ErrorKind::StorageFull.into());
    }
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn written_file_is_readable_only_by_its_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.json");
        assert_eq!(read::<Vec<u32>>(&path).unwrap(), None);
        write(&path, &[1, 2]).unwrap();
        assert_eq!(read::<Vec<u32>>(&path).unwrap(), Some(vec![1, 2]));
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn missing_or_damaged_file_gives_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ports.json");
        let consequence = "the node listens on other ports";
        let read = || {
            let mut warnings = Vec::new();
            let ports: Vec<u32> = read_or_default(&path, consequence, &mut warnings).unwrap();
            (ports, warnings.pop().unwrap_or_default())
        };
        assert!(read().1.contains("is missing") && read().1.ends_with(consequence));
        for damaged in ["", "[1,"] {
            std::fs::write(&path, damaged).unwrap();
            assert!(read().1.contains("ports.json is damaged"), "{damaged:?}");
        }
        write(&path, &[7]).unwrap();
        assert_eq!(read(), (vec![7], String::new()));
    }

    #[test]
    fn file_is_overwritten_only_within_its_allocated_space() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        assert!(is_full(&overwrite_in_place(&path, b"new").unwrap_err()), "a new file needs disk space");
        std::fs::write(&path, b"a longer text").unwrap();
        overwrite_in_place(&path, b"new").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert!(is_full(&overwrite_in_place(&path, &[0; 5_000]).unwrap_err()));
    }

    #[test]
    fn error_for_a_damaged_file_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ports.json");
        std::fs::write(&path, "{").unwrap();
        assert!(format!("{:#}", read::<Vec<u32>>(&path).unwrap_err()).contains("ports.json"));
    }
}
