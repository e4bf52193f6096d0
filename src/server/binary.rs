//! The binary that is copied to servers.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Args;
use data_encoding::HEXLOWER;
use skein_cluster::identity::sha256;

use crate::{out, version};

#[derive(Debug, Args)]
pub(crate) struct BinaryArg {
    /// The binary for the server, as `just package` makes it [default: this one]
    #[arg(long = "program", value_name = "FILE")]
    binary: Option<PathBuf>,
}

pub(super) struct Binary {
    pub(super) path: PathBuf,
    pub(super) bytes: Vec<u8>,
    /// In hexadecimal.
    pub(super) sha256: String,
    /// As `uname -m` prints it.
    architecture: &'static str,
}

/// The next step for a binary that does not run on a server.
pub(super) const REMEDY: &str =
    "name a static binary for that server with --program FILE; `just package` makes one";

impl BinaryArg {
    pub(super) fn read(&self) -> anyhow::Result<Binary> {
        let path = self.binary.clone().map_or_else(std::env::current_exe, Ok).context("find this binary")?;
        let bytes = std::fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        let architecture = architecture(&bytes, &path)?;
        if version::is_unoptimized(&bytes) {
            out::note(&format!(
                "warning: {} is built without optimization, and would serve many times slower; \
                 build one with `cargo build --release`, and run that or name it with --program FILE",
                path.display()
            ));
        }
        Ok(Binary { sha256: HEXLOWER.encode(&sha256(&bytes)), path, bytes, architecture })
    }
}

/// Reads `e_machine` from the header of an ELF file.
fn architecture(binary: &[u8], path: &Path) -> anyhow::Result<&'static str> {
    let machine = binary.strip_prefix(b"\x7fELF").and_then(|_| binary.get(18..20));
    match machine.with_context(|| {
        format!("{} is no binary for Linux; unpack it if it is an archive", path.display())
    })? {
        [0x3e, 0] => Ok("x86_64"),
        [0xb7, 0] => Ok("aarch64"),
        _ => anyhow::bail!("{} is neither for x86-64 nor for arm64; {REMEDY}", path.display()),
    }
}

impl Binary {
    pub(super) fn check_runs_on(&self, server: &str, architecture: &str) -> anyhow::Result<()> {
        let path = self.path.display();
        let own = self.architecture;
        ensure!(own == architecture, "{path} is for {own}, and {server} is {architecture}; {REMEDY}");
        Ok(())
    }
}
