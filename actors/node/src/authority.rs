//! The cluster's certificate authorities for clients: one for names below the base domain, one for private names. The
//! founding node creates them; in a cluster without them, the cluster store's leader does.

use std::path::{Path, PathBuf};
use std::time::Duration;

use skein_cluster::certificates::{RootCa, RootError};
use skein_cluster::identity::DataKey;
use skein_model::NodeNumber;
use skein_model::facts::{Command, Refusal};
use skein_progress as progress;
use skein_storage::cluster_store::{ClusterStore, ProposeError};
use tokio_util::sync::CancellationToken;

/// The pause before the leader retries, and before a node checks again whether it is the leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The format level from which the cluster store can store the CA for private names.
const PRIVATE_AUTHORITY_LEVEL: u32 = 2;

/// The command that creates the CA: the one that is `saved` in a directory, or one with a new key.
pub(super) fn app_authority_command(
    base_domain: &str,
    saved: Option<&Path>,
    data_key: &DataKey,
) -> Result<Command, RootError> {
    let authority = saved.map_or_else(|| RootCa::generate(base_domain), RootCa::load)?.seal(data_key);
    Ok(Command::CreateAppAuthority { authority })
}

/// The command that creates the CA for `<app>.flycast`. Each call generates a new key.
pub(super) fn create_private_command(data_key: &DataKey) -> Result<Command, RootError> {
    let authority = RootCa::generate("flycast")?.seal(data_key);
    Ok(Command::CreatePrivateAuthority { authority })
}

/// Creates the CAs that the cluster lacks because an older version founded it. Runs until cancelled.
pub(super) async fn run(
    cluster_store: ClusterStore,
    own: NodeNumber,
    (saved, data_key): (Option<PathBuf>, DataKey),
    cancel: CancellationToken,
) {
    let creation = async {
        let mut states = cluster_store.watch();
        loop {
            let (_, state) = states.borrow_and_update().clone();
            let is_missing = state.app_authority().is_none() || state.private_authority().is_none();
            progress::pending(is_missing.then_some("create the CAs, on the cluster store's leader"));
            if !is_missing {
                return progress::succeeded();
            }
            if let Some(settings) = state.settings()
                && cluster_store.status().leader == Some(own)
            {
                if state.app_authority().is_none() {
                    create_authority(
                        &cluster_store,
                        app_authority_command(&settings.base_domain, saved.as_deref(), &data_key),
                    )
                    .await;
                }
                if state.private_authority().is_none() && state.level() >= PRIVATE_AUTHORITY_LEVEL {
                    create_authority(&cluster_store, create_private_command(&data_key)).await;
                }
            }
            // The leader is not part of the cluster store's state, so `changed` does not report a new leader. The timeout
            // repeats the check.
            let changed = tokio::time::timeout(CHECK_INTERVAL, states.changed()).await;
            if matches!(changed, Ok(Err(_))) {
                return;
            }
        }
    };
    tokio::select! {
        () = cancel.cancelled() => return,
        () = creation => {}
    }
    cancel.cancelled().await;
}

async fn create_authority(cluster_store: &ClusterStore, command: Result<Command, RootError>) {
    let command = match command.inspect_err(|error| progress::failed(error)) {
        Ok(command) => command,
        Err(error) => return tracing::error!(%error, "a CA for apps could not be created"),
    };
    match progress::attempt("store a CA", cluster_store.propose(command)).await {
        Ok(_) => tracing::info!("a CA for apps was created"),
        Err(ProposeError::Refused(Refusal::AlreadyInitialized)) => {}
        Err(error) => tracing::warn!(%error, "a CA for apps was not created; trying again"),
    }
}

#[cfg(test)]
mod tests;
