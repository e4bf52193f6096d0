//! TCP connections, UDP flows and DNS queries between Machines or peers and this node, which handles them
//! itself or carries them out of the private network. Each is a task of its own.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use skein_cluster::BoxFuture;
use skein_descriptors::DescriptorShortage;
use skein_model::policy::Transport;
use skein_model::sixpn::{FlowAddresses, PrivateAddress};
use skein_splice::{Stream, splice};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::delivery::Delivery;
use crate::faults::AppFaults;
use crate::flow_table::{FlowDelivery, FlowEntry, FlowTable, Protocol};
use crate::kernel::{self, Connection, KeptConnection, KernelTcp, TcpNamespace};
use crate::outcome::Outcome;
use crate::outside::{OutboundFlow, OutsideNetwork, SocketServer, UdpEvent, UdpFlow};
use crate::packets::reply;
use crate::policies::Policies;
use crate::stack::{self, Opening};

/// The first local port of connections that this node opens.
const FIRST_PORT: u16 = 32_768;
/// How many local ports are tried.
const MAX_PORT_TRIES: usize = 16;
/// How long the other end may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// A UDP flow ends after this time without a datagram. RFC 4787, section 4.3, asks for at least two minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a connection of the previous process waits for its Machine after the router has opened, and how often it looks.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(10);
const ADOPTION_INTERVAL: Duration = Duration::from_millis(10);
/// The connections that may have wide buffers at once. They take up to 128 MiB together.
const MAX_WIDE_CONNECTIONS: usize = 32;

/// Waits until the table has ended a flow in the namespace. Only repeated SYNs from before its handshake are queued.
async fn until_ended(mut packets: mpsc::Receiver<Vec<u8>>) {
    while packets.recv().await.is_some() {}
}

/// What continues the connection of a client.
enum Server {
    Stream(Box<dyn Stream>),
    Socket(Arc<KernelTcp>, SocketServer),
}

/// Opens flows. Clones share them.
#[derive(Clone)]
pub(crate) struct Flows {
    table: FlowTable,
    delivery: Arc<Delivery>,
    outside: Arc<dyn OutsideNetwork>,
    faults: Arc<AppFaults>,
    policies: Arc<Policies>,
    /// Ends the connections that clients open. Without it, and for those that this node opens, [`stack`] does.
    pub(crate) kernel: Option<Arc<KernelTcp>>,
    runtime: Handle,
    /// Tracks the TCP connections that exchange packets. It is closed when the node shuts down.
    connections: TaskTracker,
    wide_connections: Arc<Semaphore>,
}

impl Flows {
    /// # Panics
    /// Outside of a Tokio runtime, which runs the flows.
    pub(crate) fn new(
        delivery: Arc<Delivery>,
        outside: Arc<dyn OutsideNetwork>,
        faults: Arc<AppFaults>,
        policies: Arc<Policies>,
        kernel: Option<Arc<KernelTcp>>,
    ) -> Self {
        Self {
            table: FlowTable::default(),
            delivery,
            outside,
            faults,
            policies,
            kernel,
            runtime: Handle::current(),
            connections: TaskTracker::new(),
            wide_connections: Arc::new(Semaphore::new(MAX_WIDE_CONNECTIONS)),
        }
    }

    /// Ends all flows, and returns when the clients of TCP connections were sent a reset.
    pub(crate) async fn close(&self) {
        self.connections.close();
        self.table.retain(|_, _, _| false);
        self.connections.wait().await;
        if let Some(kernel) = &self.kernel
            && let Err(error) = kernel.flush().await
        {
            tracing::warn!(%error, "some connections of Machines were not reset");
        }
    }

    /// Accepts no further connections, and pauses those that the next process can continue. `None` if there are none.
    pub(crate) async fn hand_over(&self) -> io::Result<Option<TcpNamespace>> {
        let Some(kernel) = &self.kernel else { return Ok(None) };
        self.connections.close();
        Ok(Some(kernel.hand_over().await?).filter(|namespace| !namespace.connections.is_empty()))
    }

    /// Continues a connection of the previous process, once `opened` tells that the policies are known.
    ///
    /// # Errors
    /// If this process has no room for it.
    pub(crate) fn resume(&self, kept: KeptConnection, opened: CancellationToken) -> io::Result<()> {
        let OutboundFlow { caller, addresses } = kept.flow;
        let connection = Connection::resume(self.kernel.as_ref().ok_or(io::ErrorKind::Unsupported)?, kept)?;
        let source = connection.source()?;
        let (entry, packets) =
            self.table.open(caller, Protocol::Tcp, addresses).ok_or_else(DescriptorShortage::error)?;
        let share = entry.take_share().ok_or_else(DescriptorShortage::error)?;

        let this = self.clone();
        self.runtime.spawn(self.track(entry, async move {
            let _share = share;
            let admitted = async {
                opened.cancelled().await;
                Ok(timeout(ADOPTION_TIMEOUT, this.until_adopted(caller, source)).await?)
            };
            if let Err(error) = connection.run(admitted, until_ended(packets)).await {
                tracing::debug!(from = %caller.address(), to = %addresses.to, %error, "a connection failed");
            }
        }));
        Ok(())
    }

    /// Waits until this process has the interface of a Machine, and knows that it may still connect from `source`.
    async fn until_adopted(&self, machine: PrivateAddress, source: Option<IpAddr>) {
        let is_permitted = || source.is_none_or(|source| self.outside.permits_source(machine, source));
        while !(self.delivery.is_attached(machine) && is_permitted()) {
            tokio::time::sleep(ADOPTION_INTERVAL).await;
        }
    }

    /// Whether [`Self::close`] or [`Self::hand_over`] was called.
    pub(crate) fn is_closed(&self) -> bool {
        self.connections.is_closed()
    }

    pub(crate) fn has_connection(&self, client: PrivateAddress, addresses: FlowAddresses) -> bool {
        self.table.contains(client, Protocol::Tcp, addresses)
    }

    /// Ends the flows for which `is_permitted` returns `false`. The arguments are the client, the protocol
    /// and the destination.
    pub(crate) fn end_denied(&self, is_permitted: impl Fn(PrivateAddress, Transport, SocketAddr) -> bool) {
        self.table.retain(is_permitted);
    }

    /// Passes a packet, or the payload of a datagram, to its flow.
    pub(crate) fn pass(
        &self,
        client: PrivateAddress,
        protocol: Protocol,
        addresses: FlowAddresses,
        bytes: &[u8],
    ) -> FlowDelivery {
        self.table.pass(client, protocol, addresses, bytes)
    }

    /// Opens a connection that a client begins with the packet `first`; `false` if the client has too many
    /// connections, or this one is open already.
    pub(crate) fn open_tcp(&self, client: PrivateAddress, addresses: FlowAddresses, first: Vec<u8>) -> bool {
        let Some((entry, packets)) = self.table.open(client, Protocol::Tcp, addresses) else { return false };
        // The socket in the namespace is a second descriptor.
        let share = match self.kernel.as_ref().map(|_| entry.take_share()) {
            Some(None) => return false,
            share => share.flatten(),
        };

        let flow = OutboundFlow { caller: client, addresses };
        let connecting = self.connect_server(flow);
        let this = self.clone();
        self.runtime.spawn(async move {
            let _share = share;
            let connected = timeout(CONNECT_TIMEOUT, connecting).await;
            let carried = match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(Server::Stream(server)) => this.carry(flow, &first, (entry, packets), server).await,
                // The client repeats its SYN, and the next process of this node gets it.
                Ok(Server::Socket(..)) if this.is_closed() => Err(io::ErrorKind::ConnectionAborted.into()),
                Ok(Server::Socket(kernel, server)) => {
                    this.track(entry, kernel::lend(&kernel, flow, &first, server, until_ended(packets))).await
                }
                Err(error) => Err(this.refuse(client, &first, error)),
            };
            if let Err(error) = carried {
                tracing::debug!(from = %client.address(), to = %addresses.to, %error, "a connection failed");
            }
        });
        true
    }

    fn connect_server(&self, flow: OutboundFlow) -> BoxFuture<'static, io::Result<Server>> {
        if let Some(kernel) = self.kernel.clone()
            && let Some(connecting) = self.outside.connect_socket(flow)
        {
            return Box::pin(async { Ok(Server::Socket(kernel, connecting.await?)) });
        }
        let connecting = self.outside.connect(flow);
        Box::pin(async { connecting.await.map(Server::Stream) })
    }

    /// Tells a client why the connection that it began with the packet `first` was not opened. Returns `error`.
    fn refuse(&self, client: PrivateAddress, first: &[u8], error: io::Error) -> io::Error {
        let is_refused = error.kind() == io::ErrorKind::ConnectionRefused;
        self.delivery.answer(client, if is_refused { reply::reset(first) } else { reply::no_route(first) });
        error
    }

    /// Accepts a client's connection, and continues it in `server`.
    async fn carry(
        &self,
        flow: OutboundFlow,
        first: &[u8],
        (entry, packets): (FlowEntry, mpsc::Receiver<Vec<u8>>),
        mut server: Box<dyn Stream>,
    ) -> io::Result<()> {
        if self.is_closed() {
            // The client repeats its SYN, and the next process of this node gets it.
            server.set_reset_on_drop(true);
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        if let Some(kernel) = &self.kernel {
            return self.track(entry, kernel::carry(kernel, flow, first, server, until_ended(packets))).await;
        }
        let OutboundFlow { caller, addresses } = flow;
        let opening = Opening::Accept(first.to_vec());
        let opened = stack::open(addresses, opening, packets, self.sender(caller), self.wide_buffers(caller));
        let (stream, driver) = opened.map_err(|error| self.refuse(caller, first, error))?;
        let ((), spliced) = tokio::join!(self.track(entry, driver), splice(stream, server));
        spliced
    }

    /// The permit for wide buffers, if the other end is not on this node and one is left.
    fn wide_buffers(&self, other: PrivateAddress) -> Option<OwnedSemaphorePermit> {
        if !other.is_peer() && other.node == self.delivery.here {
            return None;
        }
        Arc::clone(&self.wide_connections).try_acquire_owned().ok()
    }

    /// The function by which a TCP stack sends its packets to a client.
    fn sender(&self, client: PrivateAddress) -> impl Fn(&[u8]) -> bool + Send + use<> {
        let faults = Arc::clone(&self.faults);
        move |bytes: &[u8]| faults.deliver(client, bytes) != Outcome::Absent
    }

    /// Runs the future that exchanges the packets of a connection, and keeps its flow in the table meanwhile.
    fn track<D: Future>(&self, entry: FlowEntry, driver: D) -> impl Future<Output = D::Output> + use<D> {
        self.connections.track_future(async move {
            let _entry = entry;
            driver.await
        })
    }

    /// Opens a connection from this node, or from one of its Machines without a network of its own, to a Machine
    /// or peer that takes packets.
    pub(crate) async fn connect(&self, from: PrivateAddress, to: SocketAddr) -> io::Result<Box<dyn Stream>> {
        let IpAddr::V6(ip) = to.ip() else { return Err(io::ErrorKind::InvalidInput.into()) };
        let remote = PrivateAddress::of(ip).ok_or(io::ErrorKind::InvalidInput)?;
        let opened = (0..MAX_PORT_TRIES).find_map(|_| {
            let port = fastrand::u16(FIRST_PORT..);
            let addresses = FlowAddresses { from: to, to: (from.address(), port).into() };
            Some((addresses, self.table.open(remote, Protocol::Tcp, addresses)?))
        });
        let (addresses, (entry, packets)) = opened.ok_or(io::ErrorKind::AddrInUse)?;
        let (stream, driver) = stack::open(
            addresses,
            Opening::Connect,
            packets,
            self.sender(remote),
            self.wide_buffers(remote),
        )?;
        self.runtime.spawn(self.track(entry, driver));
        timeout(CONNECT_TIMEOUT, stream.accepted()).await.map_err(|_| io::ErrorKind::TimedOut)??;
        Ok(Box::new(stream))
    }

    /// Opens a UDP flow. `payload` is that of its first datagram, which came in `packet`. Returns `false` if
    /// the limit of flows is reached.
    pub(crate) fn open_udp(
        &self,
        client: PrivateAddress,
        addresses: FlowAddresses,
        payload: Vec<u8>,
        packet: Vec<u8>,
    ) -> bool {
        let Some((entry, datagrams)) = self.table.open(client, Protocol::Udp, addresses) else {
            return false;
        };
        let flow = OutboundFlow { caller: client, addresses };
        let opening = self.outside.open_udp(flow);
        let this = self.clone();
        self.runtime.spawn(async move {
            let exchanged = match opening.await {
                Ok(outer) => this.relay(flow, outer, (&payload, &packet), datagrams, &entry).await,
                Err(error) => Err(error),
            };
            let answer = match exchanged {
                Ok(()) => None,
                Err(error) => {
                    tracing::debug!(from = %client.address(), to = %addresses.to, %error, "a UDP flow failed");
                    let is_refused = error.kind() == io::ErrorKind::ConnectionRefused;
                    if is_refused { reply::no_port(&packet) } else { reply::no_route(&packet) }
                }
            };
            this.delivery.answer(client, answer);
        });
        true
    }

    /// Carries datagrams in both directions until none has arrived for [`IDLE_TIMEOUT`], or the flow is evicted
    /// from the table. ICMP errors quote the first packet, and do not end the flow (RFC 4787, REQ-12).
    async fn relay(
        &self,
        OutboundFlow { caller, addresses }: OutboundFlow,
        mut outer: Box<dyn UdpFlow>,
        (first_payload, first_packet): (&[u8], &[u8]),
        mut datagrams: mpsc::Receiver<Vec<u8>>,
        entry: &FlowEntry,
    ) -> io::Result<()> {
        outer.send(first_payload).await?;
        loop {
            let event = tokio::select! {
                next = datagrams.recv() => {
                    let Some(payload) = next else { return Ok(()) };
                    outer.send(&payload).await?;
                    continue;
                }
                event = outer.receive() => event?,
                () = tokio::time::sleep(IDLE_TIMEOUT) => return Ok(()),
            };
            let own_port = Some((Transport::Udp, addresses.from.port()));
            let packet = match event {
                // For the Machine's policies, another port of the destination begins a flow of its own.
                UdpEvent::Datagram { other_port: Some(_), .. }
                    if !self.policies.permits_accepting(caller, own_port) =>
                {
                    None
                }
                UdpEvent::Datagram { other_port, payload } => {
                    entry.touch();
                    let sender =
                        SocketAddr::new(addresses.to.ip(), other_port.unwrap_or(addresses.to.port()));
                    reply::datagram(sender, addresses.from, &payload)
                }
                UdpEvent::Refused => reply::no_port(first_packet),
                UdpEvent::Unreachable => reply::no_route(first_packet),
            };
            // The packet may exceed the MTU of the private network. The interfaces of Machines accept it.
            if packet.is_some_and(|packet| self.faults.deliver(caller, &packet) == Outcome::Absent) {
                return Ok(());
            }
        }
    }

    /// Answers a DNS query; `false` if too many of the client are being answered. The client repeats the
    /// query then.
    pub(crate) fn query(&self, client: PrivateAddress, addresses: FlowAddresses, query: Vec<u8>) -> bool {
        let Some(entry) = self.table.count_query(client) else { return false };
        let answering = self.outside.resolve(client, query);
        let delivery = Arc::clone(&self.delivery);
        // The answer has a deadline, so the task ends.
        self.runtime.spawn(async move {
            let _entry = entry;
            let answer =
                answering.await.and_then(|answer| reply::datagram(addresses.to, addresses.from, &answer));
            delivery.answer(client, answer);
        });
        true
    }
}
