//! Finds out whether Machines can have namespaces of their own on this host.
//!
//! Reading the kernel's settings is not enough, because device permissions, security modules and container runtimes can
//! also forbid namespaces. The probe therefore starts a `skein machine-init` process, which creates the namespaces that
//! a Machine would get, reports the result and exits.

use std::io;
use std::path::Path;
use std::time::Duration;

use skein_model::isolation::{Isolation, IsolationChoice};
use skein_model::{NetworkId, NodeNumber, sixpn};
use tokio::io::AsyncWriteExt;

use super::connection::InitConnection;
use super::namespace_error;
use super::spawner::Spawner;
use crate::config::InitProgram;
use crate::protocol::{self, FromInit, NamespaceError, NamespaceSettings, ToInit};

/// The timeout of the probe, long enough for a busy host. A probe usually takes milliseconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The isolation of Machines on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChosenIsolation {
    pub isolation: Isolation,
    /// A human-readable explanation of why this isolation was chosen.
    pub reason: String,
}

/// Why Machines can't have namespaces here.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    /// A step of the namespace setup failed.
    #[error("{}", namespace_error::describe(*.0))]
    Step(NamespaceError),
    /// machine-init could not be started, or did not answer.
    #[error("namespaces could not be tested with machine-init: {0}")]
    Init(io::Error),
}

impl From<io::Error> for Unavailable {
    fn from(error: io::Error) -> Self {
        Self::Init(error)
    }
}

impl Unavailable {
    /// Returns advice for the operator on how to make namespaces available.
    pub fn remedy(&self) -> String {
        match self {
            Self::Step(error) => namespace_error::remedy(*error).to_owned(),
            Self::Init(_) => "free some memory or processes, and try again".to_owned(),
        }
    }
}

/// Runs the binary at `exe` as machine-init to test whether it can create the namespaces of a Machine.
pub async fn probe(exe: &Path) -> Result<(), Unavailable> {
    let spawner = Spawner::new(&InitProgram { path: exe.to_owned(), hidden: Vec::new() }, None)?;
    let settings = NamespaceSettings {
        hostname: "probe".to_owned(),
        address: sixpn::machine(NetworkId(0), NodeNumber(0), 0),
        api: None,
        hidden: Vec::new(),
        mounts: Vec::new(),
        image: None,
    };
    let answer = tokio::time::timeout(PROBE_TIMEOUT, make_namespaces(&spawner, settings)).await;
    answer.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

async fn make_namespaces(spawner: &Spawner, settings: NamespaceSettings) -> Result<(), Unavailable> {
    let (stream, mut child) = spawner.spawn("probe".to_owned()).await?;
    let InitConnection { mut stream, mut received, .. } = InitConnection::new(stream);
    stream.write_all(&protocol::frame(&ToInit::Probe(settings))).await?;
    let outcome = loop {
        match received.next().map_err(io::Error::other)? {
            Some(FromInit::NamespacesReady) => break Ok(()),
            Some(FromInit::NamespacesFailed(error)) => break Err(Unavailable::Step(error)),
            Some(other) => return Err(io::Error::other(format!("machine-init answered {other:?}")).into()),
            None => {}
        }
        if received.read_from(&stream).await? == 0 {
            return Err(io::Error::other("machine-init ended without an answer").into());
        }
    };
    child.wait().await?;
    outcome
}

/// Resolves the operator's `choice` to an isolation. `auto` selects namespaces if the probe succeeds, and otherwise
/// [`Isolation::Portable`], which runs Machines as ordinary processes.
///
/// # Errors
/// [`Unavailable`] if the operator chose namespaces and they can't be made.
pub async fn choose(choice: IsolationChoice, exe: &Path) -> Result<ChosenIsolation, Unavailable> {
    let portable = |reason| Ok(ChosenIsolation { isolation: Isolation::Portable, reason });
    if choice == IsolationChoice::Portable {
        return portable("chosen by the operator".to_owned());
    }
    match probe(exe).await {
        Ok(()) => {
            let how = if nix::unistd::geteuid().is_root() { "as root" } else { "in user namespaces" };
            Ok(ChosenIsolation {
                isolation: Isolation::Netns,
                reason: format!("a network for each Machine, {how}"),
            })
        }
        Err(error) if choice == IsolationChoice::Auto => {
            portable(format!("no namespaces: {error}; {}", error.remedy()))
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn auto_falls_back_to_portable_and_says_why() {
        let chosen = choose(IsolationChoice::Auto, Path::new("/nonexistent")).await.unwrap();
        assert_eq!(chosen.isolation, Isolation::Portable);
        assert!(chosen.reason.contains("machine-init"), "{}", chosen.reason);
        assert!(choose(IsolationChoice::Netns, Path::new("/nonexistent")).await.is_err());
    }
}
