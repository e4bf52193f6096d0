//! The private network of this node's Machines: the packet router, its tunnels, and the tasks that keep the router's
//! peers and packet filters up to date.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use skein_clock as clock;
use skein_cluster::identity::Identity;
use skein_cluster::mesh::MeshSocket;
use skein_cluster::{ClusterViewReader, LinkTable};
use skein_edge::Edge;
use skein_model::NodeNumber;
use skein_model::cluster_view::ClusterView;
use skein_model::key::WireGuardEndpoint;
use skein_model::sixpn::PrivateAddress;
use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use skein_supervise::{SupervisorMessage, TaskGroup};
use skein_wireguard::{KernelPaths, Mesh, MeshSecret, NodePeer, PacketRouter, Peer};
use tokio_util::sync::CancellationToken;

use super::outside_network::OutsideConnector;
use super::policies::FilteringRouter;
use super::supervised_task;

/// How long the packets of Machines wait for the cluster store after a start. Then the policies on this node's disk
/// apply, so that apps do not depend on the other nodes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before the cluster store is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The private network, as the rest of the node uses it.
pub(super) struct PrivateNetwork {
    pub(super) router: PacketRouter,
    /// The same router, for the actors of Machines.
    pub(super) filtering: Arc<FilteringRouter>,
    /// The WireGuard address and key that other nodes connect to.
    pub(super) endpoint: WireGuardEndpoint,
    own: NodeNumber,
    links: LinkTable,
    cluster_store: ClusterStore,
}

impl PrivateNetwork {
    /// Creates the network on `socket`. No packets are carried before [`Self::serve`].
    pub(super) async fn new(
        socket: UdpSocket,
        identity: &Identity,
        links: LinkTable,
        outside: OutsideConnector,
        kernel: KernelPaths,
        tasks: &TaskGroup,
    ) -> anyhow::Result<Self> {
        let at = socket.local_addr()?;
        let (socket, delivery) =
            MeshSocket::new(socket, links.clone()).context("use the socket of the private network")?;
        let socket = socket.with_notices_for(outside.egress.backhaul.clone());
        let shutdown = tasks.shutdown_token().clone();
        tasks.spawn(async move {
            shutdown.run_until_cancelled(delivery).await;
        });
        let secret = MeshSecret::new(identity.wireguard_secret());
        let endpoint = WireGuardEndpoint { at, key: secret.public() };
        let own = identity.number();
        let cluster_store = outside.egress.cluster_store.clone();
        let supervisor = skein_supervise::spawn(clock::now, None).await?;
        let router = PacketRouter::new(own, Mesh::new(secret, socket), supervisor, Arc::new(outside), kernel)
            .context("use the TCP namespace")?;
        let filtering = Arc::new(FilteringRouter::new(router.clone(), cluster_store.clone()));
        Ok(Self { router, filtering, endpoint, own, links, cluster_store })
    }

    /// Carries packets until the node shuts down.
    pub(super) async fn serve(
        self,
        root: &ractor::ActorRef<SupervisorMessage>,
        reader: &ClusterViewReader,
        edge: Edge,
    ) -> anyhow::Result<()> {
        let router = self.router.clone();
        supervised_task::add(root, "private network", move |cancel| {
            let router = router.clone();
            async move {
                if let Err(error) = router.run(cancel).await {
                    tracing::error!(%error, "the socket of the private network failed");
                }
            }
        })
        .await?;
        if self.router.has_tcp_namespace() {
            let router = self.router.clone();
            supervised_task::add(root, "tcp namespace", move |cancel| {
                let router = router.clone();
                async move {
                    if let Some(Err(error)) = cancel.run_until_cancelled(router.run_tcp_namespace()).await {
                        tracing::error!(%error, "the interface of the TCP namespace failed");
                    }
                }
            })
            .await?;
        }
        let router = self.router.clone();
        let filtering = self.filtering;
        let cluster_store = self.cluster_store;
        supervised_task::add(root, "network policies", move |cancel| {
            let opening = open(router.clone(), Arc::clone(&filtering), cluster_store.clone(), edge.clone());
            let filtering = Arc::clone(&filtering);
            async move {
                cancel.run_until_cancelled(progress::step("catch up with the cluster store", opening)).await;
                filtering.follow_cluster_store(cancel).await;
            }
        })
        .await?;
        let Self { router, own, links, .. } = self;
        let reader = reader.clone();
        supervised_task::add(root, "private network peers", move |cancel| {
            update_peers(router.clone(), own, links.clone(), reader.clone(), cancel)
        })
        .await
    }
}

/// Opens the router once it knows what the packets of Machines may reach. After a start, the cluster store can lack
/// policies: those that were made while the node was unreachable, and those that it applied just before a crash.
async fn open(
    router: PacketRouter,
    filtering: Arc<FilteringRouter>,
    cluster_store: ClusterStore,
    edge: Edge,
) {
    let catching_up = async {
        while let Err(error) = cluster_store.catch_up().await {
            tracing::debug!(%error, "the packets of Machines wait for the cluster store");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        // Programs connect again at once, and must find the names and addresses of other apps.
        edge.until_accepting().await;
    };
    if filtering.has_members() && tokio::time::timeout(CATCH_UP_TIMEOUT, catching_up).await.is_err() {
        tracing::warn!(
            "the cluster store has not caught up; Machines have the network policies that this node has stored"
        );
    }
    filtering.refresh();
    router.open();
    // When a large cluster starts, all pairs of nodes would make a handshake.
    if filtering.has_members() && !cluster_store.state().is_large_cluster() {
        router.renew_sessions();
    }
}

/// Keeps the router up to date with the tunnel endpoints of other nodes, which gossip publishes, and with the WireGuard
/// peers in the cluster store, whichever gateway they use.
async fn update_peers(
    router: PacketRouter,
    own: NodeNumber,
    links: LinkTable,
    reader: ClusterViewReader,
    cancel: CancellationToken,
) {
    let mut versions = reader.watch();
    let mut applied = None;
    loop {
        versions.mark_unchanged();
        let current = tunnel_endpoints(&reader.load(), own);
        if applied.as_ref() != Some(&current) {
            let (nodes, peers) = &current;
            links.set_mesh_addresses(nodes.iter().map(|node| (node.number, node.endpoint.at)).collect());
            if let Err(error) =
                progress::attempt("update the peers", router.set_endpoints(nodes, peers)).await
            {
                return tracing::error!(%error, "the actor of a WireGuard peer did not start");
            }
            applied = Some(current);
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            changed = versions.changed() => if changed.is_err() { return },
        }
    }
}

/// The tunnel endpoints of the other nodes, and all WireGuard peers.
fn tunnel_endpoints(cluster_view: &ClusterView, own: NodeNumber) -> (Vec<NodePeer>, Vec<Peer>) {
    let others = cluster_view.nodes.iter().filter(|(number, _)| **number != own);
    let nodes = others.filter_map(|(number, node)| {
        Some(NodePeer { number: *number, name: node.record.name.clone(), endpoint: node.record.wireguard? })
    });
    let peers = cluster_view.cluster_store.peers().map(|peer| {
        let address = PrivateAddress { network: peer.network, node: peer.node, number: peer.number };
        Peer { address, key: peer.key }
    });
    (nodes.collect(), peers.collect())
}

/// Binds the socket. If the configuration leaves the port open, the port of the last run is reused if it is free.
pub(super) fn bind(address: SocketAddr, last_port: u16) -> anyhow::Result<UdpSocket> {
    let last_address = SocketAddr::new(address.ip(), last_port);
    let reused =
        (address.port() == 0 && last_port != 0).then(|| UdpSocket::bind(last_address).ok()).flatten();
    reused.map_or_else(|| UdpSocket::bind(address), Ok).with_context(|| {
        format!(
            "the private network can't listen on {address}; is the port in use? Set `wireguard_bind` to another address, or to port 0"
        )
    })
}
