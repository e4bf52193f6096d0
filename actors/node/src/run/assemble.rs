//! The fourth phase of a start: the node publishes its record and its cluster views, and its parts become a
//! [`NodeHandle`].

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use skein_backups::{Backups, BackupsConfig};
use skein_cluster::gossip::Membership as _;
use skein_cluster::publish::PublishStatus;
use skein_cluster::{ClusterViewPublisher, ClusterViewReader, configs, publish};
use skein_control::{Control, NodeParts};
use skein_dns::DnsServer;
use skein_machine::autostop::{AutostopConfig, DemandReceiver};
use skein_model::build::Build;
use skein_model::key::{NodeRecord, WireGuardEndpoint};
use skein_storage::config_cache::ConfigCache;
use skein_supervise::TaskGroup;
use tokio::sync::{mpsc, watch};

use super::cluster::Cluster;
use super::prepare::Prepared;
use super::services::Services;
use crate::activity::ActivityFeed;
use crate::actor_tree::ActorTree;
use crate::autostop::Autostop;
use crate::config::NodeConfig;
use crate::handle::NodeHandle;
use crate::machine_telemetry::MachineTelemetry;
use crate::mappings::Mappings;
use crate::outside_network::OutsideConnector;
use crate::private::PrivateNetwork;
use crate::socks::SocksSecrets;

/// The length of the queue of fetched configurations for the cluster view.
const CONFIG_QUEUE: usize = 256;
/// The length of the queue of fetched configurations for the disk cache.
const CACHE_QUEUE: usize = 1_024;

/// The handle of a node, and the parts that only its own tasks use.
pub(super) struct Assembled {
    pub(super) node: NodeHandle,
    pub(super) record_changes: watch::Receiver<NodeRecord>,
    pub(super) outputs: configs::Outputs,
    pub(super) dns_server: DnsServer,
    pub(super) outside: OutsideConnector,
    pub(super) private: PrivateNetwork,
    /// With the address at which other hosts reach it.
    pub(super) wireguard: WireGuardEndpoint,
    pub(super) autostop: (AutostopConfig, Autostop, DemandReceiver),
    pub(super) socks_secrets: SocksSecrets,
    pub(super) telemetry: MachineTelemetry,
}

/// `api` is the address at which the node will serve its API.
pub(super) async fn assemble(
    prepared: &Prepared,
    cluster: &Cluster,
    services: Services,
    build: &Build,
    api: SocketAddr,
    (publisher, reader): (ClusterViewPublisher, ClusterViewReader),
    tasks: &TaskGroup,
) -> anyhow::Result<Assembled> {
    let Prepared { config, data_dir, regions, region, .. } = prepared;
    let Cluster { identity, root, links, backhaul, cluster_store, gossip, .. } = cluster;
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
        events,
        collector,
        telemetry,
    } = services;
    let (dns, dns_server) = dns;
    let number = identity.number();
    let name = identity.name().clone();
    let wireguard = WireGuardEndpoint { at: config.advertised(private.endpoint.at), ..private.endpoint };
    let address = config.advertised(backhaul.local_addr());

    let record = NodeRecord {
        number,
        name: name.clone(),
        region: *region,
        backhaul: address,
        api,
        draining: false,
        build: build.to_record(),
        wireguard: Some(wireguard),
    };
    // The Machines are published before the node, so that the other nodes see a restarted node with all its Machines at
    // once.
    gossip.set_machines(&crate::propagate::readable_at(
        cluster_store.state().level(),
        &machines.records().borrow(),
    ))?;
    gossip.set_node(&record)?;
    let (record, record_changes) = watch::channel(record);
    let publish_status = Arc::clone(&faults.publish_status);
    let outputs =
        publish_cluster_views(prepared, cluster, publisher, &reader, Arc::clone(&publish_status), tasks)
            .await?;

    let mappings = Mappings::restore(edge.clone(), data_dir, config, &name).await?;
    let actors = ActorTree::new([
        ("node", root),
        ("edge", edge.supervisor().await?),
        ("wireguard", private.router.supervisor()),
        ("machines", machines.supervisor()),
    ]);
    let backups = Backups::new(BackupsConfig {
        node: number,
        data_dir: Arc::clone(&prepared.anchor),
        directory: data_dir.join("archives"),
        keys_directory: data_dir.join("repositories"),
        data_key: identity.data_key().clone(),
        cluster_store: cluster_store.clone(),
        backhaul: backhaul.clone(),
        reader: reader.clone(),
        machines: machines.clone(),
        images: images.clone(),
    });
    let app_ports = config.public_bind.map(|_| config.app_ports.clone());
    let control = Control::new(NodeParts {
        name: name.clone(),
        number,
        region: *region,
        regions: Arc::clone(regions),
        isolation,
        app_ports: app_ports.clone(),
        identity: Arc::clone(identity),
        reader: reader.clone(),
        cluster_store: cluster_store.clone(),
        backhaul: backhaul.clone(),
        gossip: gossip.clone(),
        record: record.clone(),
        machines: machines.clone(),
        images: images.clone(),
        backups: backups.clone(),
    });
    let node = NodeHandle {
        control,
        config: Arc::new(NodeConfig { data_dir: data_dir.clone(), ..config.clone() }),
        data_dir: Arc::clone(&prepared.anchor),
        backups,
        name: name.clone(),
        number,
        region: *region,
        identity: Arc::clone(identity),
        reader: reader.clone(),
        cluster_store: cluster_store.clone(),
        machines,
        images,
        backhaul: backhaul.clone(),
        peers: backhaul.proximity(),
        thread_delays: cluster.cores.delays(),
        publish_status,
        edge: edge.clone(),
        edges: crate::EdgeState::default(),
        app_ports,
        dns,
        packet_router: private.router.clone(),
        filtering: Arc::clone(&private.filtering),
        egress: outside.egress.clone(),
        autostop: autostop.1.clone(),
        resolver: prepared.resolver.clone(),
        mappings: Arc::new(mappings),
        links: Arc::clone(links),
        faults: Arc::new(faults),
        regions: Arc::clone(regions),
        isolation,
        gossip: gossip.clone(),
        record,
        activity: ActivityFeed::default(),
        events,
        receiver: telemetry.receiver.clone(),
        collector,
        actors,
    };
    Ok(Assembled {
        node,
        record_changes,
        outputs,
        dns_server,
        outside,
        private,
        wireguard,
        autostop,
        socks_secrets,
        telemetry,
    })
}

/// Starts the thread that merges gossip and the cluster store into cluster views. Returns the queues for the
/// configurations that the node fetches from other nodes.
async fn publish_cluster_views(
    prepared: &Prepared,
    cluster: &Cluster,
    publisher: ClusterViewPublisher,
    reader: &ClusterViewReader,
    status: Arc<PublishStatus>,
    tasks: &TaskGroup,
) -> anyhow::Result<configs::Outputs> {
    let (to_cluster_view, fetched) = mpsc::channel(CONFIG_QUEUE);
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
        cluster_store: cluster.cluster_store.watch(),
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
    Ok(configs::Outputs { cluster_view: to_cluster_view, cache: to_cache })
}
