//! With `acme.app_certificates`, adds the host names for which the cluster orders certificates by itself: the own name
//! of each app with a public port for TLS, and the wildcard of the base domain if the cluster has a name server.

use std::time::Duration;

use skein_cluster::ClusterViewReader;
use skein_model::NodeNumber;
use skein_model::cluster_view::ClusterView;
use skein_model::facts::{ADDRESSES_LEVEL, Command, Facts};
use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use tokio_util::sync::CancellationToken;

/// The least time between two looks at all apps.
const INTERVAL: Duration = Duration::from_secs(1);

/// The command that adds the wildcard, if the cluster can order one and has not yet. It must come before the name of an
/// app, which would otherwise get a certificate of its own.
pub fn missing_wildcard(facts: &Facts) -> Option<Command> {
    let is_missing = facts.level() >= ADDRESSES_LEVEL
        && facts.is_on_servers()
        && facts.has_name_server()
        && facts.wildcard_name().is_some()
        && !facts.wildcard().is_some_and(|wildcard| wildcard.acme);
    is_missing.then_some(Command::AddWildcard { acme: true })
}

fn missing_names(cluster_view: &ClusterView, facts: &Facts) -> Vec<Command> {
    if facts.level() < ADDRESSES_LEVEL || facts.restoring().is_some() {
        return Vec::new();
    }
    let with_tls = cluster_view.apps.values().filter(|view| view.ports().iter().any(|ports| ports.has_tls()));
    let own_names = with_tls.filter_map(|view| facts.own_name_claim(view.app.id));
    missing_wildcard(facts).into_iter().chain(own_names).collect()
}

/// Adds the names whenever this node is the cluster store's leader, until cancelled.
pub(super) async fn run(
    cluster_store: ClusterStore,
    own: NodeNumber,
    reader: ClusterViewReader,
    cancel: CancellationToken,
) {
    let adding = async {
        let mut versions = reader.watch();
        loop {
            versions.mark_unchanged();
            let commands = missing_names(&reader.load(), &cluster_store.state());
            if commands.is_empty() {
                progress::succeeded();
                if versions.changed().await.is_err() {
                    return;
                }
            } else if cluster_store.status().leader == Some(own) {
                for command in commands {
                    if let Err(error) =
                        progress::attempt("add a host name", cluster_store.propose(command)).await
                    {
                        tracing::warn!(%error, "a certificate can't be ordered yet");
                    }
                }
            }
            tokio::time::sleep(INTERVAL).await;
        }
    };
    cancel.run_until_cancelled(adding).await;
}
