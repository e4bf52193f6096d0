//! Emits an event for each election that this node wins.

use skein_events::EventKind;
use skein_model::{NodeName, NodeNumber};
use skein_storage::cluster_store::ClusterStore;

pub(super) async fn watch(cluster_store: &ClusterStore, own: NodeNumber, name: &NodeName) {
    let mut leader = cluster_store.status().leader;
    let mut last_leader = leader;
    let mut vacant_since_us = None;
    loop {
        leader = cluster_store.next_leader(leader).await;
        let Some(elected) = leader else {
            vacant_since_us = Some(skein_events::now_us());
            continue;
        };
        let since_us = vacant_since_us.take();
        let previous = last_leader.replace(elected).filter(|previous| *previous != own);
        if elected == own {
            let facts = cluster_store.state();
            let mut event =
                skein_events::event(EventKind::Election, format!("{name} leads the cluster store"));
            event.nodes.extend(previous.and_then(|previous| Some(facts.node(previous)?.name.clone())));
            skein_events::emit(event.since(since_us.unwrap_or(u64::MAX)));
        }
    }
}
