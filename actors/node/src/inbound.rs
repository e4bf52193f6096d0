//! Handles the requests that other nodes send over the backhaul.

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use http::{HeaderName, HeaderValue, Request};
use skein_clock as clock;
use skein_cluster::backhaul::{FrameStream, Inbound};
use skein_cluster::barrier::{self, Fetcher};
use skein_cluster::{BoxFuture, configs};
use skein_model::facts::NEWEST_LEVEL;
use skein_model::id::InvalidId;
use skein_model::wire::{ApiAnswer, ApiCall, OpenTerminal, Outbound, OutboundDatagrams, Preamble, Query};
use skein_model::{NodeNumber, codec};
use skein_routing::autostop::start::Demand;
use skein_routing::explain::RequestRef;
use skein_storage::cluster_store::ReplicationProblem;
use tokio::time::Instant;
use tower::ServiceExt as _;

use super::egress::Egress;
use super::handle::NodeHandle;
use super::udp_flows::service;
use super::{keys, terminals};

/// Marks a call that another node has sent over the backhaul. A client can't set this.
#[derive(Debug, Clone, Copy)]
pub struct FromPeer;

/// The longest response of an API call that was forwarded from another node, in bytes.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// Serves the requests of peers with the node's parts.
#[derive(Clone)]
pub struct NodeInbound {
    pub node: NodeHandle,
    /// The API router. It also serves calls that another node forwards.
    pub router: Router,
}

impl Inbound for NodeInbound {
    fn request(&self, peer: NodeNumber, preamble: Preamble, stream: FrameStream) -> BoxFuture<'static, ()> {
        self.node.edge.serve_request(peer, preamble, stream)
    }

    fn answer(&self, peer: NodeNumber, query: Query) -> BoxFuture<'static, Result<Bytes, String>> {
        let this = self.clone();
        Box::pin(async move {
            match query {
                Query::Api(call) => this.api(call).await,
                Query::Config(hash) => match this.node.machines.config_json(hash) {
                    Some(json) => Ok(json),
                    None => Ok(configs::pass_on(&this.node.reader, hash).await.unwrap_or_default()),
                },
                Query::ClusterStore(message) => this.node.cluster_store.handle(peer, message.into()).await,
                Query::Version => {
                    let versions =
                        this.node.convergence().own_versions().await.map_err(|error| error.to_string())?;
                    Ok(codec::encode(&versions).into())
                }
                Query::Barrier(mut versions) => {
                    // A node with a full disk can't follow the cluster store, and must not hold up the commands for
                    // others.
                    if this.node.cluster_store.trouble() == Some(ReplicationProblem::DiskFull) {
                        versions.iter_mut().for_each(|versions| versions.applied = 0);
                    }
                    let deadline = Instant::now() + barrier::ANSWER_TIMEOUT;
                    let fetcher = Fetcher { gossip: &this.node.gossip, reader: &this.node.reader };
                    fetcher.answer(peer, &versions, deadline).await.map_err(|error| error.to_string())?;
                    this.node.apply_policies();
                    Ok(Bytes::new())
                }
                Query::Ping => Ok(Bytes::new()),
                Query::Leaving(time_ms) => {
                    this.node.peers.expect_leaving(peer, time_ms);
                    Ok(Bytes::new())
                }
                Query::Restarting => {
                    this.node.peers.expect_restart(peer);
                    Ok(Bytes::new())
                }
                Query::SlotFree(slot) => Ok(codec::encode(&this.node.edge.on_free_slot(&slot)).into()),
                Query::Explain(id) => {
                    let request: RequestRef = id.parse().map_err(|error: InvalidId| error.to_string())?;
                    let Some(record) = this.node.explain(request).await else { return Ok(Bytes::new()) };
                    serde_json::to_vec(&record).map(Bytes::from).map_err(|error| error.to_string())
                }
                Query::MachineEvents(machines) => {
                    let events = this.node.cause_finder().own_events(&machines);
                    serde_json::to_vec(&events).map(Bytes::from).map_err(|error| error.to_string())
                }
                Query::DependencyFaults(machines, time) => {
                    let faults = this.node.cause_finder().own_dependency_faults(&machines, time);
                    serde_json::to_vec(&faults).map(Bytes::from).map_err(|error| error.to_string())
                }
                Query::Demand { app, port, region, waiting, in_flight } => {
                    let demand = Demand { waiting, in_flight };
                    this.node.autostop.record_demand(peer, (app, port, region), demand);
                    Ok(Bytes::new())
                }
                Query::Start(machine) => this.node.autostop.start(machine).await,
                Query::InvalidateReplays(message) => {
                    this.node.edge.invalidate_cached_replays(message).map(|()| Bytes::new())
                }
                Query::Challenge(host) => {
                    let facts = this.node.cluster_store.state();
                    let challenge = facts.challenge(host.as_str());
                    Ok(challenge.map(|challenge| codec::encode(&**challenge).into()).unwrap_or_default())
                }
                Query::ListenAddress => {
                    let address = this.node.cluster_store.state().node(peer).map(|node| node.backhaul);
                    Ok(address.map(|address| codec::encode(&address).into()).unwrap_or_default())
                }
                Query::Activity => {
                    let report = this.node.activity.report(&this.node.activity_sources(), peer);
                    serde_json::to_vec(&report).map(Bytes::from).map_err(|error| error.to_string())
                }
                Query::Blob { digest, offset, length } => {
                    this.node.images.answer_blob(digest, offset, length).await
                }
                Query::Images(query) => this.node.images.answer(peer, &query).await,
                Query::Backups(request) => Ok(this.node.backups.answer(&request).await),
                Query::BackupDirectory(call) => Ok(skein_backups::answer_directory_call(call).await),
                Query::VolumeSizes(app) => {
                    let sizes = this.node.control.volume_sizes(app).await;
                    sizes.map(|sizes| codec::encode(&sizes).into()).map_err(|error| error.to_string())
                }
                Query::Archive { name, offset, length } => {
                    this.node.backups.answer_part(name, offset, length).await
                }
                Query::OfferKeys(offered) => keys::answer(&this.node.key_keeper(), peer, Some(offered)).await,
                Query::Keys => keys::answer(&this.node.key_keeper(), peer, None).await,
                Query::Clock => Ok(Bytes::copy_from_slice(&clock::unix_us().to_be_bytes())),
                Query::EgressOffer => Ok(codec::encode(&this.node.egress.offer()).into()),
                Query::Level => Ok(codec::encode(&NEWEST_LEVEL).into()),
                Query::StopIdle { machine, suspend } => this.node.autostop.stop_idle(machine, suspend).await,
            }
        })
    }

    fn outbound(
        &self,
        peer: NodeNumber,
        connection: Outbound,
        stream: FrameStream,
    ) -> BoxFuture<'static, ()> {
        let egress = self.node.egress.clone();
        Box::pin(async move { egress.serve(peer, connection, stream).await })
    }

    fn datagrams(
        &self,
        peer: NodeNumber,
        flow: OutboundDatagrams,
        stream: FrameStream,
    ) -> BoxFuture<'static, ()> {
        let node = self.node.clone();
        Box::pin(async move {
            let outer = match flow.is_service {
                true => service::open_for_peer(&node.edge, &node.reader.load(), peer, flow),
                false => node.egress.open_udp_for(peer, flow).await,
            };
            if let Err(error) = Egress::serve_udp(stream, outer).await {
                tracing::debug!(machine = %flow.machine, to = %flow.to, %error, "a UDP flow for another node ended");
            }
        })
    }

    fn terminal(&self, terminal: OpenTerminal, stream: FrameStream) -> BoxFuture<'static, ()> {
        let machines = self.node.machines.clone();
        Box::pin(async move { terminals::serve(&machines, terminal, stream).await })
    }

    fn gossip(&self, peer: NodeNumber, message: Bytes) {
        self.node.gossip.queue_message(peer, message);
    }

    fn udp(&self, peer: NodeNumber, message: Bytes) {
        self.node.edge.on_datagram(peer, message);
    }
}

impl NodeInbound {
    async fn api(&self, call: ApiCall) -> Result<Bytes, String> {
        let mut request = Request::builder().method(call.method.as_str()).uri(&call.target);
        for (name, value) in &call.headers {
            let name = HeaderName::from_bytes(name.as_bytes()).map_err(|error| error.to_string())?;
            let value = HeaderValue::from_bytes(value).map_err(|error| error.to_string())?;
            request = request.header(name, value);
        }
        let request =
            request.extension(FromPeer).body(Body::from(call.body)).map_err(|error| error.to_string())?;
        let Ok(response) = self.router.clone().oneshot(request).await;
        let (head, body) = response.into_parts();
        let body = axum::body::to_bytes(body, MAX_RESPONSE_BYTES).await.map_err(|error| error.to_string())?;
        let headers = head
            .headers
            .iter()
            .map(|(name, value)| (name.as_str().to_owned(), Bytes::copy_from_slice(value.as_bytes())))
            .collect();
        let answer = ApiAnswer { status: head.status.as_u16(), headers, body };
        Ok(codec::encode(&answer).into())
    }
}
