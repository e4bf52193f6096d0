//! Translates the addresses of datagrams between Machines and other hosts, as RFC 4787 asks of a NAT.
//!
//! A socket of a Machine has one *mapping*: a socket of this node, whose port all destinations see (REQ-1). The mapping
//! lasts as long as one of its flows. It takes datagrams from every port of the addresses that its flows lead to, and
//! from no other address (REQ-8). Mappings of one node reach each other at their outer addresses (REQ-9).

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use nix::errno::Errno;
use nix::sys::socket::{self, ControlMessageOwned, MsgFlags, SockaddrStorage, sockopt};
use skein_cluster::BoxFuture;
use skein_model::MachineId;
use skein_model::sixpn::PrivateAddress;
use skein_supervise::TaskGroup;
use skein_wireguard::{UdpEvent, UdpFlow};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio_util::sync::DropGuard;

use super::connected::{any_source, try_receive};

/// The events that may wait for a flow. Further datagrams wait in the socket.
const MAX_QUEUED: usize = 16;

/// The Machine that a socket belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    Local(PrivateAddress),
    /// A Machine of another node, whose static egress addresses this node has.
    Remote(MachineId),
}

/// A socket of a Machine, and its address there.
pub(crate) type InnerSocket = (Owner, SocketAddr);

/// The mappings of a node. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Nat {
    mappings: Arc<Mutex<Mappings>>,
    tasks: TaskGroup,
}

#[derive(Debug, Default)]
struct Mappings {
    /// By the Machine's socket and the address that the mapping is bound to.
    by_inner: BTreeMap<(InnerSocket, IpAddr), Weak<Mapping>>,
    by_outer: BTreeMap<SocketAddr, Weak<Mapping>>,
}

#[derive(Debug)]
struct Mapping {
    port: Arc<OuterPort>,
    inner: InnerSocket,
    outer: SocketAddr,
    mappings: Arc<Mutex<Mappings>>,
    _reading: DropGuard,
}

/// The socket of a mapping, and its flows by their destinations.
#[derive(Debug)]
struct OuterPort {
    socket: UdpSocket,
    flows: Mutex<BTreeMap<SocketAddr, mpsc::Sender<UdpEvent>>>,
}

struct NatFlow {
    mapping: Arc<Mapping>,
    to: SocketAddr,
    /// The mapping at `to`, if the flow leads to this host.
    hairpin: Option<Weak<Mapping>>,
    events: mpsc::Receiver<UdpEvent>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Nat {
    pub(crate) fn new(tasks: TaskGroup) -> Self {
        Self { mappings: Arc::default(), tasks }
    }

    /// Opens a flow from `source`, or from the address that the kernel chooses. `is_own` tells that `to` is an address
    /// of this host.
    ///
    /// # Errors
    /// If there is no socket for a new mapping, or if `to` is of this host and not that of a mapping.
    pub(crate) fn open(
        &self,
        inner: InnerSocket,
        source: Option<IpAddr>,
        to: SocketAddr,
        is_own: bool,
    ) -> io::Result<Box<dyn UdpFlow>> {
        let hairpin =
            is_own.then(|| self.mapping_at(to).ok_or(io::ErrorKind::HostUnreachable)).transpose()?;
        let mapping = self.mapping_of(inner, source.unwrap_or(any_source(to)))?;
        let (sender, events) = mpsc::channel(MAX_QUEUED);
        lock(&mapping.port.flows).insert(to, sender);
        Ok(Box::new(NatFlow { mapping, to, hairpin, events }))
    }

    fn mapping_at(&self, own_address: SocketAddr) -> Option<Weak<Mapping>> {
        let mappings = lock(&self.mappings);
        let any = SocketAddr::new(any_source(own_address), own_address.port());
        mappings.by_outer.get(&own_address).or_else(|| mappings.by_outer.get(&any)).cloned()
    }

    fn mapping_of(&self, inner: InnerSocket, source: IpAddr) -> io::Result<Arc<Mapping>> {
        let mut mappings = lock(&self.mappings);
        if let Some(mapping) = mappings.by_inner.get(&(inner, source)).and_then(Weak::upgrade) {
            return Ok(mapping);
        }
        let port = Arc::new(OuterPort { socket: bind(source)?, flows: Mutex::default() });
        let outer = port.socket.local_addr()?;
        let stop = self.tasks.shutdown_token().child_token();
        let reader = Arc::clone(&port);
        let stopped = stop.clone();
        self.tasks.spawn(async move {
            if let Some(Err(error)) = stopped.run_until_cancelled(reader.dispatch()).await {
                tracing::warn!(%outer, %error, "a UDP socket of a Machine receives nothing more");
            }
        });
        let mapping = Arc::new(Mapping {
            port,
            inner,
            outer,
            mappings: Arc::clone(&self.mappings),
            _reading: stop.drop_guard(),
        });
        mappings.by_inner.insert((inner, source), Arc::downgrade(&mapping));
        mappings.by_outer.insert(outer, Arc::downgrade(&mapping));
        Ok(mapping)
    }
}

/// Binds a socket that reports ICMP errors although it is not connected.
fn bind(source: IpAddr) -> io::Result<UdpSocket> {
    let socket =
        socket2::Socket::new(socket2::Domain::for_address((source, 0).into()), socket2::Type::DGRAM, None)?;
    if source.is_ipv4() {
        socket::setsockopt(&socket, sockopt::Ipv4RecvErr, &true)?;
    } else {
        socket.set_only_v6(true)?;
        socket::setsockopt(&socket, sockopt::Ipv6RecvErr, &true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::new(source, 0).into())?;
    UdpSocket::from_std(socket.into())
}

impl Drop for Mapping {
    fn drop(&mut self) {
        let mut mappings = lock(&self.mappings);
        let key = (self.inner, self.outer.ip());
        mappings.by_outer.remove(&self.outer);
        // The Machine's socket may have a new mapping already.
        if mappings.by_inner.get(&key).is_some_and(|mapping| mapping.strong_count() == 0) {
            mappings.by_inner.remove(&key);
        }
    }
}

impl OuterPort {
    /// Passes each datagram and ICMP error to its flow.
    async fn dispatch(&self) -> io::Result<()> {
        loop {
            let ready = self.socket.ready(Interest::READABLE | Interest::ERROR).await?;
            // A read also fails once for each ICMP error, which the queue of errors has with its destination.
            let found = if ready.is_error() {
                let error = self.socket.try_io(Interest::ERROR, || take_icmp_error(&self.socket));
                error
                    .ok()
                    .flatten()
                    .and_then(|(to, event)| Some((lock(&self.flows).get(&to)?.clone(), event)))
            } else {
                try_receive(&self.socket).ok().and_then(|(sender, payload)| {
                    let (to, flow) = self.flow_for(sender)?;
                    let other_port = Some(sender.port()).filter(|port| *port != to.port());
                    Some((flow, UdpEvent::Datagram { other_port, payload }))
                })
            };
            if let Some((flow, event)) = found {
                // An error means that the flow has just ended.
                let _ended = flow.send(event).await;
            }
        }
    }

    /// The flow that leads to `sender`, or else one to another port of its address.
    fn flow_for(&self, sender: SocketAddr) -> Option<(SocketAddr, mpsc::Sender<UdpEvent>)> {
        let at = |port| SocketAddr::new(sender.ip(), port);
        let flows = lock(&self.flows);
        let found =
            flows.get_key_value(&at(sender.port())).or_else(|| flows.range(at(0)..=at(u16::MAX)).next());
        found.map(|(to, flow)| (*to, flow.clone()))
    }
}

/// Takes the next error of a socket's queue. Returns the destination of the datagram that caused it, if a Machine should
/// learn of it.
fn take_icmp_error(socket: &UdpSocket) -> io::Result<Option<(SocketAddr, UdpEvent)>> {
    let mut control = nix::cmsg_space!(nix::libc::sock_extended_err, nix::libc::sockaddr_in6);
    let mut no_payload = [IoSliceMut::new(&mut [])];
    let flags = MsgFlags::MSG_ERRQUEUE;
    let message =
        socket::recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut no_payload, Some(&mut control), flags)?;
    let error = match message.cmsgs()?.next() {
        Some(ControlMessageOwned::Ipv4RecvErr(error, _)) => error,
        Some(ControlMessageOwned::Ipv6RecvErr(error, _)) => error,
        _ => return Ok(None),
    };
    let errno = Errno::from_raw(error.ee_errno.cast_signed());
    let is_unreachable = [Errno::EHOSTUNREACH, Errno::ENETUNREACH, Errno::EACCES].contains(&errno);
    let event = if errno == Errno::ECONNREFUSED {
        Some(UdpEvent::Refused)
    } else {
        is_unreachable.then_some(UdpEvent::Unreachable)
    };
    let to = message.address.and_then(|to| match (to.as_sockaddr_in(), to.as_sockaddr_in6()) {
        (Some(to), _) => Some(SocketAddr::new(to.ip().into(), to.port())),
        (None, to) => to.map(|to| SocketAddr::new(to.ip().into(), to.port())),
    });
    Ok(to.zip(event))
}

impl UdpFlow for NatFlow {
    fn send<'a>(&'a mut self, payload: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async {
            // Once the other mapping has ended, a service of this host may have its port.
            let target =
                self.hairpin.as_ref().map(|target| target.upgrade().ok_or(io::ErrorKind::ConnectionRefused));
            let _held = target.transpose()?;
            let socket = &self.mapping.port.socket;
            // The first try may report an ICMP error about an earlier datagram, to any destination.
            let sent = match socket.send_to(payload, self.to).await {
                Err(_) => socket.send_to(payload, self.to).await,
                sent => sent,
            };
            if let Err(error) = sent {
                // The mapping must outlast a datagram that is lost.
                tracing::debug!(to = %self.to, %error, "a datagram of a Machine was not sent");
            }
            Ok(())
        })
    }

    fn receive(&mut self) -> BoxFuture<'_, io::Result<UdpEvent>> {
        Box::pin(async { self.events.recv().await.ok_or(io::ErrorKind::ConnectionAborted.into()) })
    }
}

impl Drop for NatFlow {
    fn drop(&mut self) {
        self.events.close();
        let mut flows = lock(&self.mapping.port.flows);
        // A later flow to the same destination may have taken the entry.
        if flows.get(&self.to).is_some_and(mpsc::Sender::is_closed) {
            flows.remove(&self.to);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inner(port: u16) -> InnerSocket {
        (Owner::Remote(MachineId::from_bits(1)), ([172, 19, 0, 2], port).into())
    }

    async fn server(ip: &str) -> (UdpSocket, SocketAddr) {
        let socket = UdpSocket::bind((ip, 0)).await.unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    /// Sends a datagram, and returns the address from which `server` gets it.
    async fn seen_by(server: &UdpSocket, flow: &mut Box<dyn UdpFlow>) -> SocketAddr {
        flow.send(b"?").await.unwrap();
        server.recv_from(&mut [0; 9]).await.unwrap().1
    }

    fn datagram(other_port: Option<u16>, payload: &'static str) -> UdpEvent {
        UdpEvent::Datagram { other_port, payload: payload.into() }
    }

    #[tokio::test]
    async fn socket_has_one_port_for_all_destinations_and_hears_only_their_addresses() {
        let nat = Nat::new(TaskGroup::default());
        let (first, first_address) = server("127.0.0.1").await;
        let (second, second_address) = server("127.0.0.2").await;
        let open = |port, to| nat.open(inner(port), None, to, false).unwrap();
        let mut flows = [open(7, first_address), open(7, second_address), open(8, first_address)];
        let outer = seen_by(&first, &mut flows[0]).await;
        assert_eq!(seen_by(&second, &mut flows[1]).await, outer);
        assert_ne!(seen_by(&first, &mut flows[2]).await, outer);

        let (stranger, _) = server("127.0.0.3").await;
        let (other_port, other_address) = server("127.0.0.1").await;
        for (sender, payload) in
            [(&stranger, "stranger"), (&other_port, "tftp"), (&first, "one"), (&second, "two")]
        {
            sender.send_to(payload.as_bytes(), outer).await.unwrap();
        }
        assert_eq!(flows[0].receive().await.unwrap(), datagram(Some(other_address.port()), "tftp"));
        assert_eq!(flows[0].receive().await.unwrap(), datagram(None, "one"));
        assert_eq!(flows[1].receive().await.unwrap(), datagram(None, "two"));
        drop(flows);
        let mappings = lock(&nat.mappings);
        assert!(mappings.by_inner.is_empty() && mappings.by_outer.is_empty());
    }

    #[tokio::test]
    async fn icmp_error_reaches_its_flow_and_ends_no_mapping() {
        for ip in ["127.0.0.1", "::1"] {
            let nat = Nat::new(TaskGroup::default());
            let (open, open_address) = server(ip).await;
            let (closed, closed_address) = server(ip).await;
            // A connected socket takes no datagrams of others, and keeps its port from other tests.
            closed.connect(open_address).await.unwrap();
            let [mut working, mut refused] =
                [open_address, closed_address].map(|to| nat.open(inner(7), None, to, false).unwrap());
            let outer = seen_by(&open, &mut working).await;
            refused.send(b"?").await.unwrap();
            assert_eq!(seen_by(&open, &mut working).await, outer);
            assert_eq!(refused.receive().await.unwrap(), UdpEvent::Refused, "{ip}");
        }
    }

    #[tokio::test]
    async fn own_address_leads_to_a_mapping_but_to_no_other_socket() {
        let nat = Nat::new(TaskGroup::default());
        let (stun, stun_address) = server("127.0.0.1").await;
        assert!(nat.open(inner(7), None, stun_address, true).is_err());
        let mut target = nat.open(inner(8), None, stun_address, false).unwrap();
        let outer = seen_by(&stun, &mut target).await;
        let mut hairpin = nat.open(inner(7), None, outer, true).unwrap();
        hairpin.send(b"hello").await.unwrap();
        assert!(
            matches!(target.receive().await.unwrap(), UdpEvent::Datagram { payload, .. } if payload == "hello")
        );
        drop(target);
        assert!(hairpin.send(b"late").await.is_err());
    }
}
