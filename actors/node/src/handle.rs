//! The handle through which the API and peers reach the parts of a running node.

use std::sync::Arc;
use std::time::Duration;

use skein_backups::Backups;
use skein_cluster::backhaul::{Backhaul, Peers};
use skein_cluster::gossip::Gossip;
use skein_cluster::identity::Identity;
use skein_cluster::metrics::Durations;
use skein_cluster::publish::PublishStatus;
use skein_cluster::{BoxFuture, ClusterViewReader};
use skein_control::{Control, Convergence};
use skein_dns::Dns;
use skein_edge::Edge;
use skein_events::EventKind;
use skein_images::Images;
use skein_machine::Machines;
use skein_model::edges::Unready;
use skein_model::isolation::Isolation;
use skein_model::key::NodeRecord;
use skein_model::region::Regions;
use skein_model::{NodeName, NodeNumber, RegionCode};
use skein_routing::explain::{RequestRecord, RequestRef};
use skein_storage::cluster_store::ClusterStore;
use skein_wireguard::PacketRouter;
use tokio::sync::watch;

use super::activity::{ActivityFeed, ActivitySources};
use super::actor_tree::ActorTree;
use super::autostop::Autostop;
use super::collector::CollectorWatch;
use super::config::{AppPorts, NodeConfig};
use super::edge_state::EdgeState;
use super::egress::Egress;
use super::events::Events;
use super::events::causes::CauseFinder;
use super::faults::InjectedFaults;
use super::keys::KeyKeeper;
use super::links::LinkRules;
use super::mappings::Mappings;
use super::policies::FilteringRouter;
use super::readiness::Readiness;

/// The parts of a running node.
#[derive(Clone)]
pub struct NodeHandle {
    pub name: NodeName,
    pub number: NodeNumber,
    pub region: RegionCode,
    /// The node's identity. Join tokens contain the hash of its CA.
    pub identity: Arc<Identity>,
    /// Cluster views as this node sees it.
    pub reader: ClusterViewReader,
    /// The replicated cluster store of organizations, apps and nodes.
    pub cluster_store: ClusterStore,
    pub machines: Machines,
    pub images: Images,
    pub backups: Backups,
    pub control: Control,
    /// The settings, with `data_dir` as an absolute path.
    pub config: Arc<NodeConfig>,
    /// The data directory that the node found at its start.
    pub(crate) data_dir: Arc<folder_tree::Anchor>,
    /// Connections to other nodes.
    pub backhaul: Backhaul,
    /// Round-trip times and failure suspicion of the other nodes.
    pub peers: Arc<Peers>,
    /// How long work has waited for the threads that handle requests.
    pub thread_delays: Arc<Durations>,
    /// Whether the cluster views are up to date, and counters of their updates.
    pub publish_status: Arc<PublishStatus>,
    pub edge: Edge,
    /// Which edges get clients.
    pub edges: EdgeState,
    /// The ports that this node opens for apps; `None` without `public_bind`.
    pub app_ports: Option<AppPorts>,
    pub dns: Dns,
    /// The router of the Machines' private network.
    pub packet_router: PacketRouter,
    pub(crate) filtering: Arc<FilteringRouter>,
    /// The static egress addresses of Machines.
    pub egress: Egress,
    pub autostop: Autostop,
    /// The resolver that checks the DNS records of host names.
    pub resolver: skein_certs::Resolver,
    /// The local addresses to which public addresses are mapped in a testbed.
    pub mappings: Arc<Mappings>,
    /// The rules of this node's links: simulated latency and injected faults.
    pub links: Arc<LinkRules>,
    /// The injected faults of the node itself.
    pub faults: Arc<InjectedFaults>,
    pub regions: Arc<Regions>,
    /// How the Machines are isolated.
    pub isolation: Isolation,
    /// Gossip, which publishes this node's record and its Machines.
    pub gossip: Gossip,
    /// The record of this node that gossip publishes.
    pub record: watch::Sender<NodeRecord>,
    /// The activity of the cluster, for live views.
    pub activity: ActivityFeed,
    pub events: Events,
    /// The receiver for the telemetry of Machines.
    pub receiver: skein_telemetry::Receiver,
    pub collector: CollectorWatch,
    pub actors: ActorTree,
}

impl NodeHandle {
    pub fn convergence(&self) -> Convergence {
        self.control.convergence()
    }

    /// Applies the network policies that this node's cluster store has. The task that does this may not have run since the
    /// last change.
    pub fn apply_policies(&self) {
        self.filtering.refresh();
    }

    pub(crate) fn readiness(&self) -> Readiness {
        Readiness {
            number: self.number,
            cluster_store: self.cluster_store.clone(),
            edge: self.edge.clone(),
            packet_router: self.packet_router.clone(),
            edges: self.edges.clone(),
            record: self.record.clone(),
            publish_status: self.publish_status.clone(),
        }
    }

    pub fn key_keeper(&self) -> KeyKeeper {
        KeyKeeper {
            name: self.name.clone(),
            number: self.number,
            identity: self.identity.clone(),
            config: self.config.clone(),
            cluster_store: self.cluster_store.clone(),
            backhaul: self.backhaul.clone(),
        }
    }

    pub(crate) fn cause_finder(&self) -> CauseFinder {
        CauseFinder {
            router: self.packet_router.clone(),
            events: self.events.clone(),
            number: self.number,
            reader: self.reader.clone(),
            backhaul: self.backhaul.clone(),
            machines: self.machines.clone(),
        }
    }

    /// The record of a request that came to this node's edge, with its causes.
    pub fn explain(&self, request: RequestRef) -> BoxFuture<'_, Option<RequestRecord>> {
        Box::pin(async move { Some(self.cause_finder().explain(self.edge.explain(request)?).await) })
    }

    pub(crate) fn activity_sources(&self) -> ActivitySources {
        ActivitySources {
            number: self.number,
            edge: self.edge.clone(),
            edges: self.edges.clone(),
            reader: self.reader.clone(),
            backhaul: self.backhaul.clone(),
            peers: self.peers.clone(),
            cluster_store: self.cluster_store.clone(),
            regions: self.regions.clone(),
            events: self.events.clone(),
        }
    }

    /// Why this node should get no clients.
    pub fn unready(&self) -> Option<Unready> {
        self.readiness().unready()
    }

    /// Sends new clients to other edges, while the Machines still take requests.
    pub(crate) async fn leave(&self) -> anyhow::Result<()> {
        let withdraw_ms = self.config.anycast.as_ref().map_or(0, |anycast| anycast.withdraw_ms);
        let has_left = self.edges.leave(self.number, Duration::from_millis(withdraw_ms.into())).await;
        anyhow::ensure!(has_left, "the drain was ended in the meantime");
        Ok(())
    }

    /// Leaves DNS and anycast, marks this node as draining, and returns once every live node has seen that. Until then the node still accepts
    /// requests that the others send.
    ///
    /// # Errors
    /// When some node has not seen the mark after `timeout`. The node stays marked as draining.
    pub async fn announce_drain(&self, timeout: Duration) -> anyhow::Result<()> {
        self.leave().await?;
        self.set_draining(true);
        Ok(self.convergence().gossip_barrier(timeout).await?)
    }

    pub fn is_draining(&self) -> bool {
        self.record.borrow().draining
    }

    /// Sends the node's Machines no new requests and waits, at most `timeout`, for those in flight; the edge serves
    /// later clients through other nodes. The process keeps running.
    ///
    /// # Errors
    /// When requests were still in flight after `timeout`.
    pub async fn drain(&self, timeout: Duration) -> anyhow::Result<()> {
        self.leave().await?;
        self.set_draining(true);
        let remaining = self.edge.drain(timeout).await;
        anyhow::ensure!(remaining == 0, "{remaining} requests were still in flight after {timeout:?}");
        Ok(())
    }

    /// Returns once this node was removed from the cluster: its own cluster store says so, or another member proves it.
    pub async fn until_removed(&self) {
        let mut states = self.cluster_store.watch();
        let removed_in_cluster_store = async {
            if states.wait_for(|(_, state)| state.was_removed(self.number)).await.is_err() {
                std::future::pending().await
            }
        };
        tokio::select! {
            () = removed_in_cluster_store => {}
            () = self.until_removal_is_proven() => {}
        }
    }

    async fn until_removal_is_proven(&self) {
        let mut evidence = self.backhaul.removal_evidence();
        evidence.mark_changed();
        // The sender lives as long as the backhaul, and a member repeats its proof at each dial.
        while evidence.changed().await.is_ok() {
            match self.cluster_store.certain_state().await {
                Ok(facts) if evidence.borrow().is_conclusive(&facts) => return,
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "this node can't tell whether it was removed"),
            }
        }
        std::future::pending().await
    }

    /// Ends the drain: the node accepts requests again.
    pub fn undrain(&self) {
        self.edge.undrain();
        self.edges.stay();
        self.set_draining(false);
    }

    fn set_draining(&self, draining: bool) {
        if self
            .record
            .send_if_modified(|record| std::mem::replace(&mut record.draining, draining) != draining)
        {
            let news = if draining { "drains" } else { "takes requests again" };
            skein_events::emit(skein_events::event(EventKind::NodeChange, format!("{} {news}", self.name)));
        }
    }
}
