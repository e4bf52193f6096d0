//! Decides when the edge begins to serve clients, and, with `public_bind`, which ports it listens on: every port of an
//! app that has a public address, as far as `app_ports` allows it. Datagrams are received at the app's own addresses
//! only, since a datagram to a shared address names no app.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use skein_cluster::SnapshotReader;
use skein_cluster::startup::{self, StartupPeers};
use skein_edge::Edge;
use skein_model::facts::{Address, AddressKind};
use skein_model::machine::Service;
use skein_model::snapshot::Snapshot;
use skein_model::{AppName, NodeNumber, OrgId};
use skein_supervise::progress;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::config::AppPorts;

/// The maximum number of ports that are opened for TCP, and as many for UDP.
const MAX_PORTS: usize = 1_000;
/// The longest pause before a port that could not be opened is retried. A new snapshot ends the pause early.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// How long clients wait at most while the node learns of the other nodes' Machines.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Lets the edge accept clients' connections once this node knows the Machines of all live nodes, after
/// [`STARTUP_TIMEOUT`] at the latest.
pub(super) async fn accept_clients_after_startup(
    own: NodeNumber,
    reader: SnapshotReader,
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
    bind: IpAddr,
    allowed: AppPorts,
    edge: Edge,
    reader: SnapshotReader,
    cancel: CancellationToken,
) {
    let mut versions = reader.watch();
    let mut logged = BTreeSet::new();
    loop {
        if edge.is_shutting_down().await {
            return cancel.cancelled().await;
        }
        versions.mark_unchanged();
        let mut problems = BTreeSet::new();
        let (tcp, udp) = {
            let snapshot = reader.load();
            let mut ports = |protocol| ports_to_open(&snapshot, protocol, &allowed, &mut problems);
            (ports(Protocol::Tcp(bind)), ports(Protocol::Udp))
        };
        for address in edge.retain_listeners(|address| tcp.contains(&address)).await {
            tracing::info!(%address, "a public TCP port is closed");
        }
        for address in edge.retain_public_udp(|address| udp.contains(&address)).await {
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
            let error = progress::step("open a port", edge.map_udp(address, Some(address))).await.err();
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
    #[error("apps have more than {MAX_PORTS} public ports of one protocol; {0} and further ones stay closed")]
    TooMany(SocketAddr),
}

#[derive(Debug, Clone, Copy)]
enum Protocol {
    /// TCP, with one listener at this address for all apps.
    Tcp(IpAddr),
    Udp,
}

impl Protocol {
    /// The address at which the node listens for a public address; `None` if it can't.
    fn local_ip(self, public: &Address) -> Option<IpAddr> {
        match self {
            Self::Tcp(bind) => Some(bind),
            Self::Udp => (public.kind != AddressKind::SharedV4).then_some(public.ip),
        }
    }

    fn is_used_by(self, service: &Service) -> bool {
        match self {
            Self::Tcp(_) => service.is_tcp(),
            Self::Udp => service.is_udp(),
        }
    }
}

/// The ports of each organization with their local addresses, the lowest port first.
type PortsByOrg = BTreeMap<OrgId, BTreeSet<(u16, IpAddr)>>;

/// The local addresses and ports that apps have and may have. Adds the reasons for which others stay closed to
/// `problems`.
fn ports_to_open(
    snapshot: &Snapshot,
    protocol: Protocol,
    allowed: &AppPorts,
    problems: &mut BTreeSet<Problem>,
) -> BTreeSet<SocketAddr> {
    let registry = &snapshot.registry;
    let apps: BTreeSet<_> =
        registry.addresses().filter_map(|address| Some((address.app, protocol.local_ip(address)?))).collect();
    let (mut by_org, mut tenants) = (PortsByOrg::new(), BTreeMap::new());
    for (view, ip) in apps.into_iter().filter_map(|(app, ip)| Some((snapshot.apps.get(&app)?, ip))) {
        let org = view.app.org;
        let is_tenant = *tenants.entry(org).or_insert_with(|| registry.is_tenant(org));
        let configs = view.machines.values().filter_map(|machine| machine.last_config());
        let services =
            configs.flat_map(|config| &config.services).filter(|service| protocol.is_used_by(service));
        // The Machines of an app usually have the same ports.
        let ranges: BTreeSet<_> =
            services.flat_map(|service| &service.ports).map(|port| port.range().into_inner()).collect();
        let ports = || ranges.iter().flat_map(|(first, last)| *first..=*last);
        if let Some(port) = ports().find(|port| !allowed.allows(*port, is_tenant)) {
            problems.insert(Problem::NotAllowed(view.app.name.clone(), port));
        }
        let of_org = by_org.entry(org).or_default();
        for port in ports().filter(|port| allowed.allows(*port, is_tenant)) {
            of_org.insert((port, ip));
            // One more than can be opened shows that there are too many.
            if of_org.len() > MAX_PORTS + 1 {
                of_org.pop_last();
            }
        }
    }
    let (open, first_closed) = share(&by_org);
    problems.extend(first_closed.map(Problem::TooMany));
    open
}

/// Chooses at most [`MAX_PORTS`] ports, and returns them with the first one that stays closed. The organizations take
/// turns, each with its lowest port, so that one with many ports closes none of one with few.
fn share(by_org: &PortsByOrg) -> (BTreeSet<SocketAddr>, Option<SocketAddr>) {
    let turns: BTreeSet<_> = by_org.values().flat_map(|ports| ports.iter().enumerate()).collect();
    let mut open = BTreeSet::new();
    for address in turns.into_iter().map(|(_, (port, ip))| SocketAddr::new(*ip, *port)) {
        if open.len() == MAX_PORTS && !open.contains(&address) {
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
        assert_eq!((open.len(), first_closed), (MAX_PORTS, None));
    }
}
