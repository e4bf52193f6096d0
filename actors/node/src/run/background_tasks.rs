//! Starts the background tasks that follow the registry, gossip and the Machines. They run under the supervisor until
//! the node ends. `serve.rs` starts the others.

use std::sync::Arc;

use ractor::ActorRef;
use skein_cluster::configs::{self, ConfigCounters};
use skein_model::key::NodeRecord;
use skein_supervise::SupervisorMessage;
use tokio::sync::watch;

use crate::handle::NodeHandle;
use crate::transport::ConfigFetcher;
use crate::{
    authority, deferred, edges, egress, expiry, format_level, keys, orphans, propagate, supervised_task,
    volume_cleanup,
};

/// Starts the tasks that react to changes of the registry, gossip and the Machines.
pub(super) async fn start(
    root: &ActorRef<SupervisorMessage>,
    node: &NodeHandle,
    record: watch::Receiver<NodeRecord>,
    outputs: configs::Outputs,
) -> anyhow::Result<()> {
    let this = node.clone();
    supervised_task::add(root, "nodes", move |cancel| {
        let this = this.clone();
        propagate::nodes(this.registry, this.number, this.backhaul, this.links, this.gossip, cancel)
    })
    .await?;
    let this = node.clone();
    supervised_task::add(root, "app authority", move |cancel| {
        let keys = (this.config.app_authority.clone(), this.identity.data_key().clone());
        authority::run(this.registry.clone(), this.number, keys, cancel)
    })
    .await?;
    let this = node.clone();
    supervised_task::add(root, "format level", move |cancel| {
        format_level::run(this.registry.clone(), this.number, this.backhaul.clone(), cancel)
    })
    .await?;
    let this = node.clone();
    supervised_task::add(root, "certificate expiry", move |cancel| {
        expiry::run(this.registry.clone(), Arc::clone(&this.identity), cancel)
    })
    .await?;
    let this = node.clone();
    supervised_task::add(root, "keys", move |cancel| keys::run(this.clone(), cancel)).await?;
    let this = node.clone();
    supervised_task::add(root, "edges", move |cancel| edges::run(this.clone(), cancel)).await?;
    let backups = node.backups.clone();
    supervised_task::add(root, "backups", move |cancel| backups.clone().run(cancel)).await?;
    let this = node.clone();
    supervised_task::add(root, "records of Machines", move |cancel| {
        propagate::machines(this.machines.clone(), this.gossip.clone(), cancel)
    })
    .await?;
    let this = node.clone();
    supervised_task::add(root, "deferred work", move |cancel| {
        deferred::run(this.machines.clone(), this.registry.clone(), this.number, cancel)
    })
    .await?;
    let this = node.clone();
    supervised_task::add(root, "destroyed volumes", move |cancel| {
        let (machines, registry) = (this.machines.clone(), this.registry.clone());
        volume_cleanup::run(machines, registry, this.number, cancel)
    })
    .await?;
    let this = node.clone();
    supervised_task::add(root, "images", move |cancel| {
        let machines = this.machines.clone();
        skein_images::run_upkeep(this.images.clone(), Arc::new(move || machines.used_images()), cancel)
    })
    .await?;
    let this = node.clone();
    supervised_task::add(root, "orphaned Machines", move |cancel| {
        orphans::destroy(this.machines.clone(), this.registry.clone(), cancel)
    })
    .await?;
    let this = node.clone();
    supervised_task::add(root, "egress addresses", move |cancel| {
        let (egress, machines) = (this.egress.clone(), this.machines.clone());
        egress::assignments::run(egress, machines, this.packet_router.clone(), cancel)
    })
    .await?;
    let this = node.clone();
    supervised_task::add(root, "egress reachability", move |cancel| {
        egress::reachability::run(this.egress.clone(), this.machines.clone(), cancel)
    })
    .await?;
    let gossip = node.gossip.clone();
    supervised_task::add(root, "node record", move |cancel| {
        propagate::record(record.clone(), gossip.clone(), cancel)
    })
    .await?;
    let fetcher =
        ConfigFetcher { own: node.number, machines: node.machines.clone(), backhaul: node.backhaul.clone() };
    let (reader, fetcher, counters) =
        (node.reader.clone(), Arc::new(fetcher), Arc::new(ConfigCounters::default()));
    supervised_task::add(root, "configurations", move |cancel| {
        let source = Arc::clone(&fetcher) as Arc<dyn configs::ConfigSource>;
        configs::run(reader.clone(), source, outputs.clone(), Arc::clone(&counters), cancel)
    })
    .await?;
    Ok(())
}
