//! The task that watches the peers and the cluster store's leader, follows requests up, and saves the journal.

use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use tokio_util::sync::CancellationToken;

use super::causes::CauseFinder;
use super::{elections, follow_up, peers};

pub(crate) async fn run(finder: CauseFinder, cluster_store: ClusterStore, cancel: CancellationToken) {
    progress::succeeded();
    let events = &finder.events;
    let mut requests = events.0.ended_requests.lock().await;
    tokio::select! {
        () = cancel.cancelled() => {}
        () = peers::watch(&events.0.node, finder.number, &finder.reader, &finder.backhaul) => {}
        () = follow_up::run(&finder, &mut requests) => {}
        () = elections::watch(&cluster_store, finder.number, &events.0.node) => {}
        () = events.keep_saving() => {}
    }
}
