//! Refuses a project before its cluster starts, if it needs the namespaces that this host or the user denies.

use std::path::Path;

use anyhow::bail;
use fly_toml::{Addresses, AppConfig, Runtime};
use skein_machine::OWN_PROGRAM;
use skein_machine::isolation::probe;
use skein_model::isolation::IsolationChoice;

/// Whether an app can't work among plain processes.
pub(super) fn are_needed_by(file: &AppConfig) -> bool {
    file.skein.runtime == Some(Runtime::Image)
        || file.skein.addresses.unwrap_or_default() != Addresses::Public
}

/// `file` is the one that needs namespaces.
pub(crate) async fn require(file: &Path, choice: IsolationChoice) -> anyhow::Result<()> {
    let need = format!("{} needs a private network for each Machine", file.display());
    if choice == IsolationChoice::Portable {
        bail!("{need}, which the isolation `portable` lacks; choose `netns`");
    }
    match probe(OWN_PROGRAM.as_ref()).await {
        Ok(()) => Ok(()),
        Err(error) => bail!("{need}, which this host can't make: {error}; {}", error.remedy()),
    }
}
