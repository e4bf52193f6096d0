//! Gives the exporter the collector of the cluster, and connects it to that collector if it is an app.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context as _;
use http::{HeaderMap, HeaderName, HeaderValue};
use skein_cluster::identity::DataKey;
use skein_cluster::sealed::COLLECTOR_CONTEXT;
use skein_cluster::{BoxFuture, ClusterViewReader, Peers};
use skein_dns::answer::{Answer, Data, Kind, QueryContext, Question, answer_private};
use skein_edge::Edge;
use skein_events::EventKind;
use skein_http::Stream;
use skein_model::facts::ClusterCollector;
use skein_model::sixpn::{self, PrivateAddress};
use skein_model::{AppId, NodeName, NodeNumber};
use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use skein_telemetry::{AppConnector, CollectorApp, Collectors, Exporter, SharedCollector};
use skein_wireguard::PacketRouter;
use tokio::runtime::Handle;
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Follows the collector in the cluster store. Clones share their state.
#[derive(Clone)]
pub struct CollectorWatch {
    node: NodeName,
    exporter: Exporter,
    cluster_store: ClusterStore,
    data_key: DataKey,
    /// Set when the node serves. Machines start before that, and need to know whether there is a collector.
    network: Arc<SetOnce<AppNetwork>>,
    applied: Arc<Mutex<Applied>>,
}

#[derive(Default, PartialEq)]
struct Applied {
    collector: Option<Arc<ClusterCollector>>,
    /// The connections to an app end with it.
    has_app: bool,
}

/// The parts of a node through which it reaches apps.
#[derive(Debug)]
pub(crate) struct AppNetwork {
    pub(crate) own: NodeNumber,
    pub(crate) reader: ClusterViewReader,
    pub(crate) peers: Arc<Peers>,
    pub(crate) router: PacketRouter,
    pub(crate) edge: Edge,
}

/// Checks the headers for a collector.
///
/// # Errors
/// When a name or a value can't be sent.
pub fn header_map(headers: &BTreeMap<String, String>) -> Result<HeaderMap, http::Error> {
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        let mut value = HeaderValue::from_str(value)?;
        value.set_sensitive(true);
        map.try_insert(HeaderName::from_bytes(name.as_bytes())?, value)?;
    }
    Ok(map)
}

impl CollectorWatch {
    pub(crate) fn new(
        node: NodeName,
        exporter: Exporter,
        cluster_store: ClusterStore,
        data_key: DataKey,
    ) -> Self {
        Self { node, exporter, cluster_store, data_key, network: Arc::default(), applied: Arc::default() }
    }

    pub(crate) fn use_network(&self, network: AppNetwork) {
        self.network.set(network).expect("invariant: a node begins to serve once");
    }

    /// Gives the exporter the collector that the cluster store has now.
    ///
    /// # Errors
    /// When this node can't decrypt its headers.
    pub fn update(&self) -> anyhow::Result<()> {
        self.apply().context("use the cluster's collector")
    }

    fn wanted(&self) -> Applied {
        let facts = self.cluster_store.state();
        Applied { collector: facts.collector().cloned(), has_app: facts.collector_app().is_some() }
    }

    fn apply(&self) -> anyhow::Result<()> {
        let mut applied = self.applied.lock().unwrap_or_else(PoisonError::into_inner);
        let wanted = self.wanted();
        if *applied == wanted {
            return Ok(());
        }
        self.exporter
            .set_shared_collector(wanted.collector.as_deref().map(|fact| self.open(fact)).transpose()?)?;
        *applied = wanted;
        // The first request shows whether the collector works, also on a node that has nothing else to send.
        let greeting =
            skein_events::event(EventKind::NodeChange, format!("{} sends to this collector", self.node));
        self.exporter.event(Collectors::Shared, &greeting, None);
        Ok(())
    }

    fn open(&self, collector: &ClusterCollector) -> anyhow::Result<SharedCollector> {
        let ClusterCollector { url, app, service_name, sealed_headers } = collector.clone();
        let headers =
            header_map(&serde_json::from_slice(&self.data_key.open(COLLECTOR_CONTEXT, &sealed_headers)?)?)?;
        let app = app.map(|(app, name)| {
            let connector =
                BoundConnector { app, network: Arc::clone(&self.network), runtime: Handle::current() };
            CollectorApp { name, connector: Arc::new(connector) }
        });
        Ok(SharedCollector { url, headers, service_name, app })
    }

    pub(crate) async fn run(self, cancel: CancellationToken) {
        let mut states = self.cluster_store.watch();
        let following = async {
            loop {
                let wanted = self.wanted();
                let updated = self.update().map_err(|error| format!("{error:#}"));
                progress::record(&updated);
                if updated.is_err() {
                    // After a replacement of the keys, the node may get the new one later than the fact.
                    skein_clock::next_tick(skein_clock::IDLE_TICK).await;
                    continue;
                }
                while self.wanted() == wanted {
                    if states.changed().await.is_err() {
                        return std::future::pending::<()>().await;
                    }
                }
            }
        };
        cancel.run_until_cancelled(following).await;
    }
}

/// Connects to one app, whichever has its name now.
#[derive(Debug, Clone)]
struct BoundConnector {
    app: AppId,
    network: Arc<SetOnce<AppNetwork>>,
    /// On a server, the exporter's own thread has the lowest priority, and must not hold the locks of the edge.
    runtime: Handle,
}

impl AppConnector for BoundConnector {
    fn connect(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        let Self { app, network, runtime } = self.clone();
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let mut task = JoinSet::new();
        task.spawn_on(async move { network.wait().await.connect(app, &host, port).await }, &runtime);
        Box::pin(async move { task.join_next().await.ok_or(io::ErrorKind::Interrupted)?? })
    }
}

impl AppNetwork {
    async fn connect(&self, app: AppId, host: &str, port: u16) -> io::Result<Box<dyn Stream>> {
        let cluster_view = self.reader.load();
        let facts = &cluster_view.cluster_store;
        let app = facts.app(app).ok_or_else(|| {
            io::Error::other("its app was destroyed; run `skein telemetry set` again, or `unset`")
        })?;
        if host.ends_with(".flycast") {
            let address = facts.flycast_of(app.id).into_iter().next().ok_or_else(|| {
                io::Error::other(format!(
                    "it has no Flycast address; run `skein ips allocate-v6 --private -a {}`",
                    app.name
                ))
            })?;
            // The edge knows exports by this source, and does not trace them.
            let from = (sixpn::server(address.network), 0).into();
            return Ok(Box::new(self.edge.connect(from, (address.ip(), port).into()).await?));
        }
        let addresses = resolve(
            host,
            &QueryContext { network: app.network, cluster_view: &cluster_view, proximity: &*self.peers },
        );
        if addresses.is_empty() {
            return Err(io::Error::other(format!("no started Machine has the name {host}")));
        }
        let from = PrivateAddress { network: app.network, node: self.own, number: 0 };
        let addresses = Vec::from_iter(addresses.into_iter().map(|ip| SocketAddr::from((ip, port))));
        let stream = skein_tcp::connect_to_any(addresses, |to| self.router.connect(from, to)).await.map_err(
            |error| {
                if error.kind() != io::ErrorKind::ConnectionRefused {
                    return error;
                }
                io::Error::other(format!(
                    "{error}; the app has to listen on [::]:{port}, and its network policies to allow that"
                ))
            },
        )?;
        Ok(Box::new(stream))
    }
}

/// Makes no span, unlike a query. Without rotation all nodes prefer the same Machine, so a trace stays together.
fn resolve(host: &str, context: &QueryContext<'_>) -> Vec<Ipv6Addr> {
    let labels: Vec<&[u8]> = host.split('.').map(str::as_bytes).collect();
    let question = Question { name: &labels, kind: Kind::Aaaa, rotation: 0 };
    let Answer::Records { records, .. } = answer_private(&question, context) else { return Vec::new() };
    records.into_iter().filter_map(|data| if let Data::Aaaa(ip) = data { Some(ip) } else { None }).collect()
}
