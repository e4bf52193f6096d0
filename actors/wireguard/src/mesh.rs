//! WireGuard tunnels to other nodes and to users' laptops. A tunnel is made when there is a packet for it,
//! or when the remote side begins a handshake or still uses a session of an earlier process of this node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use arc_swap::ArcSwap;
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::PublicKey;
use skein_clock as clock;
use skein_cluster::mesh::MeshSocket;
use skein_model::NodeNumber;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use crate::endpoints::{KnownEndpoints, MeshSecret, TunnelEndpoint, TunnelRemote};
use crate::outcome::Outcome;
use crate::session::{COOKIE_REPLY, MAX_DATAGRAM, MAX_PACKET, RESPONSE, Session};

/// With more handshakes in a second, their senders have to prove their address with a cookie.
const HANDSHAKE_LIMIT: u64 = 1_000;
/// How many finished handshakes a receiver of [`Mesh::handshakes`] may lag behind.
const HANDSHAKE_QUEUE: usize = 64;
/// How often the timers of tunnels are checked while one is in use.
const TICK: Duration = Duration::from_millis(250);
/// A tunnel is in use for this long after a packet, in milliseconds.
const USED_MS: u64 = 60_000;

struct Tunnel {
    endpoint: TunnelEndpoint,
    /// Whether it was used since `used_until_ms` was last updated.
    used: AtomicBool,
    /// Until when it counts as in use, in milliseconds of [`clock::monotonic_ms`]. Packets that
    /// [`Mesh::send_background`] sends do not count.
    used_until_ms: AtomicU64,
    session: Mutex<Session>,
}

/// The tunnels of a node.
pub struct Mesh {
    secret: MeshSecret,
    public: PublicKey,
    limiter: Arc<RateLimiter>,
    socket: MeshSocket,
    /// The remote sides that may have a tunnel.
    known: ArcSwap<KnownEndpoints>,
    tunnels: ArcSwap<BTreeMap<TunnelRemote, Arc<Tunnel>>>,
    /// How many datagrams were refused.
    refused: AtomicU64,
    /// Names each node with which a handshake has ended.
    handshakes: broadcast::Sender<NodeNumber>,
}

impl fmt::Debug for Mesh {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mesh").field("known", &self.known).finish_non_exhaustive()
    }
}

impl Mesh {
    /// Uses this key and this socket.
    pub fn new(secret: MeshSecret, socket: MeshSocket) -> Self {
        let public = PublicKey::from(&secret.0);
        let limiter = Arc::new(RateLimiter::new(&public, HANDSHAKE_LIMIT));
        let known = ArcSwap::default();
        let tunnels = ArcSwap::default();
        Self {
            secret,
            public,
            limiter,
            socket,
            known,
            tunnels,
            refused: AtomicU64::new(0),
            handshakes: broadcast::Sender::new(HANDSHAKE_QUEUE),
        }
    }

    /// The public key of this node.
    pub fn public(&self) -> [u8; 32] {
        self.public.to_bytes()
    }

    /// Replaces or removes the endpoint of a remote side. A tunnel to another key or address closes at once.
    pub(crate) fn set_endpoint(&self, remote: TunnelRemote, endpoint: Option<TunnelEndpoint>) {
        self.known.rcu(|known| {
            let mut known = KnownEndpoints::clone(known);
            known.set(remote, endpoint);
            known
        });
        if self.tunnels.load().get(&remote).is_some_and(|tunnel| Some(tunnel.endpoint) != endpoint) {
            self.reset(remote);
        }
    }

    /// The time since the last handshake with a remote side; `None` if there is no session.
    pub(crate) fn last_handshake(&self, remote: TunnelRemote) -> Option<Duration> {
        self.tunnels.load().get(&remote)?.lock().state.time_since_last_handshake()
    }

    /// The addresses from which users' laptops last sent a valid datagram.
    pub(crate) fn host_addresses(&self) -> Vec<(TunnelRemote, SocketAddr)> {
        let tunnels = self.tunnels.load();
        let hosts = tunnels.range(TunnelRemote::Laptop(0)..);
        hosts.filter_map(|(remote, tunnel)| Some((*remote, tunnel.lock().remote_address?))).collect()
    }

    /// How many datagrams were refused: their sender is unknown or has to prove its address first, or they
    /// could not be decrypted, or contained an IPv4 packet.
    pub fn refused_count(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// The nodes whose tunnels are in use, and those whose tunnels are not.
    pub(crate) fn used_and_idle_nodes(&self, now_ms: u64) -> (Vec<NodeNumber>, Vec<NodeNumber>) {
        let tunnels = self.tunnels.load();
        let nodes = tunnels.iter().filter_map(|(remote, tunnel)| match remote {
            TunnelRemote::Node(node) => Some((*node, tunnel.is_used(now_ms))),
            TunnelRemote::Laptop(_) => None,
        });
        let (used, idle): (Vec<_>, Vec<_>) = nodes.partition(|(_, used)| *used);
        let numbers = |nodes: Vec<(NodeNumber, bool)>| nodes.into_iter().map(|(node, _)| node).collect();
        (numbers(used), numbers(idle))
    }

    /// Ends a tunnel. The next packet makes a new one.
    pub(crate) fn reset(&self, remote: TunnelRemote) {
        self.tunnels.rcu(|tunnels| {
            let mut tunnels = BTreeMap::clone(tunnels);
            tunnels.remove(&remote);
            tunnels
        });
    }

    /// Sends a packet, or keeps it until the handshake is done.
    pub(crate) fn send(&self, to: TunnelRemote, packet: &[u8]) -> Outcome {
        let Some(tunnel) = self.tunnel(to) else { return Outcome::Absent };
        tunnel.used.store(true, Ordering::Relaxed);
        self.write_into(&tunnel, packet)
    }

    /// Counts a packet as a use of the tunnel although another node relayed it.
    pub(crate) fn mark_used(&self, remote: TunnelRemote) {
        if let Some(tunnel) = self.tunnel(remote) {
            tunnel.used.store(true, Ordering::Relaxed);
        }
    }

    /// Sends a packet as [`Self::send`] does, but the packet does not count as a use of the tunnel.
    pub(crate) fn send_background(&self, to: TunnelRemote, packet: &[u8]) {
        if let Some(tunnel) = self.tunnel(to) {
            self.write_into(&tunnel, packet);
        }
    }

    /// Begins a handshake, unless there is a session.
    pub(crate) fn initiate(&self, remote: TunnelRemote) {
        let Some(tunnel) = self.tunnel(remote) else { return };
        let initiation = tunnel.lock().initiate();
        if let Some(initiation) = initiation {
            self.write(tunnel.endpoint.address, &initiation);
        }
    }

    pub(crate) fn handshakes(&self) -> broadcast::Receiver<NodeNumber> {
        self.handshakes.subscribe()
    }

    /// The other nodes.
    pub(crate) fn nodes(&self) -> Vec<NodeNumber> {
        let nodes = self.known.load_full();
        let nodes = nodes.endpoints.keys().filter_map(|remote| match remote {
            TunnelRemote::Node(node) => Some(*node),
            TunnelRemote::Laptop(_) => None,
        });
        nodes.collect()
    }

    fn write_into(&self, tunnel: &Tunnel, packet: &[u8]) -> Outcome {
        if packet.len() > MAX_PACKET {
            return Outcome::TooBig;
        }
        let mut buffer = [0; MAX_DATAGRAM];
        let mut session = tunnel.lock();
        // The address of a user's laptop is unknown until it has sent a packet. boringtun queues some
        // packets until then.
        if let Some(datagram) = session.encapsulate(packet, &mut buffer) {
            let remote_address = session.remote_address;
            drop(session);
            self.write(remote_address, datagram);
        }
        Outcome::Sent
    }

    /// Passes the packets of other nodes and of users' laptops to `take`, until cancelled.
    ///
    /// # Errors
    /// If the socket can't be read any more.
    pub async fn run(
        &self,
        mut take: impl FnMut(TunnelRemote, &[u8]),
        cancel: CancellationToken,
    ) -> io::Result<()> {
        let handle = |from, datagram: &[u8]| self.handle_datagram(from, datagram, &mut take);
        tokio::select! {
            () = cancel.cancelled() => Ok(()),
            () = self.run_timers() => Ok(()),
            ended = self.socket.receive(handle) => ended,
        }
    }

    /// Sends the handshakes and keepalives that are due. Never returns.
    async fn run_timers(&self) {
        loop {
            let now_ms = clock::monotonic_ms();
            let is_any_used = self.tunnels.load().values().any(|tunnel| tunnel.is_used(now_ms));
            clock::next_tick(if is_any_used { TICK } else { clock::IDLE_TICK }).await;
            self.limiter.reset_count();
            for tunnel in self.tunnels.load_full().values() {
                let mut session = tunnel.lock();
                if let Some(datagram) = session.due_datagram(clock::monotonic_ms()) {
                    let remote_address = session.remote_address;
                    drop(session);
                    self.write(remote_address, &datagram);
                }
            }
        }
    }

    /// The tunnel to a remote side, which is created if necessary; `None` if there is no such remote side.
    fn tunnel(&self, remote: TunnelRemote) -> Option<Arc<Tunnel>> {
        if let Some(tunnel) = self.tunnels.load().get(&remote) {
            return Some(Arc::clone(tunnel));
        }
        let known = self.known.load_full();
        let endpoint = *known.endpoints.get(&remote)?;
        let state = Tunn::new(
            self.secret.0.clone(),
            PublicKey::from(endpoint.key),
            None,
            None,
            remote.index(),
            Some(Arc::clone(&self.limiter)),
        );
        let session = Mutex::new(Session::new(state, endpoint.address));
        let created = Arc::new(Tunnel {
            endpoint,
            used: AtomicBool::new(false),
            used_until_ms: AtomicU64::new(0),
            session,
        });
        self.tunnels.rcu(|tunnels| {
            let mut tunnels = BTreeMap::clone(tunnels);
            tunnels.entry(remote).or_insert_with(|| Arc::clone(&created));
            tunnels
        });
        // The endpoint may have been removed in the meantime.
        if !Arc::ptr_eq(&known, &self.known.load()) {
            let now = self.known.load_full();
            self.tunnels.rcu(|tunnels| {
                let mut tunnels = BTreeMap::clone(tunnels);
                tunnels.retain(|remote, tunnel| now.endpoints.get(remote) == Some(&tunnel.endpoint));
                tunnels
            });
        }
        // Another thread may have created the tunnel first.
        self.tunnels.load().get(&remote).cloned()
    }

    /// The sender that a datagram claims; `None` if it names none.
    fn sender(&self, from: SocketAddr, datagram: &[u8]) -> Option<TunnelRemote> {
        // The limiter only concerns handshakes.
        if let Ok(Packet::PacketData(data)) = Tunn::parse_incoming_packet(datagram) {
            return Some(TunnelRemote::of_index(data.receiver_idx >> 8));
        }
        let mut cookie = [0; MAX_DATAGRAM];
        let packet = match self.limiter.verify_packet(Some(from.ip()), datagram, &mut cookie) {
            Ok(packet) => packet,
            Err(TunnResult::WriteToNetwork(cookie)) => {
                self.write(Some(from), cookie);
                return None;
            }
            Err(_) => return None,
        };
        let index = match packet {
            Packet::HandshakeInit(init) => {
                let half = parse_handshake_anon(&self.secret.0, &self.public, &init).ok()?;
                return self.known.load().with_key(half.peer_static_public);
            }
            Packet::HandshakeResponse(response) => response.receiver_idx,
            Packet::PacketCookieReply(reply) => reply.receiver_idx,
            Packet::PacketData(data) => data.receiver_idx,
        };
        Some(TunnelRemote::of_index(index >> 8))
    }

    /// Passes the packet of a datagram to `take`, or answers a handshake.
    fn handle_datagram(&self, from: SocketAddr, datagram: &[u8], take: &mut impl FnMut(TunnelRemote, &[u8])) {
        let tunnel = self.sender(from, datagram).and_then(|remote| Some((remote, self.tunnel(remote)?)));
        let Some((remote, tunnel)) = tunnel else {
            self.refused.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let mut buffer = [0; MAX_DATAGRAM];
        if datagram.len() > MAX_DATAGRAM {
            return;
        }
        let mut session = tunnel.lock();
        let result = session.state.decapsulate(Some(from.ip()), datagram, &mut buffer);
        let waited = match &result {
            TunnResult::Err(_) => {
                self.refused.fetch_add(1, Ordering::Relaxed);
                // A sender with a session that this node has lost would keep it for 15 s. A forged datagram causes at
                // most one handshake at a time.
                let initiation = session.initiate();
                drop(session);
                if let Some(initiation) = initiation {
                    self.write(tunnel.endpoint.address.or(Some(from)), &initiation);
                }
                return;
            }
            // A cookie proves nothing, because unknown senders get one, too.
            TunnResult::WriteToNetwork(reply) if reply[0] == COOKIE_REPLY => {
                return self.write(Some(from), reply);
            }
            TunnResult::Done if datagram[0] == COOKIE_REPLY => return,
            TunnResult::WriteToNetwork(reply) if reply[0] == RESPONSE => {
                session.await_answer(reply);
                None
            }
            TunnResult::WriteToNetwork(_)
            | TunnResult::Done
            | TunnResult::WriteToTunnelV4(..)
            | TunnResult::WriteToTunnelV6(..) => session.confirm(datagram[0] == RESPONSE),
        };
        // The address of a node is known from gossip. A user's laptop may change its address at any time (roaming).
        let reply_to = tunnel.endpoint.address.or(Some(from));
        session.remote_address = reply_to;
        drop(session);
        match result {
            TunnResult::WriteToNetwork(reply) => self.write(reply_to, reply),
            TunnResult::WriteToTunnelV6(packet, _) => take(remote, packet),
            TunnResult::WriteToTunnelV4(..) => _ = self.refused.fetch_add(1, Ordering::Relaxed),
            TunnResult::Done | TunnResult::Err(_) => {}
        }
        if let Some(datagrams) = waited {
            datagrams.iter().for_each(|datagram| self.write(reply_to, datagram));
            if let TunnelRemote::Node(node) = remote {
                let _no_receiver = self.handshakes.send(node);
            }
        }
    }

    fn write(&self, to: Option<SocketAddr>, datagram: &[u8]) {
        let Some(to) = to else { return };
        if let Err(error) = self.socket.send(to, datagram) {
            // Handled like a datagram that the network has lost.
            tracing::trace!(%error, %to, "a datagram of the private network was not sent");
        }
    }
}

impl Tunnel {
    fn is_used(&self, now_ms: u64) -> bool {
        if self.used.swap(false, Ordering::Relaxed) {
            self.used_until_ms.store(now_ms + USED_MS, Ordering::Relaxed);
        }
        self.used_until_ms.load(Ordering::Relaxed) > now_ms
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Session> {
        self.session.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::net::UdpSocket;

    use skein_cluster::LinkTable;
    use skein_model::key::WireGuardEndpoint;
    use skein_model::sixpn::FIRST_PEER;
    use tokio::sync::mpsc;

    use super::*;

    pub(crate) fn mesh(secret: u8) -> (Mesh, WireGuardEndpoint) {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let at = socket.local_addr().unwrap();
        let secret = MeshSecret::new([secret; 32]);
        // An empty table adds no delay or loss.
        let (socket, _deliver) = MeshSocket::new(socket, LinkTable::default()).unwrap();
        let end = WireGuardEndpoint { at, key: secret.public() };
        (Mesh::new(secret, socket), end)
    }

    /// An IPv6 packet with a payload of one byte.
    fn packet(number: u8) -> Vec<u8> {
        let mut packet = vec![0; 41];
        (packet[0], packet[5], packet[6], packet[40]) = (0x60, 1, 59, number);
        packet
    }

    #[tokio::test]
    async fn packets_of_unknown_nodes_are_refused() {
        let (one, end) = mesh(1);
        let (two, other) = mesh(2);
        let (unknown, _) = mesh(3);
        let first = TunnelRemote::Node(NodeNumber(1));
        let second = TunnelRemote::Node(NodeNumber(2));
        one.set_endpoint(second, Some(other.into()));
        two.set_endpoint(first, Some(end.into()));
        unknown.set_endpoint(first, Some(end.into()));
        // An IPv6 header without anything after it.
        let mut packet = vec![0; 40];
        (packet[0], packet[6]) = (0x60, 59);

        assert_eq!(one.send(TunnelRemote::Node(NodeNumber(9)), &packet), Outcome::Absent);
        // The packet of the unknown node arrives first, at the same socket.
        assert_eq!([unknown.send(first, &packet), two.send(first, &packet)], [Outcome::Sent; 2]);
        let (sender, mut packets) = mpsc::channel(8);
        let take = |node, bytes: &[u8]| sender.try_send((node, bytes.to_vec())).unwrap();
        let first_packet = tokio::select! {
            ended = one.run(take, CancellationToken::new()) => panic!("{ended:?}"),
            ended = two.run(|_, _| {}, CancellationToken::new()) => panic!("{ended:?}"),
            received = tokio::time::timeout(Duration::from_secs(60), packets.recv()) => received.unwrap(),
        };
        assert_eq!(first_packet, Some((second, packet)));
        assert_eq!(one.refused_count(), 1, "the packet of the unknown node");
    }

    #[tokio::test]
    async fn replies_follow_a_roaming_peer_to_its_last_address() {
        let (node, end) = mesh(1);
        let (home, laptop) = mesh(2);
        let (away, _) = mesh(2);
        let first = TunnelRemote::Node(NodeNumber(1));
        let peer = TunnelRemote::Laptop(FIRST_PEER);
        node.set_endpoint(peer, Some(TunnelEndpoint { address: None, key: laptop.key }));
        for host in [&home, &away] {
            host.set_endpoint(first, Some(end.into()));
        }
        let (sender, mut receivers) = mpsc::channel(8);
        let take = |name: &'static str| {
            let sender = sender.clone();
            move |_, _: &[u8]| sender.try_send(name).unwrap()
        };
        let exchange = async {
            for (host, name) in [(&home, "home"), (&away, "away")] {
                assert_eq!(host.send(first, &packet(1)), Outcome::Sent);
                assert_eq!(receivers.recv().await, Some("node"));
                assert_eq!(node.send(peer, &packet(2)), Outcome::Sent);
                assert_eq!(receivers.recv().await, Some(name));
            }
        };
        let done = tokio::select! {
            ended = node.run(take("node"), CancellationToken::new()) => panic!("{ended:?}"),
            ended = home.run(take("home"), CancellationToken::new()) => panic!("{ended:?}"),
            ended = away.run(take("away"), CancellationToken::new()) => panic!("{ended:?}"),
            done = tokio::time::timeout(Duration::from_secs(60), exchange) => done,
        };
        done.expect("each packet should arrive");
    }

    /// Runs `test` with two nodes that know each other. The receiver gets the number of each packet that arrives.
    async fn with_two_nodes(test: impl AsyncFnOnce([(&Mesh, TunnelRemote); 2], &mut mpsc::Receiver<u8>)) {
        let (one, end) = mesh(1);
        let (two, other) = mesh(2);
        let [first, second] = [1, 2].map(|number| TunnelRemote::Node(NodeNumber(number)));
        one.set_endpoint(second, Some(other.into()));
        two.set_endpoint(first, Some(end.into()));
        let (sender, mut numbers) = mpsc::channel(8);
        let take = |_, bytes: &[u8]| sender.try_send(bytes[40]).unwrap();
        // The timers do not run, so none can repair a tunnel.
        let receive = async |mesh: &Mesh| {
            mesh.socket.receive(|from, datagram| mesh.handle_datagram(from, datagram, &mut &take)).await
        };
        let testing = test([(&one, second), (&two, first)], &mut numbers);
        tokio::select! {
            ended = async { tokio::try_join!(receive(&one), receive(&two)) } => panic!("{ended:?}"),
            done = tokio::time::timeout(Duration::from_secs(30), testing) => done.unwrap(),
        }
    }

    #[tokio::test]
    async fn packet_of_a_lost_session_begins_a_new_one() {
        with_two_nodes(async |[(one, to_two), (two, to_one)], numbers| {
            one.send(to_two, &packet(1));
            assert_eq!(numbers.recv().await, Some(1));
            two.reset(to_one);
            while tokio::time::timeout(Duration::from_millis(50), numbers.recv()).await != Ok(Some(2)) {
                one.send(to_two, &packet(2));
            }
        })
        .await;
    }

    #[tokio::test]
    async fn laptop_of_a_lost_session_gets_the_packets_that_waited_for_its_address() {
        with_two_nodes(async |[(node, as_node), (laptop, to_node)], numbers| {
            let peer = TunnelRemote::Laptop(FIRST_PEER);
            node.set_endpoint(as_node, None);
            node.set_endpoint(peer, Some(TunnelEndpoint { address: None, key: laptop.public() }));
            laptop.send(to_node, &packet(1));
            assert_eq!(numbers.recv().await, Some(1));
            node.reset(peer);
            node.send(peer, &packet(2));
            laptop.send(to_node, &packet(3));
            assert_eq!(numbers.recv().await, Some(2));
        })
        .await;
    }

    #[tokio::test]
    async fn handshakes_that_cross_lose_no_packet() {
        with_two_nodes(async |nodes, numbers| {
            for (mesh, to) in nodes {
                mesh.send(to, &packet(7));
            }
            assert_eq!([numbers.recv().await, numbers.recv().await], [Some(7); 2]);
            assert_eq!(nodes.map(|(mesh, _)| mesh.refused_count()), [0, 0]);
        })
        .await;
    }

    #[tokio::test]
    async fn packet_above_the_limit_is_reported_as_too_big() {
        let (one, _) = mesh(1);
        let (_two, other) = mesh(2);
        let second = TunnelRemote::Node(NodeNumber(2));
        one.set_endpoint(second, Some(other.into()));
        assert_eq!(one.send(second, &[0; MAX_PACKET]), Outcome::Sent);
        assert_eq!(one.send(second, &[0; MAX_PACKET + 1]), Outcome::TooBig);
    }

    #[tokio::test]
    async fn reset_replaces_the_tunnel() {
        let (one, _) = mesh(1);
        let (_two, other) = mesh(2);
        let second = TunnelRemote::Node(NodeNumber(2));
        one.set_endpoint(second, Some(other.into()));
        let before = one.tunnel(second).unwrap();
        assert!(Arc::ptr_eq(&before, &one.tunnel(second).unwrap()));
        one.reset(second);
        assert!(!Arc::ptr_eq(&before, &one.tunnel(second).unwrap()));
    }

    /// A relay between the nodes sends each datagram twice, together with forged ones.
    #[tokio::test]
    async fn replayed_and_forged_datagrams_are_dropped() {
        let (one, end) = mesh(1);
        let (two, other) = mesh(2);
        let first = TunnelRemote::Node(NodeNumber(1));
        let second = TunnelRemote::Node(NodeNumber(2));
        let relay_socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        one.set_endpoint(second, Some(other.into()));
        let relayed = TunnelEndpoint { address: Some(relay_socket.local_addr().unwrap()), key: end.key };
        two.set_endpoint(first, Some(relayed));
        let relay = async {
            let mut datagram = [0; 2_048];
            let mut forgeries = 0;
            loop {
                let length = relay_socket.recv(&mut datagram).await.unwrap();
                for _ in 0..2 {
                    relay_socket.send_to(&datagram[..length], end.at).await.unwrap();
                }
                for kind in 0..200 {
                    let mut forged = datagram[..length].to_vec();
                    (forged[0], forged[length / 2]) = (kind % 6, forged[length / 2] ^ kind);
                    relay_socket.send_to(&forged, end.at).await.unwrap();
                    forgeries += 1;
                    // Wait, so that the receive buffer of the socket does not overflow.
                    while one.refused_count() + 20 < forgeries {
                        tokio::task::yield_now().await;
                    }
                }
            }
        };
        let (sender, mut numbers) = mpsc::channel(8);
        let take = |_, bytes: &[u8]| sender.try_send(bytes[40]).unwrap();
        let sending = async {
            for number in 1..=3 {
                assert_eq!(two.send(first, &packet(number)), Outcome::Sent);
                assert_eq!(numbers.recv().await, Some(number), "each once, in order");
            }
        };
        let done = tokio::select! {
            ended = one.run(take, CancellationToken::new()) => panic!("{ended:?}"),
            ended = two.run(|_, _| {}, CancellationToken::new()) => panic!("{ended:?}"),
            () = relay => unreachable!(),
            done = tokio::time::timeout(Duration::from_secs(60), sending) => done,
        };
        done.expect("each packet should arrive");
        assert!(one.refused_count() > 500, "{}", one.refused_count());
    }
}
