//! Starts the background tasks that follow the cluster store, gossip and the Machines. They run under the supervisor
//! until the node ends. `serve.rs` starts the others.

use std::sync::Arc;

use ractor::ActorRef;
use skein_cluster::configs::{self, ConfigCounters};
use skein_control::NodeHost;
use skein_model::key::NodeRecord;
use skein_releases::{controller, driver};
use skein_supervise::SupervisorMessage;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::disk::DiskWatch;
use crate::handle::NodeHandle;
use crate::transport::ConfigFetcher;
use crate::{
    authority, edges, egress, events, expiry, format_level, keys, leftovers, own_certificates, propagate,
    supervised_task,
};

/// Starts the tasks that react to changes of the cluster store, gossip and the Machines.
pub(super) async fn start(
    root: &ActorRef<SupervisorMessage>,
    node: &NodeHandle,
    record: watch::Receiver<NodeRecord>,
    outputs: configs::Outputs,
) -> anyhow::Result<()> {
    let number = node.number;
    let NodeHandle { cluster_store, backhaul, links, gossip, .. } = node.clone();
    supervised_task::add(root, "nodes", move |cancel| {
        propagate::nodes(
            cluster_store.clone(),
            number,
            backhaul.clone(),
            links.clone(),
            gossip.clone(),
            cancel,
        )
    })
    .await?;
    let cluster_store = node.cluster_store.clone();
    let keys = (node.config.app_authority.clone(), node.identity.data_key().clone());
    supervised_task::add(root, "app authority", move |cancel| {
        authority::run(cluster_store.clone(), number, keys.clone(), cancel)
    })
    .await?;
    let NodeHandle { cluster_store, backhaul, .. } = node.clone();
    supervised_task::add(root, "format level", move |cancel| {
        format_level::run(cluster_store.clone(), number, backhaul.clone(), cancel)
    })
    .await?;
    let NodeHandle { cluster_store, reader, identity, .. } = node.clone();
    supervised_task::add(root, "certificate expiry", move |cancel| {
        expiry::run(cluster_store.clone(), reader.clone(), Arc::clone(&identity), cancel)
    })
    .await?;
    if node.config.acme.app_certificates {
        let NodeHandle { cluster_store, reader, .. } = node.clone();
        supervised_task::add(root, "certificates of apps", move |cancel| {
            own_certificates::run(cluster_store.clone(), number, reader.clone(), cancel)
        })
        .await?;
    }

    let finder = node.cause_finder();
    let cluster_store = node.cluster_store.clone();
    supervised_task::add(root, "events", move |cancel| {
        events::task::run(finder.clone(), cluster_store.clone(), cancel)
    })
    .await?;
    let keeper = node.key_keeper();
    supervised_task::add(root, "keys", move |cancel| keys::run(keeper.clone(), cancel)).await?;
    let NodeHandle { config, cluster_store, gossip, edges, dns, thread_delays, .. } = node.clone();
    let parts = edges::EdgeParts {
        name: node.name.clone(),
        number,
        config,
        readiness: node.readiness(),
        cluster_store,
        gossip,
        edges,
        dns,
        thread_delays,
    };
    supervised_task::add(root, "edges", move |cancel| edges::run(parts.clone(), cancel)).await?;
    let NodeHandle { machines, cluster_store, gossip, .. } = node.clone();
    let disk = DiskWatch {
        own: node.number,
        reader: node.reader.clone(),
        data_dir: node.config.data_dir.clone(),
        machines,
        cluster_store,
        gossip,
    };
    supervised_task::add(root, "disk", move |cancel| disk.clone().run(cancel)).await?;
    let handle = node.clone();
    supervised_task::add(root, "leftovers", move |cancel| leftovers::run(handle.clone(), cancel)).await?;
    supervised_task::add(root, "dead connections", sweep_connections).await?;
    let backups = node.backups.clone();
    supervised_task::add(root, "backups", move |cancel| backups.clone().run(cancel)).await?;
    let NodeHandle { machines, gossip, cluster_store, .. } = node.clone();
    supervised_task::add(root, "records of Machines", move |cancel| {
        propagate::machines(machines.clone(), gossip.clone(), cluster_store.clone(), cancel)
    })
    .await?;
    let NodeHandle { machines, images, .. } = node.clone();
    supervised_task::add(root, "images", move |cancel| {
        let machines = machines.clone();
        skein_images::run_upkeep(images.clone(), Arc::new(move || machines.used_images()), cancel)
    })
    .await?;
    let NodeHandle { egress, machines, packet_router, .. } = node.clone();
    supervised_task::add(root, "egress addresses", move |cancel| {
        egress::assignments::run(egress.clone(), machines.clone(), packet_router.clone(), cancel)
    })
    .await?;
    let NodeHandle { egress, machines, .. } = node.clone();
    supervised_task::add(root, "egress reachability", move |cancel| {
        egress::reachability::run(egress.clone(), machines.clone(), cancel)
    })
    .await?;
    let gossip = node.gossip.clone();
    supervised_task::add(root, "node record", move |cancel| {
        propagate::record(record.clone(), gossip.clone(), cancel)
    })
    .await?;
    let fetcher =
        ConfigFetcher { own: node.number, machines: node.machines.clone(), backhaul: node.backhaul.clone() };
    let reader = node.reader.clone();
    let fetcher = Arc::new(fetcher);
    let counters = Arc::new(ConfigCounters::default());
    supervised_task::add(root, "configurations", move |cancel| {
        let source = Arc::clone(&fetcher) as Arc<dyn configs::ConfigSource>;
        configs::run(fetcher.own, reader.clone(), source, outputs.clone(), Arc::clone(&counters), cancel)
    })
    .await?;
    Ok(())
}

/// Starts the driver of releases and the controller of this node's Machines.
pub(super) async fn start_releases(
    root: &ActorRef<SupervisorMessage>,
    node: &NodeHandle,
) -> anyhow::Result<()> {
    let host = NodeHost::new(&node.control);
    let driving = host.clone();
    supervised_task::add(root, "releases", move |cancel| {
        until_cancelled(driver::run(driving.clone()), cancel)
    })
    .await?;
    supervised_task::add(root, "controller", move |cancel| {
        until_cancelled(controller::run(host.clone()), cancel)
    })
    .await?;
    Ok(())
}

async fn until_cancelled(task: impl Future<Output = ()>, cancel: CancellationToken) {
    cancel.run_until_cancelled(Box::pin(task)).await;
}

async fn sweep_connections(cancel: CancellationToken) {
    let sweeping = async {
        loop {
            skein_progress::record(&skein_tcp::abort_dead_connections().await);
            skein_clock::next_tick(skein_tcp::SWEEP_INTERVAL).await;
        }
    };
    cancel.run_until_cancelled(sweeping).await;
}
