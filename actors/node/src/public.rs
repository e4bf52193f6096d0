//! Decides when the edge begins to serve clients, and, with `public_bind`, which ports it listens on: those that the
//! addresses and claims of apps lead to, as far as `app_ports` allows it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use skein_cluster::ClusterViewReader;
use skein_cluster::startup::{self, StartupPeers};
use skein_edge::Edge;
use skein_model::cluster_view::{AppView, ClusterView};
use skein_model::facts::{AddressKind, MAX_PUBLIC_PORTS};
use skein_model::service::PublicPort;
use skein_model::{AppName, NodeNumber, OrgId};
use skein_progress as progress;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::config::{AppPorts, NodeConfig};
use super::server_ports::{KeptPorts, SharedAddress};

/// The longest pause before a port that could not be opened is retried. A new cluster view ends the pause early.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// How long clients wait at most while the node learns of the other nodes' Machines.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Lets the edge accept clients' connections once this node knows the Machines of all live nodes, after
/// [`STARTUP_TIMEOUT`] at the latest.
pub(super) async fn accept_clients_after_startup(
    own: NodeNumber,
    reader: ClusterViewReader,
    peers: Arc<dyn StartupPeers>,
    edge: Edge,
) {
    let started = Instant::now();
    let complete = startup::until_complete(own, &reader, &peers, started + STARTUP_TIMEOUT);
    match complete.await {
        Ok(()) => tracing::info!(after = ?started.elapsed(), "clients are served"),
        Err(missing) => tracing::warn!(
            %missing,
            "clients are served although this node does not know all Machines yet; some apps may be refused"
        ),
    }
    edge.accept_clients();
}

/// Opens ports as apps get them, and closes those that no app has any more, until cancelled.
pub(super) async fn listen(
    own: NodeNumber,
    bind: IpAddr,
    config: Arc<NodeConfig>,
    edge: Edge,
    reader: ClusterViewReader,
    cancel: CancellationToken,
) {
    let mut versions = reader.watch();
    let mut logged = BTreeSet::new();
    let kept = KeptPorts::read(&config);
    loop {
        if edge.is_shutting_down().await {
            return cancel.cancelled().await;
        }
        versions.mark_unchanged();
        let mut problems = BTreeSet::new();
        let cluster_view = reader.load();
        let mut server = Server { bind, allowed: &config.app_ports, kept: &kept, shared: Vec::new() };
        if cluster_view.apps.keys().any(|app| cluster_view.cluster_store.claim_of(*app).is_some()) {
            // A server that loses its IPv6 route keeps the ports of its IPv4 address.
            for shared in SharedAddress::all(&cluster_view.cluster_store, own, bind) {
                match shared {
                    Ok(shared) => server.shared.push(shared),
                    Err(error) => _ = problems.insert(Problem::NoRoute(error.to_string())),
                }
            }
        }
        let tcp = server.tcp_listeners(&cluster_view, &mut problems);
        let udp = server.ports_to_open(&cluster_view, true, &mut problems);
        drop(cluster_view);
        for address in edge.retain_listeners(|address| tcp.contains(&address)).await {
            tracing::info!(%address, "a public TCP port is closed");
        }
        for address in edge
            .retain_public_udp(|public, local| udp.contains(&public) && server.local_udp(public) == local)
            .await
        {
            tracing::info!(%address, "a public UDP port is closed");
        }
        for address in tcp {
            problems.extend(
                progress::step("open a port", edge.listen(address))
                    .await
                    .err()
                    .map(|error| Problem::Bind("TCP", error.to_string())),
            );
        }
        for address in udp {
            let error = progress::step("open a port", edge.map_udp(address, Some(server.local_udp(address))))
                .await
                .err();
            problems.extend(error.map(|error| Problem::Bind("UDP", error.to_string())));
        }
        problems.difference(&logged).for_each(|problem| tracing::error!("{problem}"));
        problems.first().map_or_else(progress::succeeded, progress::failed);
        logged = problems;
        let changed = tokio::time::timeout(RETRY_INTERVAL, versions.changed());
        tokio::select! {
            () = cancel.cancelled() => return,
            changed = changed => if matches!(changed, Ok(Err(_))) { return },
        }
    }
}

/// Why clients can't reach a port of an app.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
enum Problem {
    #[error(
        "no client can reach a {0} port: {1}; is another program there? Below 1024 a node that is not root needs \
         CAP_NET_BIND_SERVICE"
    )]
    Bind(&'static str, String),
    #[error("port {1} of app {0} stays closed; list it in `app_ports` of node.toml to open it")]
    NotAllowed(AppName, u16),
    #[error("port {1} of app {0} stays closed: this server keeps it for itself")]
    Kept(AppName, PublicPort),
    #[error(
        "claimed ports stay closed at {0}; are the `public_addresses` of node.toml those of this server?"
    )]
    NoRoute(String),
    #[error(
        "apps have more than {MAX_PUBLIC_PORTS} public ports of one protocol; {0} and further ones stay closed"
    )]
    TooMany(SocketAddr),
}

/// The ports of each organization with their addresses, the lowest port first.
type PortsByOrg = BTreeMap<OrgId, BTreeSet<(u16, IpAddr)>>;

/// What the choice of ports needs to know of this server. The methods add to `problems` why other ports stay closed.
struct Server<'a> {
    bind: IpAddr,
    allowed: &'a AppPorts,
    kept: &'a KeptPorts,
    shared: Vec<SharedAddress>,
}

impl Server<'_> {
    fn local_udp(&self, public: SocketAddr) -> SocketAddr {
        let shared = self.shared.iter().find(|shared| shared.public == public.ip());
        shared.map_or(public, |shared| shared.local(PublicPort::Udp(public.port())))
    }

    fn tcp_listeners(
        &self,
        cluster_view: &ClusterView,
        problems: &mut BTreeSet<Problem>,
    ) -> BTreeSet<SocketAddr> {
        let mut wanted = self.ports_to_open(cluster_view, false, problems);
        let at_bind = |port| SocketAddr::new(self.bind, port);
        // A certificate authority connects to these ports also for an app that has only others.
        if cluster_view.cluster_store.hostnames().any(|hostname| hostname.acme) {
            wanted
                .extend([80, 443].into_iter().filter(|port| self.allowed.allows(*port, false)).map(at_bind));
        }
        // A listener for all addresses also serves the claim of its port.
        let is_needed =
            |address: &SocketAddr| address.ip() == self.bind || !wanted.contains(&at_bind(address.port()));
        wanted.iter().copied().filter(is_needed).collect()
    }

    /// The ports of one protocol that apps have and may have: for TCP with local addresses, and for UDP with public ones.
    fn ports_to_open(
        &self,
        cluster_view: &ClusterView,
        is_udp: bool,
        problems: &mut BTreeSet<Problem>,
    ) -> BTreeSet<SocketAddr> {
        let facts = &cluster_view.cluster_store;
        let mut dedicated = BTreeMap::<_, BTreeSet<_>>::new();
        for address in facts.addresses() {
            if address.kind != AddressKind::SharedV4 && facts.is_reachable(address.ip) {
                dedicated.entry(address.app).or_default().insert(if is_udp { address.ip } else { self.bind });
            }
        }
        let mut by_org = PortsByOrg::new();
        let mut tenants = BTreeMap::new();
        for view in cluster_view.apps.values() {
            let org = view.app.org;
            let is_tenant = *tenants.entry(org).or_insert_with(|| facts.is_tenant(org));
            let own = dedicated.remove(&view.app.id).unwrap_or_default();
            let ports = self.ports_of_app(cluster_view, view, &own, is_udp, problems);
            let (allowed, refused): (Vec<_>, _) =
                ports.into_iter().partition(|(port, _)| self.allowed.allows(*port, is_tenant));
            problems
                .extend(refused.first().map(|(port, _)| Problem::NotAllowed(view.app.name.clone(), *port)));
            let of_org = by_org.entry(org).or_default();
            for port in allowed {
                of_org.insert(port);
                // One more than can be opened shows that there are too many.
                if of_org.len() > MAX_PUBLIC_PORTS + 1 {
                    of_org.pop_last();
                }
            }
        }
        let (open, first_closed) = share(&by_org);
        problems.extend(first_closed.map(Problem::TooMany));
        open
    }

    /// `own` are the addresses at which the app has all its ports.
    fn ports_of_app(
        &self,
        cluster_view: &ClusterView,
        view: &AppView,
        own: &BTreeSet<IpAddr>,
        is_udp: bool,
        problems: &mut BTreeSet<Problem>,
    ) -> Vec<(u16, IpAddr)> {
        let facts = &cluster_view.cluster_store;
        let mut ports = Vec::new();
        if own.is_empty() && !facts.uses_shared(view.app.id) {
            return ports;
        }
        for range in view.ports().into_iter().filter(|range| range.is_udp == is_udp) {
            for port in range.ports() {
                ports.extend(own.iter().map(|ip| (port.number(), *ip)));
                if facts.check_shared_port(view.app.id, port, range.chain).is_err() {
                    continue;
                }
                if range.is_by_name() {
                    ports.push((port.number(), self.bind));
                } else if self.kept.check(port).is_err() {
                    problems.insert(Problem::Kept(view.app.name.clone(), port));
                } else {
                    let ip =
                        |shared: &SharedAddress| if is_udp { shared.public } else { shared.local(port).ip() };
                    ports.extend(self.shared.iter().map(|shared| (port.number(), ip(shared))));
                }
            }
        }
        ports
    }
}

/// Chooses at most [`MAX_PUBLIC_PORTS`] ports, and returns them with the first one that stays closed. The organizations take
/// turns, each with its lowest port, so that one with many ports closes none of one with few.
fn share(by_org: &PortsByOrg) -> (BTreeSet<SocketAddr>, Option<SocketAddr>) {
    let turns: BTreeSet<_> = by_org.values().flat_map(|ports| ports.iter().enumerate()).collect();
    let mut open = BTreeSet::new();
    for address in turns.into_iter().map(|(_, (port, ip))| SocketAddr::new(*ip, *port)) {
        if open.len() == MAX_PUBLIC_PORTS && !open.contains(&address) {
            return (open, Some(address));
        }
        open.insert(address);
    }
    (open, None)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::ops::RangeInclusive;

    use super::*;

    /// The open ports and the first closed one, if each organization has one of the ranges.
    fn shared(ranges: &[RangeInclusive<u16>]) -> (Vec<u16>, Option<u16>) {
        let ports = |range: &RangeInclusive<u16>| {
            range.clone().map(|port| (port, Ipv4Addr::LOCALHOST.into())).collect()
        };
        let by_org = (1..).zip(ranges).map(|(org, range)| (OrgId(ulid::Ulid(org)), ports(range))).collect();
        let (open, first_closed) = share(&by_org);
        (open.iter().map(SocketAddr::port).collect(), first_closed.map(|address| address.port()))
    }

    #[test]
    fn organization_with_too_many_ports_closes_only_its_own() {
        let (open, first_closed) = shared(&[1..=1_001, 5_432..=5_432]);
        assert_eq!(open, (1..=999).chain([5_432]).collect::<Vec<_>>());
        assert_eq!(first_closed, Some(1_000));
    }

    #[test]
    fn no_port_is_closed_up_to_the_maximum() {
        let (open, first_closed) = shared(&[1..=1_000, 1..=1_000]);
        assert_eq!((open.len(), first_closed), (MAX_PUBLIC_PORTS, None));
    }
}
