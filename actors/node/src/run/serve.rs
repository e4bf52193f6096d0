//! The fourth phase of a start: the node publishes its record and begins to serve.

use std::net::TcpListener;
use std::sync::Arc;

use anyhow::Context as _;
use skein_api_types::RunningNodeJson;
use skein_backups::{Backups, BackupsConfig};
use skein_cluster::configs;
use skein_cluster::descriptors::{DescriptorShortage, DescriptorUse};
use skein_cluster::gossip::Membership as _;
use skein_cluster::publish::PublishStatus;
use skein_cluster::{SnapshotPublisher, SnapshotReader, barrier, publish};
use skein_model::key::{NodeRecord, WireGuardEndpoint};
use skein_storage::config_cache::ConfigCache;
use skein_storage::registry::Registry as _;
use skein_supervise::TaskGroup;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::background_tasks;
use super::cluster::Cluster;
use super::prepare::Prepared;
use super::services::Services;
use crate::activity::ActivityFeed;
use crate::actor_tree::ActorTree;
use crate::catch_up::CatchUp;
use crate::config::NodeConfig;
use crate::handle::NodeHandle;
use crate::inbound::NodeInbound;
use crate::join::Admission;
use crate::mappings::Mappings;
use crate::outside_network::NodeServers;
use crate::socks::Socks;
use crate::{
    activity, api_tls, autostop, bootstrap, certificates, dns, files, health, own_address, propagate, public,
    supervised_task,
};

/// The length of the queue of fetched configurations for the snapshot.
const CONFIG_QUEUE: usize = 256;
/// The length of the queue of fetched configurations for the disk cache.
const CACHE_QUEUE: usize = 1_024;

/// Work of the API that runs under the node's supervisor.
pub type ApiTask =
    Arc<dyn Fn(tokio_util::sync::CancellationToken) -> skein_cluster::BoxFuture<'static, ()> + Send + Sync>;

/// Makes the routes of the API and its named tasks, for a node that has started.
pub type ApiRouter = fn(NodeHandle) -> (axum::Router, Vec<(&'static str, ApiTask)>);

/// The sockets that are served in this phase.
pub(super) struct Listeners {
    pub(super) api: TcpListener,
    pub(super) api_tls: Option<TcpListener>,
    pub(super) dns: dns::BoundSockets,
    pub(super) socks: TcpListener,
}

/// Starts to publish snapshots of the cluster, then serves other nodes, Machines, clients and callers of the API.
pub(super) async fn serve(
    prepared: &Prepared,
    cluster: &Cluster,
    services: Services,
    listeners: Listeners,
    (publisher, reader): (SnapshotPublisher, SnapshotReader),
    tasks: &TaskGroup,
    api: ApiRouter,
) -> anyhow::Result<NodeHandle> {
    let Prepared { config, data_dir, regions, region, .. } = prepared;
    let Cluster { identity, root, links, backhaul, transport, registry, gossip, .. } = cluster;
    let Services {
        dns,
        outside,
        private,
        isolation,
        machines,
        images,
        edge,
        autostop,
        socks_secrets,
        faults,
    } = services;
    let (dns, dns_server) = dns;
    let (number, name) = (identity.number(), identity.name().clone());
    let dns_addr = listeners.dns.local_addr()?;
    let wireguard = WireGuardEndpoint { at: config.advertised(private.endpoint.at), ..private.endpoint };
    let address = config.advertised(backhaul.local_addr());

    let record = NodeRecord {
        number,
        name: name.clone(),
        region: *region,
        backhaul: address,
        api: listeners.api.local_addr()?,
        draining: false,
        build: env!("CARGO_PKG_VERSION").to_owned(),
        wireguard: Some(wireguard),
    };
    // The Machines are published before the node, so that the other nodes see a restarted node with all its Machines at
    // once.
    gossip.set_machines(&machines.records().borrow().clone())?;
    gossip.set_node(&record)?;
    let (record, record_changes) = watch::channel(record);
    let publish_status = Arc::clone(&faults.publish_status);
    let outputs =
        publish_snapshots(prepared, cluster, publisher, &reader, Arc::clone(&publish_status), tasks).await?;

    let mappings = Mappings::restore(edge.clone(), data_dir, config, &name).await?;
    let (autostop_config, autostop, demand_receiver) = autostop;
    let actors = ActorTree::new([
        ("node", root),
        ("edge", edge.supervisor().await?),
        ("wireguard", private.router.supervisor()),
        ("machines", machines.supervisor()),
    ]);
    let backups = Backups::new(BackupsConfig {
        node: number,
        folder: data_dir.join("archives"),
        data_key: identity.data_key().clone(),
        registry: registry.clone(),
        backhaul: backhaul.clone(),
        reader: reader.clone(),
        machines: machines.clone(),
        images: images.clone(),
    });
    let node = NodeHandle {
        config: Arc::new(NodeConfig { data_dir: data_dir.clone(), ..config.clone() }),
        backups,
        name: name.clone(),
        number,
        region: *region,
        identity: Arc::clone(identity),
        reader: reader.clone(),
        registry: registry.clone(),
        machines,
        images,
        backhaul: backhaul.clone(),
        peers: backhaul.proximity(),
        thread_delays: cluster.cores.delays(),
        publish_status,
        edge: edge.clone(),
        edges: crate::EdgeState::default(),
        app_ports: config.public_bind.map(|_| config.app_ports.clone()),
        dns,
        packet_router: private.router.clone(),
        egress: outside.egress.clone(),
        autostop: autostop.clone(),
        resolver: prepared.resolver.clone(),
        mappings: Arc::new(mappings),
        links: Arc::clone(links),
        faults: Arc::new(faults),
        regions: Arc::clone(regions),
        isolation,
        gossip: gossip.clone(),
        record,
        activity: ActivityFeed::default(),
        actors,
    };
    let (router, api_tasks) = api(node.clone());
    // The servers are set only here, so `set` cannot fail.
    let _result = outside.servers.set(NodeServers { edge: edge.clone(), api: router.clone() });
    // The peers are set before the backhaul accepts connections, so that no peer is refused as unknown.
    propagate::apply_nodes(&registry.state(), number, backhaul, links, gossip);
    let admission = Admission {
        registry: registry.clone(),
        catch_up: CatchUp::new(number, registry.clone(), Arc::clone(transport) as Arc<_>),
        data_key: identity.data_key().clone(),
    };
    let inbound = NodeInbound { node: node.clone(), router: router.clone() };
    backhaul.serve(Arc::new(inbound), Arc::new(admission));

    background_tasks::start(root, &node, record_changes, outputs).await?;
    let (this, dir) = (node.clone(), data_dir.clone());
    supervised_task::add(root, "health", move |cancel| {
        Box::pin(health::run(this.clone(), dir.clone(), cancel))
    })
    .await?;
    let peers = Arc::clone(transport) as Arc<_>;
    let shutdown = tasks.shutdown_token().clone();
    tasks.spawn(public::accept_clients_after_startup(number, reader.clone(), peers, edge.clone(), shutdown));
    supervised_task::add(root, "certificates", certificates::restartable_task(prepared.acme.clone(), &node))
        .await?;
    supervised_task::add(
        root,
        "autostop",
        autostop::restartable_task(autostop_config, autostop, reader.clone(), demand_receiver),
    )
    .await?;
    supervised_task::add(root, "activity", activity::task(node.clone())).await?;
    listeners.dns.serve(dns_server, registry.clone(), tasks)?;
    private.serve(root, &reader).await?;
    if let Some(bind) = config.public_bind {
        let (reader, allowed) = (reader.clone(), config.app_ports.clone());
        supervised_task::add(root, "public ports", move |cancel| {
            Box::pin(public::listen(bind, allowed.clone(), edge.clone(), reader.clone(), cancel))
        })
        .await?;
    }
    let socks =
        Socks { secrets: socks_secrets, reader, dns: node.dns.clone(), router: node.packet_router.clone() };
    supervised_task::add(root, "socks", move |cancel| {
        Box::pin(socks.clone().serve(listeners.socks.try_clone(), cancel))
    })
    .await?;
    if cluster.is_founder {
        bootstrap::write_first_entries(registry, identity, config, address).await?;
    }
    bootstrap::remove_marker(data_dir)?;
    crate::operator_token::report_if_lost(data_dir, node.number);
    let (token_registry, dir) = (registry.clone(), data_dir.clone());
    supervised_task::add(root, "operator token", move |cancel| {
        Box::pin(crate::operator_token::run(token_registry.clone(), dir.clone(), cancel))
    })
    .await?;
    for (name, task) in api_tasks {
        supervised_task::add(root, name, move |cancel| task(cancel)).await?;
    }
    let entrance = config.entrance(
        number,
        listeners.api_tls.as_ref().map(TcpListener::local_addr).transpose()?,
        wireguard.at.port(),
    );
    if let Some(listener) = listeners.api_tls {
        api_tls::serve(listener, router.clone(), &node, &entrance, tasks)?;
    }
    let entrance_registry = registry.clone();
    supervised_task::add(root, "addresses for clients", move |cancel| {
        Box::pin(own_address::publish_entrance(entrance_registry.clone(), entrance.clone(), cancel))
    })
    .await?;

    wait_for_own_snapshot(&node).await?;
    let api = format!("http://{}", node.record.borrow().api);
    let bound = RunningNodeJson {
        name: name.clone(),
        region: *region,
        pid: std::process::id(),
        metrics: format!("{api}/metrics"),
        api,
        dns: Some(dns_addr.to_string()),
        wireguard: Some(wireguard.at.to_string()),
        data_dir: data_dir.clone(),
    };
    // `bound.json` is written first, so that it no longer names the node's previous process once the API answers.
    files::write(&data_dir.join("bound.json"), &bound)?;
    serve_api(listeners.api, router, tasks)?;
    tracing::info!(node = %name, api = bound.api, "node serves");
    Ok(node)
}

/// Waits until the node is in its own snapshot. Before that, the API would find no place for a Machine.
async fn wait_for_own_snapshot(node: &NodeHandle) -> anyhow::Result<()> {
    let (own, deadline) = (node.own_versions().await?, Instant::now() + barrier::ANSWER_TIMEOUT);
    if let Err(error) = barrier::wait_until_seen(&node.reader, &[own], deadline).await {
        tracing::warn!(%error, "the API begins with an incomplete snapshot");
    }
    Ok(())
}

/// Starts the thread that merges gossip and the registry into snapshots. Returns the queues for the configurations that
/// the node fetches from other nodes.
async fn publish_snapshots(
    prepared: &Prepared,
    cluster: &Cluster,
    publisher: SnapshotPublisher,
    reader: &SnapshotReader,
    status: Arc<PublishStatus>,
    tasks: &TaskGroup,
) -> anyhow::Result<configs::Outputs> {
    let (to_snapshot, fetched) = mpsc::channel(CONFIG_QUEUE);
    let (to_cache, fetched_json) = mpsc::channel(CACHE_QUEUE);
    let cached = match ConfigCache::open(&prepared.data_dir.join("configs.redb")).await {
        Ok((cache, cached)) => {
            tasks.spawn(cache.run(fetched_json, reader.clone(), tasks.shutdown_token().clone()));
            cached
        }
        Err(error) => {
            tracing::warn!(%error, "the configurations of Machines can't be cached; each start fetches them again");
            Vec::new()
        }
    };
    let inputs = publish::Inputs {
        members: cluster.gossip.members(),
        registry: cluster.registry.watch(),
        cached_configs: cached,
        configs: fetched,
    };
    // Started before any socket is served. The task owns the publisher and recovers from panics by itself, so it does
    // not run as a supervised task. It has a thread of its own, so that a fold that does not end blocks nothing else.
    let publishing = publish::run(inputs, publisher, status, tasks.shutdown_token().clone());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.context("start a runtime")?;
    let thread = std::thread::Builder::new().name("snapshots".into());
    thread.spawn(move || runtime.block_on(publishing)).context("start a thread")?;
    Ok(configs::Outputs { snapshot: to_snapshot, cache: to_cache })
}

/// Serves the API until the node shuts down.
fn serve_api(listener: TcpListener, router: axum::Router, tasks: &TaskGroup) -> anyhow::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let shutdown = tasks.shutdown_token().clone();
    tasks.spawn(async move {
        let on_accept = |stream: &mut tokio::net::TcpStream| {
            if !DescriptorUse::Api.may_keep(&*stream) {
                DescriptorShortage::log("a connection to the API was closed");
                // After the shutdown the server reads the end of the stream and closes the connection. An error means
                // that the client has already disconnected.
                let _gone = socket2::SockRef::from(&*stream).shutdown(std::net::Shutdown::Both);
            }
        };
        if let Err(error) = skein_http::serve(listener, router, on_accept, shutdown).await {
            tracing::error!(%error, "the API ended");
        }
    });
    Ok(())
}
