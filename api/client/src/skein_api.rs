//! The calls that Skein adds to the Machines API, below `/skein/v1`. Only a cluster of `skein up` has those below
//! `/skein/v1/testbed`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use http::Method;
use hyper::body::Incoming;
use skein_api_types::actors::{ActorTreeJson, CrashActorJson};
use skein_api_types::egress::{AllocateEgress, CheckEgress, EgressCheckJson, EgressJson};
use skein_api_types::private::{CreatePeer, GatewayJson, NetworkJson, PeerJson};
use skein_api_types::trace::{TraceFilter, TraceJson, TraceSummary};
use skein_api_types::{
    AddNodeJson, AuthorityJson, ClusterJson, CreateJoinToken, CreateOrg, CreateToken, CrossNetworkReplays,
    DigJson, EndpointJson, EndpointRequest, FRAMED_HEADER, JoinTokenJson, LinksJson, ListedJoinTokenJson,
    LogLineJson, NodeJson, OrgJson, ReplaySources, RunningNodeJson, SeenMachineJson, SnapshotJson,
    StatusJson, TokenJson,
};
use skein_model::app_faults::AppFault;
use skein_model::dependency_use::{DependencyUse, RecordDependencies};
use skein_model::event::FaultUpdate;
use skein_model::node_faults::NodeFaults;
use skein_model::policy::explain::ConnectionExplanation;
use skein_model::{AppName, MachineId, NetworkName, NodeName, OrgSlug, PeerName, TokenId};
use skein_routing::explain::RequestRecord;

use crate::call::Call;
use crate::client::{ByteStream, Client, EMPTY, json};
use crate::error::CallError;
use crate::path;

/// Each app on the node needs a release, in which another node may have to fetch an image.
const EVACUATION_TIME: std::time::Duration = std::time::Duration::from_secs(6 * 3600);

impl Client {
    pub fn status(&self) -> Call<StatusJson> {
        self.get("/skein/v1/status")
    }

    pub fn authority(&self) -> Call<AuthorityJson> {
        self.get("/skein/v1/authority")
    }

    /// Returns when every live node has seen all earlier changes. The status is 504 if that takes too long.
    pub fn barrier(&self) -> Call<()> {
        self.send(Method::POST, "/skein/v1/barrier", EMPTY).done()
    }

    /// As [`Self::barrier`], for changes of nodes and Machines. It does not wait for a node that is behind the cluster
    /// store.
    pub fn gossip_barrier(&self) -> Call<()> {
        self.send(Method::POST, "/skein/v1/barrier?gossip_only", EMPTY).done()
    }

    /// As [`Self::barrier`], for changes of one app. It does not wait for a slow node without Machines of the app.
    pub fn barrier_for(&self, app: &AppName) -> Call<()> {
        self.send(Method::POST, &path!("/skein/v1/barrier?app={}", app), EMPTY).done()
    }

    /// Succeeds if the node should get clients. The status is 503 otherwise.
    pub fn ready(&self) -> Call<()> {
        self.send(Method::GET, "/ready", EMPTY).done()
    }

    /// Lists the nodes, as the answering node sees them.
    pub fn nodes(&self) -> Call<Vec<NodeJson>> {
        self.get("/skein/v1/nodes")
    }

    /// Returns when a node gets no new requests and has none in flight.
    pub fn drain(&self, node: &NodeName) -> Call<()> {
        self.send(Method::POST, &path!("/skein/v1/nodes/{}/drain", node), EMPTY).done()
    }

    /// Ends the drain of a node.
    pub fn undrain(&self, node: &NodeName) -> Call<()> {
        self.send(Method::POST, &path!("/skein/v1/nodes/{}/undrain", node), EMPTY).done()
    }

    /// Removes a node for good, with its Machines.
    pub fn remove_node(&self, node: &NodeName) -> Call<()> {
        self.with_extra_time(EVACUATION_TIME)
            .send(Method::DELETE, &path!("/skein/v1/nodes/{}", node), b"")
            .done()
    }

    /// Returns once the node's deployed Machines without volumes have successors, where its region has room for them.
    pub fn evacuate(&self, node: &NodeName) -> Call<()> {
        self.with_extra_time(EVACUATION_TIME)
            .send(Method::POST, &path!("/skein/v1/nodes/{}/evacuate", node), EMPTY)
            .done()
    }

    /// Returns the limits of a node's proxy, by their keys in `node.toml`.
    pub fn node_limits(&self, node: &NodeName) -> Call<serde_json::Value> {
        self.get(&path!("/skein/v1/nodes/{}/limits", node))
    }

    /// Returns the supervisors of a node, with their actors.
    pub fn node_actors(&self, node: &NodeName) -> Call<ActorTreeJson> {
        self.get(&path!("/skein/v1/nodes/{}/actors", node))
    }

    /// Lists the Machines of all apps, as the answering node sees them.
    pub fn seen_machines(&self) -> Call<Vec<SeenMachineJson>> {
        self.get("/skein/v1/machines")
    }

    /// As [`Self::seen_machines`], for one id. Several nodes can claim it.
    pub fn seen_machine(&self, id: MachineId) -> Call<Vec<SeenMachineJson>> {
        self.get(&path!("/skein/v1/machines?id={}", id))
    }

    /// Returns the local addresses that lead to an app's public port.
    pub fn endpoints(&self, request: &EndpointRequest) -> Call<Vec<EndpointJson>> {
        self.post("/skein/v1/endpoints", request)
    }

    /// Returns the routing decisions for a request, and waits up to `wait_ms` for its end.
    pub fn explain(&self, request: &dyn Display, wait_ms: u64) -> Call<RequestRecord> {
        self.get(&path!("/skein/v1/explain/{}?wait_ms={}", request, wait_ms))
    }

    /// Explains what network policies do to a Machine's connection. `protocol` is `tcp` or `udp`.
    pub fn explain_connection(
        &self,
        app: &AppName,
        id: MachineId,
        protocol: &str,
        to: SocketAddr,
    ) -> Call<ConnectionExplanation> {
        self.get(&path!("/skein/v1/apps/{}/machines/{}/packet?protocol={}&to={}", app, id, protocol, to))
    }

    /// Resolves a name as a Machine of a network would. `kind` is `AAAA` or `TXT`.
    pub fn dig(&self, name: &str, kind: &str, org: &OrgSlug, network: &NetworkName) -> Call<DigJson> {
        self.get(&path!("/skein/v1/dig?name={}&type={}&org={}&network={}", name, kind, org, network))
    }

    /// Resolves a name as the public DNS does for a client. `from` is its address or region.
    pub fn dig_from(&self, name: &str, kind: &str, from: &str) -> Call<DigJson> {
        self.get(&path!("/skein/v1/dig?name={}&type={}&from={}", name, kind, from))
    }

    /// Returns the state of the cluster and its last minutes, without secrets.
    pub fn snapshot(&self) -> Call<SnapshotJson> {
        self.get("/skein/v1/snapshot")
    }

    /// Lists the static egress addresses of an app.
    pub fn egress_ips(&self, app: &AppName) -> Call<Vec<EgressJson>> {
        self.get(&path!("/skein/v1/apps/{}/egress_ips", app))
    }

    /// Allocates a pair of static egress addresses.
    pub fn allocate_egress(&self, app: &AppName, request: &AllocateEgress) -> Call<EgressJson> {
        self.post(&path!("/skein/v1/apps/{}/egress_ips", app), request)
    }

    /// Releases the pair with this address.
    pub fn release_egress(&self, app: &AppName, ip: Ipv4Addr) -> Call<()> {
        self.send(Method::DELETE, &path!("/skein/v1/apps/{}/egress_ips/{}", app, ip), b"").done()
    }

    /// Lets all Machines of the app in the region use the pair of one Machine.
    pub fn promote_egress(&self, app: &AppName, ip: Ipv4Addr) -> Call<EgressJson> {
        self.send(Method::POST, &path!("/skein/v1/apps/{}/egress_ips/{}/promote", app, ip), EMPTY).json()
    }

    /// Makes test connections from a Machine.
    pub fn check_egress(
        &self,
        app: &AppName,
        id: MachineId,
        request: &CheckEgress,
    ) -> Call<Vec<EgressCheckJson>> {
        self.post(&path!("/skein/v1/apps/{}/machines/{}/egress_check", app, id), request)
    }

    /// Lists the organizations that the token can access.
    pub fn orgs(&self) -> Call<Vec<OrgJson>> {
        self.get("/skein/v1/orgs")
    }

    pub fn delete_org(&self, org: &OrgSlug) -> Call<()> {
        self.send(Method::DELETE, &path!("/skein/v1/orgs/{}", org), b"").done()
    }

    pub fn create_org(&self, request: &CreateOrg) -> Call<OrgJson> {
        self.post("/skein/v1/orgs", request)
    }

    /// Returns whether apps may replay between the organization's networks.
    pub fn cross_network_replays(&self, org: &OrgSlug) -> Call<CrossNetworkReplays> {
        self.get(&path!("/skein/v1/orgs/{}/cross_network_replays", org))
    }

    /// Allows or refuses replays between the organization's networks.
    pub fn set_cross_network_replays(
        &self,
        org: &OrgSlug,
        request: &CrossNetworkReplays,
    ) -> Call<CrossNetworkReplays> {
        self.put(&path!("/skein/v1/orgs/{}/cross_network_replays", org), request)
    }

    /// Lists the organizations whose apps may replay to those of `org`.
    pub fn replay_sources(&self, org: &OrgSlug) -> Call<Vec<OrgSlug>> {
        self.get(&path!("/skein/v1/orgs/{}/replay_sources", org))
    }

    /// Adds to [`Self::replay_sources`], and returns the new list.
    pub fn add_replay_sources(&self, org: &OrgSlug, request: &ReplaySources) -> Call<Vec<OrgSlug>> {
        self.post(&path!("/skein/v1/orgs/{}/replay_sources/add", org), request)
    }

    /// Removes from [`Self::replay_sources`], and returns the new list.
    pub fn remove_replay_sources(&self, org: &OrgSlug, request: &ReplaySources) -> Call<Vec<OrgSlug>> {
        self.post(&path!("/skein/v1/orgs/{}/replay_sources/remove", org), request)
    }

    /// Lists the private networks of an organization.
    pub fn networks(&self, org: &OrgSlug) -> Call<Vec<NetworkJson>> {
        self.get(&path!("/skein/v1/orgs/{}/networks", org))
    }

    /// Lists the WireGuard peers of an organization.
    pub fn peers(&self, org: &OrgSlug) -> Call<Vec<PeerJson>> {
        self.get(&path!("/skein/v1/orgs/{}/wireguard_peers", org))
    }

    /// Creates a WireGuard peer.
    pub fn create_peer(&self, org: &OrgSlug, request: &CreatePeer) -> Call<PeerJson> {
        self.post(&path!("/skein/v1/orgs/{}/wireguard_peers", org), request)
    }

    /// Removes a WireGuard peer.
    pub fn remove_peer(&self, org: &OrgSlug, name: &PeerName) -> Call<()> {
        self.send(Method::DELETE, &path!("/skein/v1/orgs/{}/wireguard_peers/{}", org, name), b"").done()
    }

    /// Lists the live nodes that accept WireGuard peers.
    pub fn gateways(&self) -> Call<Vec<GatewayJson>> {
        self.get("/skein/v1/wireguard_gateways")
    }

    /// Lists API tokens, without their secrets.
    pub fn tokens(&self) -> Call<Vec<TokenJson>> {
        self.get("/skein/v1/tokens")
    }

    /// Creates an API token. Only this response has its secret.
    pub fn create_token(&self, request: &CreateToken) -> Call<TokenJson> {
        self.post("/skein/v1/tokens", request)
    }

    /// Revokes an API token, and ends its open calls.
    pub fn revoke_token(&self, id: TokenId) -> Call<()> {
        self.send(Method::DELETE, &path!("/skein/v1/tokens/{}", id), b"").done()
    }

    /// Lists the join tokens that can still be used.
    pub fn join_tokens(&self) -> Call<Vec<ListedJoinTokenJson>> {
        self.get("/skein/v1/join_tokens")
    }

    /// Creates a token with which nodes join the cluster.
    pub fn create_join_token(&self, request: &CreateJoinToken) -> Call<JoinTokenJson> {
        self.post("/skein/v1/join_tokens", request)
    }

    pub fn revoke_join_token(&self, id: TokenId) -> Call<()> {
        self.send(Method::DELETE, &path!("/skein/v1/join_tokens/{}", id), b"").done()
    }

    /// Replaces the faults of the answering node's links.
    pub fn set_links(&self, links: &LinksJson) -> Call<()> {
        self.send(Method::PUT, "/skein/v1/links", &json(links)).done()
    }

    /// Replaces the faults between apps at the answering node.
    pub fn set_app_faults(&self, faults: &[AppFault]) -> Call<()> {
        self.send(Method::PUT, "/skein/v1/faults/apps", &json(&faults)).done()
    }

    /// Makes the answering node forget which dependencies its Machines have used, and record them for `time`. Zero ends
    /// a recording.
    pub fn record_dependencies(&self, time: Duration) -> Call<()> {
        let body = RecordDependencies { for_ms: u64::try_from(time.as_millis()).unwrap_or(u64::MAX) };
        self.send(Method::PUT, "/skein/v1/faults/dependencies", &json(&body)).done()
    }

    /// Returns what the answering node has recorded since [`Self::record_dependencies`].
    pub fn used_dependencies(&self) -> Call<Vec<DependencyUse>> {
        self.get("/skein/v1/faults/dependencies")
    }

    /// Replaces the faults inside the answering node.
    pub fn set_node_faults(&self, faults: &NodeFaults) -> Call<()> {
        self.send(Method::PUT, "/skein/v1/faults", &json(faults)).done()
    }

    /// Kills an actor of the answering node, and returns its full name.
    pub fn crash_actor(&self, actor: &CrashActorJson) -> Call<CrashActorJson> {
        self.post("/skein/v1/faults/crash_actor", actor)
    }

    /// Returns the addresses and processes of a testbed.
    pub fn testbed(&self) -> Call<ClusterJson> {
        self.get("/skein/v1/testbed")
    }

    /// Lets the simulated latency of the answering node apply.
    pub fn begin_distances(&self) -> Call<()> {
        self.send(Method::POST, "/skein/v1/links/distances", EMPTY).done()
    }

    pub fn urls(&self) -> Call<skein_api_types::UrlsJson> {
        self.get("/skein/v1/urls")
    }

    /// Asks a testbed to end its processes, and does not wait for that. The files of a kept testbed stay.
    pub fn stop_testbed(&self) -> Call<()> {
        self.send(Method::POST, "/skein/v1/testbed/stop", EMPTY).done()
    }

    /// Asks a testbed to end, and does not wait for that.
    pub fn end_testbed(&self) -> Call<()> {
        self.send(Method::POST, "/skein/v1/testbed/down", EMPTY).done()
    }

    /// Starts a new node in a testbed. That can take minutes.
    pub fn add_node(&self, request: &AddNodeJson) -> Call<RunningNodeJson> {
        self.post("/skein/v1/testbed/nodes", request)
    }

    /// Drains a node of a testbed and starts it again. That can take minutes.
    pub fn restart_node(&self, node: &NodeName) -> Call<()> {
        self.send(Method::POST, &path!("/skein/v1/testbed/nodes/{}/restart", node), EMPTY).done()
    }

    /// Returns a trace that a testbed has collected, and waits up to `wait_ms` until it is complete.
    pub fn trace(&self, request: &dyn Display, wait_ms: Option<u64>) -> Call<TraceJson> {
        let mut path = path!("/skein/v1/testbed/traces/{}", request);
        path.extend(wait_ms.map(|wait_ms| path!("?wait_ms={}", wait_ms)));
        self.get(&path)
    }

    /// Lists the newest traces of a testbed.
    pub fn traces(&self, filter: &TraceFilter) -> Call<Vec<TraceSummary>> {
        let mut path = path!("/skein/v1/testbed/traces?failed={}&min_ms={}", filter.failed, filter.min_ms);
        path.extend(filter.app.as_ref().map(|app| path!("&app={}", app)));
        path.extend(filter.kind.as_ref().map(|kind| path!("&kind={}", kind)));
        path.extend(filter.checks.then_some("&checks=true"));
        path.extend(filter.limit.map(|limit| path!("&limit={}", limit)));
        self.get(&path)
    }

    /// Tells the answering node about the faults of its testbed.
    pub fn tell_of_faults(&self, news: &FaultUpdate) -> Call<()> {
        self.send(Method::PUT, "/skein/v1/faults/events", &json(news)).done()
    }

    /// Returns the metrics of the answering node, in the Prometheus text format.
    pub fn metrics(&self) -> Call<String> {
        self.send(Method::GET, "/metrics", b"")
            .read(|response| Ok(String::from_utf8_lossy(response.body()).into_owned()))
    }

    /// Returns the log lines of an app. `after` has the number of the last line that is known from each node.
    pub fn logs(
        &self,
        app: &AppName,
        machine: Option<MachineId>,
        region: Option<&str>,
        after: &BTreeMap<NodeName, u64>,
        with_events: bool,
    ) -> Call<Vec<LogLineJson>> {
        let mut path = path!("/skein/v1/logs?app={}", app);
        path.extend(with_events.then_some("&events"));
        path.extend(machine.map(|machine| path!("&machine={}", machine)));
        path.extend(region.map(|region| path!("&region={}", region)));
        path.extend(after.iter().map(|(node, number)| path!("&after={}:{}", node, number)));
        self.get(&path)
    }

    /// Opens the stream of server-sent events about the cluster's activity.
    pub async fn events(&self) -> Result<Incoming, CallError> {
        self.open("/skein/v1/events").await
    }

    /// Connects to a port on an app's private network. Also returns whether the stream is framed, which nodes of
    /// earlier versions can't do.
    pub async fn connect(
        &self,
        app: &AppName,
        host: &str,
        port: u16,
    ) -> Result<(ByteStream, bool), CallError> {
        let path = path!("/skein/v1/connect?app={}&host={}&port={}&framed=true", app, host, port);
        let (stream, headers) = self.upgrade(&path).await?;
        Ok((stream, headers.contains_key(FRAMED_HEADER)))
    }

    /// Runs a command with a terminal in a Machine; a shell if `command` is empty.
    pub async fn terminal(&self, machine: MachineId, command: &[String]) -> Result<ByteStream, CallError> {
        let query: Vec<String> = command.iter().map(|word| path!("command={}", word)).collect();
        let path = path!("/skein/v1/machines/{}/terminal?", machine) + &query.join("&");
        Ok(self.upgrade(&path).await?.0)
    }
}
