//! Waits for the configuration of a Machine that gossip has just announced. The configuration defines the
//! app's ports and arrives a round trip after the Machine. A client that connects in between waits for up to
//! [`TIMEOUT`] instead of being refused.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use skein_model::cluster_view::{AppView, ClusterView};
use skein_model::suspicion::Proximity as _;

use crate::proxy::hosts;
use crate::proxy::state::ProxyState;

/// The longest time that a client waits, beside the round trips of two attempts over the slowest link.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the app has a Machine on a live node whose ports are not known yet.
fn lacks_config(cluster_view: &ClusterView, app: &AppView) -> bool {
    let alive = |node| cluster_view.nodes.get(node).is_some_and(|node| node.alive);
    app.machines.values().any(|machine| machine.last_config().is_none() && alive(&machine.node))
}

/// Whether a missing configuration may define this port of the app.
pub(crate) fn is_port_pending(cluster_view: &ClusterView, app: &AppView, port: u16) -> bool {
    hosts::service(app, port).is_none() && lacks_config(cluster_view, app)
}

/// Whether a missing configuration may define a service at this public address and port.
pub(crate) fn is_service_pending(cluster_view: &ClusterView, public: SocketAddr) -> bool {
    hosts::port_handlers(cluster_view, public).is_none()
        && apps(cluster_view, public.ip()).any(|app| lacks_config(cluster_view, app))
}

/// The apps that have this public address.
fn apps(cluster_view: &ClusterView, public: IpAddr) -> impl Iterator<Item = &Arc<AppView>> {
    let facts = &cluster_view.cluster_store;
    let dedicated = facts.app_of_address(public);
    let is_shared = facts.is_shared(public);
    cluster_view
        .apps
        .values()
        .filter(move |view| dedicated == Some(view.app.id) || (is_shared && facts.uses_shared(view.app.id)))
}

/// The first cluster view for which `is_pending` is false, or the current one after [`TIMEOUT`].
pub(crate) async fn wait_while(
    state: &ProxyState,
    is_pending: impl Fn(&ClusterView) -> bool,
) -> Arc<ClusterView> {
    let mut versions = state.reader.watch();
    let current = state.reader.load();
    if !is_pending(&current) {
        return current;
    }
    let settled = async { while is_pending(&state.reader.load()) && versions.changed().await.is_ok() {} };
    let slowest =
        current.nodes.iter().filter(|(_, node)| node.alive).map(|(number, _)| state.peers.rtt(*number)).max();
    // After the timeout, the current cluster view decides.
    let _out_of_time = tokio::time::timeout(TIMEOUT + 2 * slowest.unwrap_or_default(), settled).await;
    state.reader.load()
}
