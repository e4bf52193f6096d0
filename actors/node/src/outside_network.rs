//! Connections from Machines that the router of the private network does not carry itself: to this node's own servers,
//! to public and Flycast addresses of apps (served by this node's edge), to Machines of this node without a network of
//! their own, and to other hosts.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::extract::ConnectInfo;
use skein_cluster::local::LocalMachine;
use skein_cluster::{BoxFuture, ClusterViewReader, LocalReader, Peers, Upstream};
use skein_descriptors::{self as descriptors, DescriptorUse};
use skein_dns::{Dns, DnsClient, Transport};
use skein_edge::Edge;
use skein_http::ServerOptions;
use skein_model::cluster_view::ClusterView;
use skein_model::region::Regions;
use skein_model::sixpn::{FlowAddresses, PrivateAddress};
use skein_model::suspicion::Proximity;
use skein_model::udp::ServiceDatagram;
use skein_model::wire::OutboundDatagrams;
use skein_model::{MachineId, NodeNumber, relay, sixpn};
use skein_splice::Stream;
use skein_supervise::TaskGroup;
use skein_wireguard::{OutboundFlow, OutsideNetwork, SocketServer, UdpFlow};
use tokio::io::DuplexStream;

use super::egress::Egress;
use super::udp_flows::nat::Owner;
use super::udp_flows::{connected, service};

const DNS_PORT: u16 = 53;
/// The buffer of an in-process connection, in bytes for each direction.
const STREAM_BUFFER_BYTES: usize = 16 << 10;
/// How many of the nearest nodes a node without public ports asks to send for a UDP service.
const MAX_ASKED_EDGES: usize = 4;

/// Opens connections for Machines. Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct OutsideConnector {
    pub(super) own: NodeNumber,
    /// Connects Machines to other hosts.
    pub(super) egress: Egress,
    pub(super) dns: Dns,
    pub(super) reader: ClusterViewReader,
    /// Round-trip times and failure suspicion of the other nodes.
    pub(super) peers: Arc<Peers>,
    pub(super) regions: Arc<Regions>,
    pub(super) local: LocalReader,
    /// Owns the tasks that serve connections to the node's own servers.
    pub(super) tasks: TaskGroup,
    /// Set when the node begins to serve. Earlier connections are refused.
    pub(super) servers: Arc<OnceLock<NodeServers>>,
    /// Whether the node has `public_bind`.
    pub(super) has_public_ports: bool,
    pub(super) telemetry: skein_telemetry::Receiver,
}

#[derive(Debug)]
pub(super) struct NodeServers {
    pub(super) edge: Edge,
    pub(super) api: Router,
}

/// The other nodes as packets reach them: a link can be cut for packets while the backhaul still works.
struct PacketProximity<'a> {
    peers: &'a Peers,
    cut: &'a [NodeNumber],
}

impl Proximity for PacketProximity<'_> {
    fn rtt(&self, node: NodeNumber) -> Duration {
        self.peers.rtt(node)
    }

    fn suspect(&self, node: NodeNumber) -> bool {
        self.cut.contains(&node) || self.peers.suspect(node)
    }
}

/// The address at which servers see a caller. A Machine's IPv4 address is the same in every Machine, so its unique IPv6
/// address is used.
fn client_address(flow: OutboundFlow) -> SocketAddr {
    SocketAddr::new(flow.caller.address().into(), flow.addresses.from.port())
}

impl OutsideNetwork for OutsideConnector {
    fn cluster_view(&self) -> Arc<ClusterView> {
        self.reader.load()
    }

    fn is_machine_without_network(&self, machine: PrivateAddress) -> bool {
        self.machine(machine).is_some()
    }

    fn serves_flycast(&self, address: Ipv6Addr) -> bool {
        self.reader.load().cluster_store.flycast_at(address.into()).is_some()
    }

    fn is_proxied(&self, address: IpAddr) -> bool {
        self.reader.load().cluster_store.is_proxied_at(self.own, address)
    }

    fn names_of(&self, address: IpAddr) -> Arc<[String]> {
        self.dns.names_of(address)
    }

    fn relay_node(&self, to: NodeNumber, unreachable: &[NodeNumber]) -> Option<NodeNumber> {
        let seen = PacketProximity { peers: &self.peers, cut: unreachable };
        relay::via(&self.reader.load(), &seen, &self.regions, self.own, to)
    }

    fn resolve(&self, client: PrivateAddress, query: Vec<u8>) -> BoxFuture<'static, Option<Vec<u8>>> {
        let dns = self.dns.clone();
        Box::pin(async move { dns.answer(&query, DnsClient::Member(client), Transport::Udp).await })
    }

    fn connect(&self, flow: OutboundFlow) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        let this = self.clone();
        Box::pin(async move { this.open_connection(flow).await })
    }

    fn connect_socket(&self, flow: OutboundFlow) -> Option<BoxFuture<'static, io::Result<SocketServer>>> {
        if !self.leads_to_edge(flow) {
            return None;
        }
        let edge = self.servers.get()?.edge.clone();
        Some(Box::pin(async move {
            Ok(Box::new(edge.expect_socket(client_address(flow), flow.addresses.to).await?) as SocketServer)
        }))
    }

    fn permits_source(&self, machine: PrivateAddress, source: IpAddr) -> bool {
        self.egress.permits_source(self.machine_with_network(machine).map(|machine| machine.id), source)
    }

    fn respond(&self, edge: NodeNumber, response: ServiceDatagram) {
        if let Some(servers) = self.servers.get() {
            servers.edge.respond(edge, &response);
        }
    }

    fn open_udp(&self, flow: OutboundFlow) -> BoxFuture<'static, io::Result<Box<dyn UdpFlow>>> {
        let this = self.clone();
        Box::pin(async move {
            let OutboundFlow { caller, addresses: FlowAddresses { from, to } } = flow;
            if let Some(destination) = this.private_destination(to) {
                let (machine, to) = destination?;
                return connected::open(this.stand_in(caller, &machine, to).await?, to).await;
            }
            if let Some(flow) = this.open_from_service(flow).await? {
                return Ok(flow);
            }
            if this.is_proxied(to.ip()) {
                return connected::open(None, this.servers()?.edge.local_udp_address(to).await?).await;
            }
            this.egress.open_udp(this.egress_machine(caller)?, (Owner::Local(caller), from), to).await
        })
    }
}

impl OutsideConnector {
    /// Opens the flow from the app's public address, if it comes from the port of a UDP service. `None` if it does not,
    /// or if no node has the address, as in a testbed.
    async fn open_from_service(&self, flow: OutboundFlow) -> io::Result<Option<Box<dyn UdpFlow>>> {
        let FlowAddresses { from, to } = flow.addresses;
        let Some(machine) = self.machine_with_network(flow.caller) else { return Ok(None) };
        let facts = self.egress.cluster_store.state();
        let Some(public) =
            service::public_source(&facts, self.own, (machine.app, &machine.config), from.port(), to)
        else {
            return Ok(None);
        };
        if self.has_public_ports {
            // Just after a start the port is not open yet. The flow fails then, and the next datagram tries again.
            let edge = &self.servers.get().ok_or(io::ErrorKind::NetworkUnreachable)?.edge;
            // Behind NAT, only the cluster store knows that the address is this server's.
            if facts.addresses_of_node(self.own).contains(&to.ip()) && !edge.receives_at(to) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            return service::open(edge, machine.id, public, to).map(Some);
        }
        let cluster_view = self.reader.load();
        let others = cluster_view.nodes.iter().filter(|(number, node)| **number != self.own && node.alive);
        let mut others: Vec<NodeNumber> = others.map(|(number, _)| *number).collect();
        others.sort_by_key(|node| (self.peers.suspect(*node), self.peers.rtt(*node)));
        let relayed = OutboundDatagrams { machine: machine.id, from, to, is_service: true };
        for node in others.into_iter().take(MAX_ASKED_EDGES) {
            match self.egress.open_remote_udp(node, relayed).await {
                Ok(flow) => return Ok(Some(flow)),
                Err(error) => {
                    tracing::debug!(%node, %public, %to, %error, "a node does not send for a UDP service")
                }
            }
        }
        Ok(None)
    }

    /// The Machine of this node that has this address on an interface of its own.
    fn machine_with_network(&self, address: PrivateAddress) -> Option<Arc<LocalMachine>> {
        let address = address.address();
        let has_address = |machine: &&Arc<LocalMachine>| matches!(&machine.upstream, Upstream::Inside(own, _) if own.v6 == address);
        self.local.load().values().find(has_address).cloned()
    }

    /// Whether the destination is a Flycast address of the caller's network, or a public address of an app.
    fn leads_to_edge(&self, OutboundFlow { caller, addresses }: OutboundFlow) -> bool {
        let to = addresses.to.ip();
        let cluster_store = &self.reader.load().cluster_store;
        match sixpn::private_address(to) {
            Some(_) => cluster_store.flycast_at(to).is_some_and(|address| address.network == caller.network),
            None => cluster_store.is_proxied_at(self.own, to),
        }
    }

    async fn open_connection(&self, flow: OutboundFlow) -> io::Result<Box<dyn Stream>> {
        let caller = flow.caller;
        let from = client_address(flow);
        let to = flow.addresses.to;
        if to.ip() == sixpn::NAMESERVER || to.ip() == sixpn::server(caller.network) {
            return match to.port() {
                DNS_PORT => Ok(Box::new(self.serve_dns(caller))),
                sixpn::API_PORT => Ok(Box::new(serve_api(&self.tasks, self.servers()?.api.clone(), from))),
                port if sixpn::OTLP_PORTS.contains(&port) => Ok(Box::new(self.serve_telemetry(caller)?)),
                _ => Err(io::ErrorKind::ConnectionRefused.into()),
            };
        }
        if self.leads_to_edge(flow) {
            return Ok(Box::new(self.servers()?.edge.connect(from, to).await?));
        }
        if let Some(destination) = self.private_destination(to) {
            let (machine, to) = destination?;
            return Ok(match self.stand_in(caller, &machine, to).await? {
                Some(source) => {
                    Box::new(descriptors::connect_from(source, to, DescriptorUse::Machine).await?)
                }
                None => Box::new(machine.upstream.connect(to.into()).await?),
            });
        }
        Ok(self.egress.connect(self.egress_machine(caller)?, to).await?.stream)
    }

    /// The calling Machine, whose static egress addresses the connection must use if it has some. `None` if no Machine
    /// has any, and for users' laptops.
    ///
    /// # Errors
    /// If this node has no such Machine. It could have static addresses, and must not connect from another.
    fn egress_machine(&self, caller: PrivateAddress) -> io::Result<Option<MachineId>> {
        if caller.is_peer() || self.egress.cluster_store.state().egress().next().is_none() {
            return Ok(None);
        }
        let machine = self.machine_with_network(caller).ok_or(io::ErrorKind::HostUnreachable)?;
        Ok(Some(machine.id))
    }

    /// The source address of a connection to `server` if it is a server on this host (`--external`) and the caller
    /// has static egress addresses of a testbed. These are loopback addresses, which only such servers can see.
    ///
    /// # Errors
    /// If the node of the caller's addresses can't be reached.
    async fn stand_in(
        &self,
        caller: PrivateAddress,
        server: &LocalMachine,
        to: SocketAddr,
    ) -> io::Result<Option<IpAddr>> {
        let is_external = matches!(server.upstream, Upstream::External(_));
        if !is_external || !to.ip().is_loopback() || !to.is_ipv4() {
            return Ok(None);
        }
        match self.machine_id(caller) {
            Some(machine) => self.egress.check_stand_in(machine).await,
            None => Ok(None),
        }
    }

    /// The id of the Machine with this address, on any node.
    fn machine_id(&self, address: PrivateAddress) -> Option<MachineId> {
        let cluster_view = self.reader.load();
        let mut machines = cluster_view.nodes.get(&address.node)?.machines.iter();
        machines.find(|(_, machine)| machine.record.number == address.number).map(|(id, _)| *id)
    }

    fn servers(&self) -> io::Result<&NodeServers> {
        self.servers.get().ok_or_else(|| io::ErrorKind::ConnectionRefused.into())
    }

    /// The Machine of this node with the address `private_address`, if it runs without a network namespace of its own.
    fn machine(&self, private_address: PrivateAddress) -> Option<Arc<LocalMachine>> {
        let cluster_view = self.reader.load();
        let node = cluster_view.nodes.get(&self.own).filter(|_| private_address.node == self.own)?;
        let (id, machine) =
            node.machines.iter().find(|(_, machine)| machine.record.number == private_address.number)?;
        let app = cluster_view.cluster_store.app(machine.record.app)?;
        let local = self.local.load().get(id).map(Arc::clone)?;
        let inside = matches!(local.upstream, Upstream::Inside(..));
        (app.network == private_address.network && !inside).then_some(local)
    }

    /// The Machine and local address that serve a port of the private network. `None` if `to` is not a private address.
    fn private_destination(&self, to: SocketAddr) -> Option<io::Result<(Arc<LocalMachine>, SocketAddr)>> {
        let IpAddr::V6(ip) = to.ip() else { return None };
        let private_address = PrivateAddress::of(ip)?;
        let found = self.machine(private_address).and_then(|machine| {
            let at = machine.upstream.destination(to.port())?.address;
            Some((machine, at))
        });
        Some(found.ok_or_else(|| io::ErrorKind::ConnectionRefused.into()))
    }

    /// Receives the telemetry of a Machine of this node over an in-process connection.
    fn serve_telemetry(&self, caller: PrivateAddress) -> io::Result<DuplexStream> {
        let machine = self.machine_with_network(caller).or_else(|| self.machine(caller));
        let (client_end, server_end) = tokio::io::duplex(STREAM_BUFFER_BYTES);
        let is_served = machine.is_some_and(|machine| self.telemetry.serve(server_end, Some(machine.id)));
        if is_served { Ok(client_end) } else { Err(io::ErrorKind::ConnectionRefused.into()) }
    }

    /// Serves DNS over an in-process connection.
    fn serve_dns(&self, client: PrivateAddress) -> DuplexStream {
        let (client_end, server_end) = tokio::io::duplex(STREAM_BUFFER_BYTES);
        let dns = self.dns.clone();
        let shutdown = self.tasks.shutdown_token().clone();
        // The task ends when the client disconnects or is idle, and when the node shuts down.
        self.tasks.spawn(async move {
            let result = shutdown
                .run_until_cancelled(dns.serve_connection(server_end, DnsClient::Member(client)))
                .await;
            if let Some(Err(error)) = result {
                tracing::debug!(%error, "the DNS connection of a Machine failed");
            }
        });
        client_end
    }
}

/// Serves the API over an in-process connection until the node shuts down. The connection avoids this host's
/// loopback, because callers on loopback have more rights.
fn serve_api(tasks: &TaskGroup, api: Router, client: SocketAddr) -> DuplexStream {
    let (client_end, server_end) = tokio::io::duplex(STREAM_BUFFER_BYTES);
    let identify = move |request: &mut http::Request<_>| {
        request.extensions_mut().insert(ConnectInfo(client));
    };
    let shutdown = tasks.shutdown_token().clone();
    tasks.spawn(async move {
        let serving = skein_http::serve_connection(server_end, api, identify, ServerOptions::default());
        if let Some(Err(error)) = shutdown.run_until_cancelled(serving).await {
            tracing::debug!(%error, %client, "the connection of a Machine to the API failed");
        }
    });
    client_end
}
