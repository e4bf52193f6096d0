//! The anycast proxy. With anycast, the Internet brings a client to the nearest edge, which is the proxy of a
//! node. The proxy imitates that: it opens one local port for a public address and port as seen from a
//! region, and forwards each connection to the nearest live edge. A PROXY protocol header tells the edge the
//! client's address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use skein_api_client::CallError;
use skein_api_types::{EndpointRequest, NodeJson};
use skein_model::edges::{Edge, Unready, order};
use skein_model::proxy_header::{ProxiedAddresses, Version};
use skein_model::region::Regions;
use skein_model::{AppName, NodeName, NodeNumber, RegionCode, proxy_header};
use skein_splice::{Stream as _, splice};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::error::TestbedError;
use crate::node::NodeView;
use crate::ports::LocalPort;
use crate::testbed::Testbed;

/// The time for which the nodes' reports about each other are cached.
const REPORT_LIFETIME: Duration = Duration::from_millis(250);
/// The number of nodes whose reports about the others are combined.
const REPORTERS: usize = 3;
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for connecting to an edge on this host.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of connections of all proxies. Further connections are closed at once.
const MAX_CONNECTIONS: usize = 10_000;
/// The pause after `accept` has failed, so that the loop does not use a whole core.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How often a proxy asks whether its app still has the address.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// What a proxy represents: a public address and port of an app, as seen from a region.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct AnycastKey {
    app: AppName,
    from: RegionCode,
    public: SocketAddr,
}

/// The proxies of a testbed. They are closed when the last handle is dropped.
///
/// An edge gets no new connections from the moment at which its process ends or is paused. If it is draining,
/// it gets none as soon as the nodes have noticed this, plus [`REPORT_LIFETIME`]. An edge that is still
/// starting, that flaps, that most other nodes cannot reach, or whose view of the cluster is stale, is tried last. If an edge does
/// not accept a connection, the next one is tried. Open connections end with their edge.
#[derive(Debug, Clone)]
pub(crate) struct Anycast(Arc<AnycastProxies>);

#[derive(Debug)]
struct AnycastProxies {
    testbed: Testbed,
    regions: Regions,
    proxies: tokio::sync::Mutex<BTreeMap<AnycastKey, SocketAddr>>,
    listeners: Mutex<JoinSet<()>>,
    /// The last reports of the nodes about each other, and their time.
    nodes: tokio::sync::Mutex<Option<(Instant, Arc<Vec<NodeJson>>)>>,
    /// The last incarnation of each node that has been ready for clients. A later one lets its clients wait.
    started: Mutex<BTreeMap<NodeName, u64>>,
    /// The addresses on which edges accept the connections of a proxy, by node and incarnation.
    edge_addresses: Mutex<BTreeMap<(NodeNumber, u64, AnycastKey), SocketAddr>>,
    /// One permit for each connection that can still be opened.
    free_connections: Arc<Semaphore>,
}

impl Anycast {
    pub(crate) fn new(testbed: Testbed) -> Self {
        Self(Arc::new(AnycastProxies {
            testbed,
            regions: Regions::default(),
            proxies: tokio::sync::Mutex::default(),
            listeners: Mutex::default(),
            nodes: tokio::sync::Mutex::default(),
            started: Mutex::default(),
            edge_addresses: Mutex::default(),
            free_connections: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
        }))
    }

    pub(crate) fn region(&self, name: &str) -> Option<RegionCode> {
        self.0.regions.find(name).ok().map(|region| region.code)
    }

    /// Returns the edge for clients in the region `from`, or `None` if there is none.
    pub(crate) async fn nearest_edge(&self, from: RegionCode) -> Option<NodeName> {
        self.0.edges(from).await.first().map(|(_, view)| view.spec.name.clone())
    }

    /// Returns the local address through which a client in `from` reaches `public`. The address stays the
    /// same as long as the app has `public`.
    ///
    /// # Errors
    /// If no port can be opened.
    pub(crate) async fn anycast_proxy(
        &self,
        app: &AppName,
        from: RegionCode,
        public: SocketAddr,
    ) -> Result<SocketAddr, TestbedError> {
        let key = AnycastKey { app: app.clone(), from, public };
        let mut proxies = self.0.proxies.lock().await;
        if let Some(anycast_proxy) = proxies.get(&key) {
            return Ok(*anycast_proxy);
        }
        let io = TestbedError::io("listen on loopback for the anycast proxy");
        let testbed = &self.0.testbed;
        let version = if public.is_ipv4() { "4" } else { "6" };
        let port = public.port().to_string();
        let words = [testbed.dir().name().as_str(), from.as_str(), app.as_str(), version, &port];
        let listener =
            LocalPort::usual(&words, &format!("{app} from {from}"), testbed.progress()).await.map_err(io)?;
        let anycast_proxy = listener.ipv4.local_addr().map_err(TestbedError::io("read a proxy's address"))?;
        proxies.insert(key.clone(), anycast_proxy);
        let shared = Arc::downgrade(&self.0);
        let mut listeners = self.0.listeners.lock().unwrap_or_else(PoisonError::into_inner);
        while listeners.try_join_next().is_some() {}
        listeners.spawn(async move {
            let mut connections = JoinSet::new();
            let mut released = std::pin::pin!(until_released(&shared, &key));
            loop {
                let accepted = tokio::select! {
                    accepted = listener.accept() => accepted,
                    () = &mut released => break,
                };
                while connections.try_join_next().is_some() {}
                let Some(shared) = shared.upgrade() else { return };
                match accepted {
                    Ok((mut stream, client)) => {
                        // If no edge takes the connection, the client must not take its end for an empty response.
                        stream.set_reset_on_drop(true);
                        let Ok(permit) = Arc::clone(&shared.free_connections).try_acquire_owned() else {
                            continue;
                        };
                        let key = key.clone();
                        connections.spawn(async move {
                            let _permit = permit;
                            let Some(edge) = shared.open(&key, client).await else { return };
                            // A connection must not keep the testbed alive, because the testbed ends when
                            // its last handle is dropped.
                            drop(shared);
                            // If the option cannot be set, small writes are slower.
                            let _slower = (stream.set_nodelay(true), edge.set_nodelay(true));
                            // Both sides see how the connection ends, so the result is not needed.
                            let _ended = splice(stream, edge).await;
                        });
                    }
                    Err(error) => {
                        tracing::warn!(%error, "a proxy could not accept a connection");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
            drop(listener);
            while connections.join_next().await.is_some() {}
        });
        Ok(anycast_proxy)
    }
}

/// Waits until the app no longer has the address, and forgets the proxy.
async fn until_released(proxies: &Weak<AnycastProxies>, key: &AnycastKey) {
    loop {
        tokio::time::sleep(ADDRESS_CHECK_INTERVAL).await;
        let Some(proxies) = proxies.upgrade() else { return };
        if proxies.is_released(key).await {
            proxies.proxies.lock().await.remove(key);
            proxies.with_edge_addresses(|edges| edges.retain(|(.., other), _| other != key));
            return;
        }
    }
}

impl AnycastProxies {
    /// Whether every node says that the app does not have the address. A single node may be cut off from the news.
    async fn is_released(&self, key: &AnycastKey) -> bool {
        let ip = key.public.ip();
        for view in self.testbed.nodes() {
            let Some(api) = view.api() else { return false };
            let is_released = match self.testbed.client(api, CALL_TIMEOUT).ips(&key.app).await {
                Ok(list) => !list.placeholders.contains(&ip) && list.ips.iter().all(|listed| listed.ip != ip),
                Err(error) => matches!(error, CallError::Refused { status: 404, .. }),
            };
            if !is_released {
                return false;
            }
        }
        true
    }

    /// Connects to the first edge that accepts, and sends the PROXY protocol header with the client's
    /// address.
    async fn open(&self, key: &AnycastKey, source: SocketAddr) -> Option<TcpStream> {
        let header =
            proxy_header::write(Version::V2, Some(ProxiedAddresses { source, destination: key.public }));
        for (node, view) in self.edges(key.from).await {
            let Some(mut edge) = self.dial(key, node, &view).await else { continue };
            if edge.write_all(&header).await.is_ok() {
                return Some(edge);
            }
        }
        tracing::info!(client = %source, public = %key.public, from = %key.from, "no edge takes a client");
        None
    }

    /// Returns the edges for a client in `from`, the best first.
    async fn edges(&self, from: RegionCode) -> Vec<(NodeNumber, NodeView)> {
        let reports = self.node_reports().await;
        let views = self.testbed.nodes();
        // The launcher knows at once which processes have ended or are paused. All else comes from the
        // nodes' reports.
        let available = reports.iter().filter(|node| node.alive && !node.draining).filter_map(|node| {
            let view = views.iter().find(|view| view.spec.name == node.name)?;
            view.api()?;
            let unready = match node.edge.as_ref().and_then(|edge| edge.unready) {
                _ if node.suspect => Some(Unready::Dead),
                _ if self.is_starting(view) => Some(Unready::Starting),
                reported => reported.filter(|reported| *reported == Unready::Flapping),
            };
            Some((Edge { node: node.number, region: node.region, unready }, view))
        });
        let available: BTreeMap<NodeNumber, (Edge, &NodeView)> =
            available.map(|(edge, view)| (edge.node, (edge, view))).collect();
        let ordered =
            order(&self.regions, self.regions.place(from), available.values().map(|(edge, _)| *edge));
        ordered
            .into_iter()
            .filter_map(|edge| Some((edge.node, available.get(&edge.node)?.1.clone())))
            .collect()
    }

    /// Returns the reports of the nodes about each other. They are at most [`REPORT_LIFETIME`] old; if no node answers,
    /// the last known reports are returned.
    async fn node_reports(&self) -> Arc<Vec<NodeJson>> {
        let mut cached = self.nodes.lock().await;
        if let Some((at, reports)) = &*cached
            && at.elapsed() < REPORT_LIFETIME
        {
            return Arc::clone(reports);
        }
        let views = self.testbed.nodes();
        self.note_started(&views).await;
        let (ready, others): (Vec<_>, Vec<_>) = views.iter().partition(|view| view.ready);
        let running = ready.into_iter().chain(others).filter(|view| view.api().is_some());
        let mut calls = JoinSet::new();
        for (index, view) in running.take(REPORTERS).enumerate() {
            let nodes = self.testbed.client(view.api().unwrap_or_default(), CALL_TIMEOUT).nodes();
            let name = view.spec.name.clone();
            calls.spawn(async move { (index, name, nodes.await) });
        }
        let mut reports = BTreeMap::new();
        while let Some(call) = calls.join_next().await {
            match call {
                Ok((index, name, Ok(nodes))) => drop(reports.insert(index, (name, nodes))),
                Ok((_, node, Err(error))) => {
                    tracing::debug!(%node, %error, "a node did not list the cluster's nodes");
                }
                Err(error) => tracing::error!(%error, "a call of a node failed"),
            }
        }
        if !reports.is_empty() {
            let combined = Arc::new(combine(reports.into_values().collect()));
            *cached = Some((Instant::now(), combined));
        } else if let Some((at, _)) = &mut *cached {
            // Otherwise each waiting connection would ask in turn, and their timeouts would add up.
            *at = Instant::now();
        }
        cached.as_ref().map(|(_, reports)| Arc::clone(reports)).unwrap_or_default()
    }

    fn is_starting(&self, view: &NodeView) -> bool {
        let started = self.started.lock().unwrap_or_else(PoisonError::into_inner);
        started.get(&view.spec.name) != Some(&view.incarnation)
    }

    /// Asks the nodes that were starting whether they are ready now.
    async fn note_started(&self, views: &[NodeView]) {
        let mut calls = JoinSet::new();
        for view in views.iter().filter(|view| self.is_starting(view)) {
            let Some(api) = view.api() else { continue };
            let ready = self.testbed.client(api, CALL_TIMEOUT).ready();
            let node = (view.spec.name.clone(), view.incarnation);
            calls.spawn(async move {
                // An earlier version without this route refuses the call with another status.
                let is_starting = matches!(
                    ready.await,
                    Err(CallError::Refused { status: 503, .. } | CallError::Unreachable { .. })
                );
                (!is_starting).then_some(node)
            });
        }
        let ready = calls.join_all().await.into_iter().flatten();
        self.started.lock().unwrap_or_else(PoisonError::into_inner).extend(ready);
    }

    /// Connects to an edge's address for connections with a PROXY protocol header.
    async fn dial(&self, key: &AnycastKey, node: NodeNumber, view: &NodeView) -> Option<TcpStream> {
        let edge_key = (node, view.incarnation, key.clone());
        let connect = async |edge| tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(edge)).await.ok();
        if let Some(edge) = self.with_edge_addresses(|edges| edges.get(&edge_key).copied())
            // The edge has closed its listener if the app was destroyed, and has been created again since.
            && let Ok(stream) = connect(edge).await?
        {
            return Some(stream);
        }
        let edge = self.request_edge_address(key, view).await?;
        self.with_edge_addresses(|edges| {
            edges.retain(|(other, incarnation, _), _| *other != node || *incarnation == edge_key.1);
            edges.insert(edge_key, edge);
        });
        connect(edge).await?.ok()
    }

    async fn request_edge_address(&self, key: &AnycastKey, view: &NodeView) -> Option<SocketAddr> {
        let request = EndpointRequest {
            app: key.app.clone(),
            port: key.public.port(),
            node: Some(view.spec.name.clone()),
            from: None,
            protocol: None,
            with_proxy_header: true,
        };
        let response = self.testbed.client(view.api()?, CALL_TIMEOUT).endpoints(&request).await;
        let endpoints =
            response.inspect_err(|error| tracing::debug!(%error, "an edge does not listen")).ok()?;
        endpoints.iter().find(|endpoint| endpoint.public == key.public.ip()).map(|endpoint| endpoint.connect)
    }

    fn with_edge_addresses<T>(
        &self,
        f: impl FnOnce(&mut BTreeMap<(NodeNumber, u64, AnycastKey), SocketAddr>) -> T,
    ) -> T {
        f(&mut self.edge_addresses.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Combines the reports of several nodes. A node is suspect if most of the others say so: a node that only one of them
/// does not reach, because a single link is cut, still serves its clients. A node with a stale view is suspect too, and
/// its report counts only if there is no other.
fn combine(mut reports: Vec<(NodeName, Vec<NodeJson>)>) -> Vec<NodeJson> {
    let is_current = |(reporter, nodes): &(NodeName, Vec<NodeJson>)| {
        !nodes.iter().any(|node| node.name == *reporter && node.is_stale())
    };
    if reports.iter().any(is_current) {
        reports.retain(is_current);
    }
    let mut nodes = reports.first().map(|(_, nodes)| nodes.clone()).unwrap_or_default();
    for node in &mut nodes {
        let others = reports.iter().filter(|(reporter, _)| *reporter != node.name);
        let opinions = others.filter_map(|(_, nodes)| nodes.iter().find(|other| other.name == node.name));
        let (suspect, rest): (Vec<_>, Vec<_>) = opinions.partition(|opinion| opinion.suspect);
        node.suspect = suspect.len() > rest.len() || node.is_stale();
    }
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(reporter: &str, suspects: &[&str]) -> (NodeName, Vec<NodeJson>) {
        let node = |name: &str| NodeJson {
            number: NodeNumber(1),
            name: name.parse().unwrap(),
            region: name[..3].parse().unwrap(),
            alive: true,
            draining: false,
            suspect: suspects.contains(&name),
            registry: "voter".into(),
            trouble: None,
            disk: None,
            room: None,
            edge: None,
            build: Default::default(),
            machines: 1,
            rtt_ms: 0.0,
            api_tls: None,
            api: (std::net::Ipv4Addr::LOCALHOST, 1).into(),
        };
        (reporter.parse().unwrap(), ["iad-1", "lhr-1", "nrt-1"].map(node).into())
    }

    fn suspects(reports: Vec<(NodeName, Vec<NodeJson>)>) -> Vec<String> {
        combine(reports).iter().filter(|node| node.suspect).map(|node| node.name.to_string()).collect()
    }

    #[test]
    fn node_with_a_stale_view_is_suspect_and_its_report_is_ignored() {
        let mut reports = vec![report("iad-1", &["lhr-1"]), report("nrt-1", &[])];
        for (_, nodes) in &mut reports {
            nodes[0].trouble = Some(skein_api_types::STALE_VIEW.into());
        }
        reports[0].1[2].alive = false;
        assert!(combine(reports.clone()).iter().all(|node| node.alive));
        assert_eq!(suspects(reports), ["iad-1"]);
    }

    #[test]
    fn node_behind_one_cut_link_is_not_suspect_but_an_isolated_node_is() {
        let cut_link = vec![report("iad-1", &["nrt-1"]), report("lhr-1", &[]), report("nrt-1", &["iad-1"])];
        assert_eq!(suspects(cut_link), [""; 0]);
        let isolated = vec![
            report("iad-1", &["nrt-1"]),
            report("lhr-1", &["nrt-1"]),
            report("nrt-1", &["iad-1", "lhr-1"]),
        ];
        assert_eq!(suspects(isolated), ["nrt-1"]);
        assert_eq!(suspects(vec![report("iad-1", &["nrt-1"])]), ["nrt-1"]);
    }
}
