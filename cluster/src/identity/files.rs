//! Small secret files, written atomically and readable only by their owner.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use data_encoding::BASE64;

/// A file that could not be read or written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{action} {path}: {reason}")]
pub struct IdentityFileError {
    pub action: &'static str,
    pub path: String,
    /// The error from the operating system.
    pub reason: String,
}

/// Returns a function that converts an error of this action on this file.
fn io_error(action: &'static str, path: &Path) -> impl Fn(std::io::Error) -> IdentityFileError {
    move |error| IdentityFileError { action, path: path.display().to_string(), reason: error.to_string() }
}

/// Returns the content of the file; `None` if the file does not exist.
pub(super) fn read(dir: &Path, name: &str) -> Result<Option<Vec<u8>>, IdentityFileError> {
    let path = dir.join(name);
    match fs::read(&path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error("read", &path)(error)),
    }
}

/// Replaces the file atomically and durably, with mode 0600.
pub(super) fn write(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), IdentityFileError> {
    crate::disk::blocking(|| replace(dir, name, bytes))
}

fn replace(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), IdentityFileError> {
    fs::create_dir_all(dir).map_err(io_error("create", dir))?;
    let path = dir.join(name);
    let temporary = dir.join(format!(".{name}.tmp"));
    // A temporary file left by a crash may have another mode.
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(io_error("replace", &temporary)(error));
        }
        _ => {}
    }
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary)
        .map_err(io_error("create", &temporary))?;
    file.write_all(bytes).and_then(|()| file.sync_all()).map_err(io_error("write", &temporary))?;
    fs::rename(&temporary, &path).map_err(io_error("rename to", &path))?;
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(io_error("sync", dir))
}

/// Encodes `bytes` as PEM (RFC 7468).
pub(super) fn pem(label: &str, bytes: &[u8]) -> String {
    let base64 = BASE64.encode(bytes);
    let mut text = format!("-----BEGIN {label}-----\n");
    for line in base64.as_bytes().chunks(64) {
        text.extend(line.iter().map(|byte| char::from(*byte)));
        text.push('\n');
    }
    text.push_str(&format!("-----END {label}-----\n"));
    text
}
