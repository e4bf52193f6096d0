//! The packet router of a node: forwards, delivers, answers or drops each packet from the node's Machines, from
//! WireGuard peers and from other nodes.

mod packets;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use ractor::ActorRef;
use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_cluster::interface::{self, Interface, TcpFrame};
use skein_cluster::metrics::Families;
use skein_model::app_faults::{AppFault, Clearance};
use skein_model::dependency_use::DependencyUse;
use skein_model::event::{Dependency, Period};
use skein_model::policy::{Direction, RuleRef, Transport};
use skein_model::sixpn::{FlowAddresses, PrivateAddress};
use skein_model::udp::ServiceDatagram;
use skein_model::{MachineId, NodeNumber, sixpn};
use skein_splice::Stream;
use skein_supervise::{AddError, SupervisorMessage};
use tokio_util::sync::CancellationToken;

use crate::delivery::Delivery;
use crate::endpoints::TunnelRemote;
use crate::faults::{self, AppFaults};
use crate::flows::Flows;
use crate::hub::{HubLinks, Hubs, Namespaces};
use crate::kernel::{KernelTcp, TcpNamespace};
use crate::link_probes::LinkProbes;
use crate::mesh::Mesh;
use crate::outcome::{Outcome, OutcomeCounters};
use crate::outside::{OutboundFlow, OutsideNetwork};
use crate::packets::halves::Joiner;
use crate::packets::reassembly::Reassembler;
use crate::packets::reply;
use crate::peer_actor::PeerActors;
use crate::peers::{NodePeer, Peer};
use crate::policies::{Filters, Policies};
use crate::service_clients::ServiceClients;
use crate::size_probes::TunnelTest;

const DNS_PORT: u16 = 53;

/// The location of an address in a private network.
fn private_address(address: SocketAddr) -> Option<PrivateAddress> {
    sixpn::private_address(address.ip())
}

/// The parts of the router's work that the kernel takes over.
pub struct KernelPaths {
    /// Without it, TCP connections end in user space.
    pub tcp: Option<TcpNamespace>,
    /// Without it, the router forwards all packets between the Machines of this node.
    pub hubs: Option<Box<dyn Namespaces>>,
}

/// The packet router of a node. Clones share their state.
#[derive(Clone)]
pub struct PacketRouter(Arc<Inner>);

struct Inner {
    delivery: Arc<Delivery>,
    peer_actors: Arc<PeerActors>,
    probes: LinkProbes,
    flows: Flows,
    faults: Arc<AppFaults>,
    hubs: Arc<Hubs>,
    hub_links: Option<Arc<HubLinks>>,
    outside: Arc<dyn OutsideNetwork>,
    /// Fragments of datagrams that leave the private network.
    reassembler: Mutex<Reassembler>,
    /// Halves of packets from other nodes.
    joiner: Mutex<Joiner>,
    outcomes: OutcomeCounters,
    policies: Arc<Policies>,
    service_clients: ServiceClients,
    /// Cancelled by [`PacketRouter::open`].
    opened: CancellationToken,
}

impl fmt::Debug for PacketRouter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Delivery { here, mesh, .. } = &*self.0.delivery;
        f.debug_struct("PacketRouter").field("here", here).field("mesh", mesh).finish_non_exhaustive()
    }
}

impl PacketRouter {
    /// The router of node `here`. It carries nothing before [`Self::open`].
    ///
    /// # Errors
    /// If the runtime cannot watch the descriptors of the TCP namespace.
    ///
    /// # Panics
    /// Outside of a Tokio runtime, which runs connections and DNS queries.
    pub fn new(
        here: NodeNumber,
        mesh: Mesh,
        supervisor: ActorRef<SupervisorMessage>,
        outside: Arc<dyn OutsideNetwork>,
        paths: KernelPaths,
    ) -> io::Result<Self> {
        let mut namespace = paths.tcp;
        let kept = namespace.as_mut().map(|namespace| std::mem::take(&mut namespace.connections));
        let mesh = Arc::new(mesh);
        let peer_actors = Arc::new(PeerActors::new(supervisor, Arc::clone(&mesh)));
        let delivery = Arc::new(Delivery::new(here, mesh));
        let policies = Arc::<Policies>::default();
        let hubs = Arc::<Hubs>::default();
        let hub_links =
            paths.hubs.map(|maker| HubLinks::new(Arc::clone(&hubs), Arc::clone(&delivery), maker));
        let faults = Arc::new(AppFaults::new(Arc::clone(&delivery), Arc::clone(&outside), Arc::clone(&hubs)));
        let kernel =
            namespace.map(|namespace| KernelTcp::new(namespace, Arc::clone(&delivery), Arc::clone(&faults)));
        let inner = Inner {
            probes: LinkProbes::new(Arc::clone(&delivery), Arc::clone(&peer_actors), Arc::clone(&outside)),
            flows: Flows::new(
                Arc::clone(&delivery),
                Arc::clone(&outside),
                Arc::clone(&faults),
                Arc::clone(&policies),
                kernel.transpose()?.map(Arc::new),
            ),
            faults,
            hubs,
            hub_links: hub_links.map(Arc::new),
            delivery,
            peer_actors,
            outside,
            reassembler: Mutex::default(),
            joiner: Mutex::default(),
            outcomes: OutcomeCounters::default(),
            policies,
            service_clients: ServiceClients::default(),
            opened: CancellationToken::new(),
        };

        for connection in kept.into_iter().flatten() {
            if let Err(error) = inner.flows.resume(connection, inner.opened.clone()) {
                tracing::warn!(%error, "a connection of a Machine from before the restart is reset");
            }
        }
        Ok(Self(Arc::new(inner)))
    }

    /// Lets packets and connections pass. The filters of all Machines must be set.
    pub fn open(&self) {
        self.0.opened.cancel();
    }

    pub fn is_open(&self) -> bool {
        self.0.opened.is_cancelled()
    }

    /// Begins a handshake with each other node. One that still has a session with an earlier process of this node would
    /// lose its first packet.
    pub fn renew_sessions(&self) {
        let mesh = &self.0.delivery.mesh;
        mesh.nodes().into_iter().for_each(|node| mesh.initiate(TunnelRemote::Node(node)));
    }

    pub fn is_attached(&self, machine: PrivateAddress) -> bool {
        self.0.delivery.is_attached(machine)
    }

    /// Waits for [`Self::open`].
    pub async fn until_open(&self) {
        self.0.opened.cancelled().await;
    }

    /// Pauses the direct connections of Machines to other hosts, for the router of the next process, and accepts no new
    /// connections. Returns `None` if there are none.
    ///
    /// # Errors
    /// If no descriptor is free.
    pub async fn hand_over(&self) -> io::Result<Option<TcpNamespace>> {
        self.0.flows.hand_over().await
    }

    /// Resets the TCP connections that end at this node, and accepts no new ones. Their other ends would wait for a
    /// node that no longer knows them. Also removes the hubs, because packets are lost while the kernel does that by
    /// itself.
    pub async fn close(&self) {
        self.0.flows.close().await;
        let hubs = Arc::clone(&self.0.hubs);
        if let Err(error) = tokio::task::spawn_blocking(move || hubs.close()).await {
            tracing::warn!(%error, "the hubs end only with this process");
        }
    }

    /// The public key of this node's tunnels.
    pub fn public_key(&self) -> [u8; 32] {
        self.0.delivery.mesh.public()
    }

    /// Replaces the other nodes and the peers, each of which has an actor. Tunnels to the removed ones end at once.
    ///
    /// # Errors
    /// If an actor does not start.
    pub async fn set_endpoints(&self, nodes: &[NodePeer], peers: &[Peer]) -> Result<(), AddError> {
        self.0.delivery.peers.set(peers);
        self.0.delivery.set_names(nodes.iter().map(|node| (node.number, node.name.clone())).collect());
        let all = nodes.iter().map(NodePeer::entry).chain(peers.iter().map(Peer::entry));
        self.0.peer_actors.update(all.collect()).await
    }

    pub fn supervisor(&self) -> &ActorRef<SupervisorMessage> {
        self.0.peer_actors.supervisor()
    }

    /// Replaces the packet filters of this node's Machines. They also apply to open connections. Open connections to
    /// other hosts and to the node's own servers end at once if the new filters deny them.
    pub fn set_filters(&self, filters: Filters) {
        let inner = &self.0;
        let filtered = filters.keys().copied().collect();
        inner.policies.set(filters);
        inner.hubs.divert_machines(filtered);
        inner.flows.end_denied(|client, protocol, to| {
            let is_served = to.ip() == sixpn::NAMESERVER || to.ip() == sixpn::server(client.network);
            inner.policies.permits_opening(client, Some((protocol, to.port())))
                || (is_served && to.port() == DNS_PORT)
                || inner.outside.is_proxied(to.ip())
                // The Machine has accepted this connection, so its rules for `egress` do not apply.
                || private_address(to).is_some_and(|to| inner.is_own(to))
        });
    }

    /// Replaces the faults between apps. Returns when they have reset the connections that they break.
    ///
    /// # Errors
    /// If the connections of a Machine can't be listed.
    pub async fn set_faults(&self, faults: Vec<AppFault>) -> io::Result<()> {
        self.0.faults.set(faults).await
    }

    /// Records when this node's Machines use their dependencies, until a time in microseconds since 1970.
    pub fn record_calls_until(&self, until_us: u64) {
        self.0.faults.record_calls_until(until_us);
    }

    /// What [`Self::record_calls_until`] has recorded of a Machine.
    pub fn calls_of(&self, machine: MachineId) -> BTreeMap<Dependency, Vec<Period>> {
        self.0.faults.calls_of(machine)
    }

    /// Forgets which apps, hosts and ports this node's Machines have called, and records them for `time`.
    pub fn record_dependencies(&self, time: Duration) {
        self.0.faults.record_dependencies(time);
    }

    /// What [`Self::record_dependencies`] has recorded.
    pub fn used_dependencies(&self) -> Vec<DependencyUse> {
        self.0.faults.used_dependencies()
    }

    pub fn has_faults(&self) -> bool {
        self.0.faults.is_active()
    }

    /// Tells the faults between apps to which Machine the proxy leads a connection of another Machine. If a fault
    /// acts on this choice, the proxy has to wait for the returned future before it sends anything.
    pub fn on_proxied(
        &self,
        connection: FlowAddresses,
        target: MachineId,
    ) -> Option<BoxFuture<'static, Clearance>> {
        self.0.faults.on_proxied(connection, target)
    }

    /// Ends the connections of a Machine of this node to other hosts.
    pub fn end_outside_connections(&self, machine: PrivateAddress) {
        let inner = &self.0;
        inner.flows.end_denied(|client, _, to| {
            let is_private = private_address(to).is_some();
            client != machine
                || is_private
                || to.ip() == sixpn::NAMESERVER
                || inner.outside.is_proxied(to.ip())
        });
    }

    /// Gives the datagram of a client of a UDP service to a Machine of this node. Its responses go to the edge of node
    /// `edge`, which received the datagram. They are accepted until the flow was idle for the time `idle`.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if the Machine does not read its packets fast enough; others if it can't
    /// be reached.
    pub fn deliver_datagram(
        &self,
        machine: PrivateAddress,
        edge: NodeNumber,
        datagram: &ServiceDatagram,
        idle: Duration,
    ) -> io::Result<()> {
        let Inner { service_clients, delivery, .. } = &*self.0;
        let times = (clock::monotonic_ms(), idle);
        let packet = service_clients
            .packet_for_machine(machine, edge, datagram, times, |other| delivery.is_attached(other));
        let outcome = delivery.deliver(machine, &packet.ok_or(io::ErrorKind::InvalidInput)?);
        if outcome == Outcome::Delivered {
            return Ok(());
        }
        let is_full = outcome == Outcome::Full;
        let reason = if is_full { io::ErrorKind::WouldBlock } else { io::ErrorKind::HostUnreachable };
        Err(reason.into())
    }

    /// The packets that each rule of a policy has denied at this node.
    pub fn denied(&self) -> Vec<((RuleRef, Direction), u64)> {
        self.0.policies.denied()
    }

    /// Receives the packets of other nodes and of peers until cancelled.
    ///
    /// # Errors
    /// As [`Mesh::run`].
    pub async fn run(&self, cancel: CancellationToken) -> io::Result<()> {
        if cancel.run_until_cancelled(self.until_open()).await.is_none() {
            return Ok(());
        }
        let inner = &self.0;
        let receive = |remote, bytes: &[u8]| {
            inner.outcomes.add(match remote {
                TunnelRemote::Node(node) => inner.route_node_packet(node, bytes),
                TunnelRemote::Laptop(number) => match inner.delivery.peers.address(number) {
                    Some(peer) => {
                        inner.delivery.record_peer_packet(peer);
                        inner.route_client_packet(peer, bytes)
                    }
                    None => Outcome::Absent,
                },
            });
        };
        let route = |machine, bytes: &[u8]| inner.outcomes.add(inner.route_client_packet(machine, bytes));
        tokio::select! {
            () = inner.faults.release_held(route) => Ok(()),
            () = inner.probes.follow_handshakes() => Ok(()),
            ended = inner.delivery.mesh.run(receive, cancel) => {
                inner.probes.announce_closing();
                ended
            }
            () = inner.probes.run() => Ok(()),
            () = inner.peer_actors.follow_roaming() => Ok(()),
        }
    }

    pub fn has_tcp_namespace(&self) -> bool {
        self.0.flows.kernel.is_some()
    }

    /// Delivers the packets of the TCP namespace, and accepts its connections. Returns at once if there is none.
    ///
    /// # Errors
    /// If its interface can't be read.
    pub async fn run_tcp_namespace(&self) -> io::Result<()> {
        let Some(kernel) = &self.0.flows.kernel else { return Ok(()) };
        self.until_open().await;
        kernel.run().await
    }

    /// Opens a connection on behalf of a Machine of this node without a network of its own. Within the
    /// private network, its source is the Machine's private address.
    ///
    /// # Errors
    /// [`io::ErrorKind::ConnectionRefused`] if no program listens at `to`, the address is in another network,
    /// or a network policy of the destination denies the connection, [`io::ErrorKind::PermissionDenied`] if a
    /// network policy of the Machine denies it, and others if the address can't be reached.
    pub async fn connect(&self, from: PrivateAddress, to: SocketAddr) -> io::Result<Box<dyn Stream>> {
        self.until_open().await;
        let is_server = to.ip() == sixpn::NAMESERVER || to.ip() == sixpn::server(from.network);
        let remote = private_address(to).filter(|_| !is_server);
        let port = Some((Transport::Tcp, to.port()));
        let policies = &self.0.policies;
        let is_exempt = || (is_server && to.port() == DNS_PORT) || self.0.outside.is_proxied(to.ip());
        if !policies.permits_outbound(from, port, is_exempt) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        if remote.is_some_and(|remote| !policies.permits_accepting(remote, port)) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        match remote {
            Some(remote) if remote.network != from.network => Err(io::ErrorKind::ConnectionRefused.into()),
            Some(remote) if self.0.takes_packets(remote) => self.0.flows.connect(from, to).await,
            Some(_) | None => {
                let addresses = FlowAddresses { from: (from.address(), 0).into(), to };
                self.0.outside.connect(OutboundFlow { caller: from, addresses }).await
            }
        }
    }

    /// Tests whether packets of the full size pass the tunnel to another node.
    pub async fn test_tunnel(&self, to: NodeNumber) -> TunnelTest {
        self.0.probes.sizes.test(to).await
    }

    /// The metrics of the private network.
    pub fn metrics(&self) -> Families {
        let Inner { delivery, probes, outcomes, hubs, .. } = &*self.0;
        let in_hubs = hubs.counts();
        let in_hubs = [(Outcome::Delivered, in_hubs.delivered), (Outcome::Spoofed, in_hubs.spoofed)];
        let linked = hubs.linked_machines();

        let mut families = Families::default();
        families.counters(
            "skein_sixpn_packets",
            "Packets of the private network, by result.",
            outcomes.values(&in_hubs).map(|(end, count)| (vec![("end", end.to_string())], count)),
        );
        families.gauges(
            "skein_hub_machines",
            "Machines with a link to a hub, by who forwards their packets to other Machines of this node.",
            [("kernel", linked.direct), ("node", linked.diverted)]
                .map(|(path, count)| (vec![("path", path.to_owned())], count as f64)),
        );
        families.gauges(
            "skein_wireguard_one_way",
            "Nodes that receive no packets from this node.",
            probes.one_way_nodes().into_iter().map(|node| (vec![("to", node.to_string())], 1.0)),
        );
        families.gauges(
            "skein_wireguard_around",
            "Nodes that this node can't reach directly, with the node that relays packets to them.",
            delivery
                .relays()
                .iter()
                .map(|(node, via)| (vec![("to", node.to_string()), ("via", via.to_string())], 1.0)),
        );
        families.counters(
            "skein_wireguard_refused",
            "Datagrams that were refused: from unknown senders, not decryptable, or with IPv4 packets.",
            [(vec![], delivery.mesh.refused_count())],
        );
        if let Some(kernel) = &self.0.flows.kernel {
            families.gauges(
                "skein_kernel_tcp_connections",
                "Connections of Machines and peers that Linux's TCP ends at this node, until 5 s after their end.",
                [(vec![], kernel.entry_count() as f64)],
            );
        }
        self.0.faults.add_metrics(&mut families);
        families
    }

    /// Registers the interface of a Machine, until its last owner drops it.
    pub fn attach(&self, interface: &Arc<Interface>) {
        let Some(machine) = PrivateAddress::of(interface.address) else { return };
        self.0.delivery.attach(machine, interface);

        if let Some(links) = &self.0.hub_links {
            let this = self.clone();
            let route = move |from: &Interface, frame: &mut [u8]| {
                interface::route_frame(
                    frame,
                    |frame| this.route_frame(from, frame),
                    |packet| this.route(from, packet),
                )
            };
            links.add(machine, interface, Arc::new(route));
        }
    }

    pub fn route(&self, from: &Interface, packet: &[u8]) {
        if let Some(machine) = PrivateAddress::of(from.address) {
            let is_taken = self.0.faults.takes(machine, faults::Direction::Sent, packet);
            self.0.outcomes.add(if is_taken {
                Outcome::Fault
            } else {
                self.0.route_client_packet(machine, packet)
            });
        }
    }

    /// Passes a frame to another Machine of this node or to the TCP namespace, without splitting it. Returns `false` for
    /// any other destination, and during faults, which act on single packets.
    pub fn route_frame(&self, from: &Interface, frame: TcpFrame<'_>) -> bool {
        let Some(outcome) = self.0.route_local_frame(from.address, frame) else { return false };
        self.0.outcomes.add_many(outcome, frame.segments);
        true
    }

    /// Begins to reset a TCP connection of a Machine if it ended at an earlier process of this node, and returns whether
    /// it did. A reset needs the sequence number that the Machine expects (RFC 5961, section 3.2). So the Machine gets a
    /// segment that it answers with this number, and its answer is reset like any packet of an unknown connection.
    pub fn reset_if_stale(&self, interface: &Interface, connection: FlowAddresses) -> bool {
        let inner = &self.0;
        let Some(machine) = PrivateAddress::of(interface.address) else { return false };
        let is_served =
            connection.to.ip() == sixpn::NAMESERVER || connection.to.ip() == sixpn::server(machine.network);
        let is_stale = (is_served
            || private_address(connection.to).is_none_or(|to| !inner.takes_packets(to)))
            && !inner.flows.has_connection(machine, connection);
        if is_stale {
            inner
                .delivery
                .answer(machine, reply::stray_segment(connection.to, connection.from, fastrand::u32(..)));
        }
        is_stale
    }
}
