//! A measured program while it runs, and what is needed to start one.

use std::any::Any;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tokio::time::Instant;

use crate::figure::Figure;
use crate::load::Load;
use crate::process::{ChildGuard, Memory, command_line};
use crate::tls::HOST;
use crate::{Args, process};

/// The timeout until a program answers for the first time.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy)]
pub(crate) struct Program {
    pub(crate) name: &'static str,
    /// Starts the program in front of the app at the given address.
    pub(super) start: fn(&Args, SocketAddr) -> anyhow::Result<StartResult>,
}

pub(crate) enum StartResult {
    Running(Running),
    /// The program is not installed. The text says how to install it.
    Skipped(String),
}

/// A running program. It stops when dropped.
pub(crate) struct Running {
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) command: String,
    pub(crate) address: SocketAddr,
    /// The processes that handle requests.
    pub(crate) pids: Vec<u32>,
    /// Stops the program when dropped.
    pub(super) guard: Box<dyn Any>,
}

impl Running {
    /// Starts a program that is one process.
    pub(super) fn start(
        name: &str,
        version: String,
        address: SocketAddr,
        command: &mut Command,
    ) -> anyhow::Result<Self> {
        let process = ChildGuard::start(command)?;
        let pids = vec![process.pid()];
        Ok(Self {
            name: name.to_owned(),
            version,
            command: command_line(command),
            address,
            pids,
            guard: Box::new(process),
        })
    }

    /// Returns the processor time that the program has used.
    pub(crate) fn cpu_time(&self) -> anyhow::Result<Duration> {
        self.pids.iter().map(|pid| process::cpu_time(*pid)).sum()
    }

    /// The build of Skein that runs, or the peer.
    pub(crate) fn build(&self) -> &str {
        self.name.split(',').next().unwrap_or_default()
    }

    /// Returns the memory that the program uses.
    pub(crate) fn memory(&self) -> anyhow::Result<Memory> {
        let mut each = self.pids.iter().map(|pid| process::memory(*pid));
        each.try_fold(Memory::default(), |sum, memory| Ok(sum + memory?))
    }

    /// Keeps `directory` until the program has stopped, and removes it then.
    pub(super) fn with_directory(self, directory: tempfile::TempDir) -> Self {
        Self { guard: Box::new((self.guard, directory)), ..self }
    }

    pub(crate) fn figure(&self, values: Vec<f64>) -> Figure {
        Figure::new(&self.name, &self.version, &self.command, values)
    }

    /// Waits until the program returns correct answers.
    pub(crate) async fn ready(&self, path: &'static str) -> anyhow::Result<()> {
        let load = Load { address: self.address, path, connections: 1 };
        let end = Instant::now() + START_TIMEOUT;
        loop {
            match load.connect().await {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() > end => {
                    return Err(error.context(format!("{} does not answer as it should", self.name)));
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    }
}

/// Returns the first line that the program prints about its version.
pub(crate) fn version(program: &str, flag: &str) -> Option<String> {
    let output = Command::new(program).arg(flag).output().ok()?;
    let text = if output.stdout.is_empty() { output.stderr } else { output.stdout };
    String::from_utf8_lossy(&text).lines().next().map(|line| line.trim().to_owned())
}

/// Writes a certificate like Skein's (ECDSA P-256, no intermediate ones) and its key into one file of `directory`.
pub(super) fn write_certificate(directory: &Path) -> anyhow::Result<PathBuf> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = rcgen::CertificateParams::new([HOST.to_owned()])?.self_signed(&key)?;
    let file = directory.join("certificate.pem");
    std::fs::write(&file, certificate.pem() + &key.serialize_pem())?;
    Ok(file)
}

pub(super) fn missing(package: &str) -> StartResult {
    StartResult::Skipped(format!("it is not installed (Debian package {package})"))
}

/// Returns a free port for a program that is started next.
pub(crate) fn free_port() -> anyhow::Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}

pub(super) fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}
