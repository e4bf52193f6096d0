//! Writes and removes the files of a server.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use super::protocol::BINARY;

/// The binary from before a change, until the node is ready with the new one.
pub(super) const PREVIOUS: &str = "/usr/local/bin/.skein.previous";

pub(super) fn read(path: &str) -> anyhow::Result<Option<String>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => {
            Ok(Some(String::from_utf8_lossy(&bytes.with_context(|| format!("read {path}"))?).into_owned()))
        }
    }
}

pub(super) fn write(path: &str, text: &str, mode: u32) -> anyhow::Result<()> {
    let directory = Path::new(path).parent().unwrap_or(Path::new("/"));
    let temporary = format!("{path}.new");
    let write = || {
        fs::create_dir_all(directory)?;
        let mut file = File::options().write(true).create(true).truncate(true).mode(mode).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        File::open(directory)?.sync_all()
    };
    write().with_context(|| format!("write {path}"))
}

pub(super) fn remove(path: impl AsRef<Path>) -> anyhow::Result<()> {
    folder_tree::remove(path.as_ref()).with_context(|| format!("remove {}", path.as_ref().display()))
}

/// Makes the helper's binary the installed one.
pub(super) fn install_binary() -> anyhow::Result<()> {
    let install = || {
        let own = std::env::current_exe()?;
        File::open(&own)?.sync_all()?;
        folder_tree::remove(Path::new(PREVIOUS))?;
        if Path::new(BINARY).exists() {
            fs::hard_link(BINARY, PREVIOUS)?;
        }
        fs::rename(own, BINARY)?;
        File::open("/usr/local/bin")?.sync_all()
    };
    install().with_context(|| format!("install {BINARY}"))
}

pub(super) fn restore_binary() -> anyhow::Result<()> {
    match fs::rename(PREVIOUS, BINARY) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => remove(BINARY),
        // A rename between two names of one file leaves both.
        result => result.with_context(|| format!("put {BINARY} back")).and_then(|()| remove(PREVIOUS)),
    }
}

/// Exchanges the installed binary and the previous one. The server has one of them at all times.
pub(super) fn exchange_binaries() -> anyhow::Result<()> {
    let aside = format!("{PREVIOUS}.new");
    let exchange = || {
        folder_tree::remove(aside.as_ref())?;
        fs::hard_link(BINARY, &aside)?;
        fs::rename(PREVIOUS, BINARY)?;
        fs::rename(&aside, PREVIOUS)?;
        folder_tree::remove(aside.as_ref())?;
        File::open("/usr/local/bin")?.sync_all()
    };
    exchange().with_context(|| format!("put {BINARY} back"))
}

pub(super) fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}
