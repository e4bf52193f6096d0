//! Delivers packets to Machines of this node, to peers, and to other nodes.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use skein_clock as clock;
use skein_cluster::interface::Interface;
use skein_model::sixpn::PrivateAddress;
use skein_model::{NodeLabel, NodeName, NodeNumber};

use crate::endpoints::TunnelRemote;
use crate::mesh::Mesh;
use crate::outcome::Outcome;
use crate::packets::{halves, path_mtu, relay, reply};
use crate::peers::PeerLocations;

/// The port of the discard protocol (RFC 863).
const DISCARD_PORT: u16 = 9;

type Interfaces = BTreeMap<PrivateAddress, Weak<Interface>>;

/// Delivers packets to this node's Machines through their interfaces, and to peers and other nodes through
/// tunnels.
pub(crate) struct Delivery {
    pub(crate) here: NodeNumber,
    pub(crate) mesh: Arc<Mesh>,
    pub(crate) peers: PeerLocations,
    names: ArcSwap<BTreeMap<NodeNumber, NodeName>>,
    interfaces: ArcSwap<Interfaces>,
    /// The nodes that this node can't reach directly, each with the node that forwards packets to it.
    relays: ArcSwap<BTreeMap<NodeNumber, NodeNumber>>,
    /// The largest packet of each tunnel to another node that does not carry all packets whole.
    tunnel_mtus: ArcSwap<BTreeMap<NodeNumber, u16>>,
    /// The number of the next packet that is split. It begins at random, because other nodes may still have halves from
    /// an earlier process.
    next_split: AtomicU32,
}

impl Delivery {
    pub(crate) fn new(here: NodeNumber, mesh: Arc<Mesh>) -> Self {
        let interfaces = ArcSwap::default();
        let relays = ArcSwap::default();
        Self {
            here,
            mesh,
            peers: PeerLocations::default(),
            names: ArcSwap::default(),
            interfaces,
            relays,
            tunnel_mtus: ArcSwap::default(),
            next_split: fastrand::u32(..).into(),
        }
    }

    pub(crate) fn set_names(&self, names: BTreeMap<NodeNumber, NodeName>) {
        self.names.store(Arc::new(names));
    }

    pub(crate) fn label(&self, node: NodeNumber) -> NodeLabel {
        NodeLabel::new(node, self.names.load().get(&node))
    }

    /// Adds the interface of a Machine. The interface is removed after its owner has dropped it.
    pub(crate) fn attach(&self, machine: PrivateAddress, interface: &Arc<Interface>) {
        self.interfaces.rcu(|interfaces| {
            let mut interfaces = Interfaces::clone(interfaces);
            interfaces.retain(|_, interface| interface.strong_count() > 0);
            interfaces.insert(machine, Arc::downgrade(interface));
            interfaces
        });
    }

    /// The Machines of this node that have an interface.
    pub(crate) fn interfaces(&self) -> Vec<(PrivateAddress, Arc<Interface>)> {
        let interfaces = self.interfaces.load();
        interfaces.iter().filter_map(|(machine, interface)| Some((*machine, interface.upgrade()?))).collect()
    }

    pub(crate) fn interface(&self, machine: PrivateAddress) -> Option<Arc<Interface>> {
        self.interfaces.load().get(&machine)?.upgrade()
    }

    /// Whether a Machine has an interface at this node.
    pub(crate) fn is_attached(&self, machine: PrivateAddress) -> bool {
        self.interfaces.load().get(&machine).is_some_and(|interface| interface.strong_count() > 0)
    }

    /// Whether another Machine of the same network has an interface at this node.
    pub(crate) fn has_neighbour(&self, machine: PrivateAddress) -> bool {
        let interfaces = self.interfaces.load();
        let all = PrivateAddress { number: 0, ..machine }..=PrivateAddress { number: u32::MAX, ..machine };
        interfaces.range(all).any(|(other, interface)| *other != machine && interface.strong_count() > 0)
    }

    /// Delivers a packet to a Machine or peer, on this node or another one.
    pub(crate) fn deliver(&self, to: PrivateAddress, bytes: &[u8]) -> Outcome {
        if to.is_peer() {
            return self.send_to_peer(to, bytes);
        }
        if to.node != self.here {
            return self.send(to.node, bytes);
        }
        match self.interface(to) {
            Some(interface) => outcome_of_write(&interface, interface.deliver(bytes)),
            None => Outcome::Absent,
        }
    }

    /// Delivers the answer to a packet, if there is one.
    pub(crate) fn answer(&self, to: PrivateAddress, answer: Option<Vec<u8>>) {
        if let Some(answer) = answer {
            self.deliver(to, &answer);
        }
    }

    /// Sends a packet to another node, through a relay node if there is one.
    pub(crate) fn send(&self, to: NodeNumber, bytes: &[u8]) -> Outcome {
        let relays = self.relays.load();
        let Some(via) = relays.get(&to) else { return self.send_direct(to, bytes) };
        // Packets go directly again when a probe passes the direct tunnel, and only tunnels in use are probed.
        self.mesh.mark_used(TunnelRemote::Node(to));
        match relay::wrap(self.here, to, bytes) {
            Some(wrapped) => self.send_direct(*via, &wrapped),
            None => Outcome::TooBig,
        }
    }

    /// Sends a packet through the tunnel to another node, in halves if the path requires that.
    pub(crate) fn send_direct(&self, to: NodeNumber, bytes: &[u8]) -> Outcome {
        let remote = TunnelRemote::Node(to);
        let Some([first, second]) = self.split(to, bytes) else { return self.mesh.send(remote, bytes) };
        self.mesh.send(remote, &first);
        self.mesh.send(remote, &second)
    }

    /// Sends a packet as [`Self::send_direct`] does, but the packet does not count as a use of the tunnel.
    pub(crate) fn send_direct_background(&self, to: NodeNumber, bytes: &[u8]) {
        let send = |packet: &[u8]| self.mesh.send_background(TunnelRemote::Node(to), packet);
        match self.split(to, bytes) {
            Some(halves) => halves.iter().for_each(|half| send(half)),
            None => send(bytes),
        }
    }

    fn split(&self, to: NodeNumber, bytes: &[u8]) -> Option<[Vec<u8>; 2]> {
        self.exceeded_mtu(to, bytes)?;
        halves::split(self.here, to, self.next_split.fetch_add(1, Ordering::Relaxed), bytes)
    }

    /// The largest packet of the tunnel to a node, if this packet is larger.
    pub(crate) fn exceeded_mtu(&self, to: NodeNumber, bytes: &[u8]) -> Option<u16> {
        self.tunnel_mtus.load().get(&to).copied().filter(|mtu| bytes.len() > usize::from(*mtu))
    }

    pub(crate) fn set_tunnel_mtu(&self, to: NodeNumber, mtu: u16) {
        tracing::debug!("the tunnel to {} carries packets of {mtu} bytes whole", self.label(to));
        self.tunnel_mtus.rcu(|mtus| {
            let mut mtus = BTreeMap::clone(mtus);
            mtus.insert(to, mtu);
            mtus.retain(|_, mtu| *mtu < path_mtu::LARGEST);
            mtus
        });
    }

    fn send_to_peer(&self, to: PrivateAddress, bytes: &[u8]) -> Outcome {
        let Some(node) = self.peers.node_of(to) else { return Outcome::Absent };
        if node == self.here {
            return self.mesh.send(TunnelRemote::Laptop(to.number), bytes);
        }
        self.send(node, bytes)
    }

    /// Records that a peer has sent a packet to this node. The other nodes send the packets for a peer to its
    /// gateway, or to the last node that announced the peer. So this node announces a peer that has moved
    /// here, at once and then regularly. The announcement is an empty datagram from the peer to itself.
    pub(crate) fn record_peer_packet(&self, peer: PrivateAddress) {
        if !self.peers.record_packet(peer, self.here, clock::monotonic_ms()) {
            return;
        }
        let own = SocketAddr::new(peer.address().into(), DISCARD_PORT);
        if let Some(announcement) = reply::datagram(own, own, &[]) {
            self.mesh.nodes().into_iter().for_each(|node| self.announce(node, &announcement));
        }
    }

    /// Sends a packet as [`Self::send`] does, but the packet does not count as a use of the tunnel.
    fn announce(&self, to: NodeNumber, bytes: &[u8]) {
        match self.relays.load().get(&to) {
            None => self.mesh.send_background(TunnelRemote::Node(to), bytes),
            Some(via) => {
                if let Some(wrapped) = relay::wrap(self.here, to, bytes) {
                    self.mesh.send_background(TunnelRemote::Node(*via), &wrapped);
                }
            }
        }
    }

    /// Replaces the relay nodes, by the node that they lead to.
    pub(crate) fn set_relays(&self, relays: BTreeMap<NodeNumber, NodeNumber>) {
        let before = self.relays.load();
        if **before == relays {
            return;
        }
        for (node, via) in relays.iter().filter(|(node, via)| before.get(node) != Some(via)) {
            tracing::warn!(
                "this node can't reach {} in the private network: {} relays the packets",
                self.label(*node),
                self.label(*via)
            );
        }
        for node in before.keys().filter(|node| !relays.contains_key(node)) {
            tracing::info!("this node reaches {} in the private network directly again", self.label(*node));
        }
        self.relays.store(Arc::new(relays));
    }

    pub(crate) fn relays(&self) -> Arc<BTreeMap<NodeNumber, NodeNumber>> {
        self.relays.load_full()
    }
}

/// A packet is dropped if the Machine does not read fast enough, as on any full link.
pub(crate) fn outcome_of_write(interface: &Interface, result: io::Result<()>) -> Outcome {
    match result {
        Ok(()) => Outcome::Delivered,
        // The kernel may also lack memory for a single packet. Both pass, so connections stay open.
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::OutOfMemory) => {
            Outcome::Full
        }
        Err(error) => {
            tracing::debug!(machine = %interface.machine, %error, "an interface can't be written to");
            Outcome::Absent
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;
    use std::os::unix::net::UnixDatagram;

    use skein_cluster::BoxFuture;
    use skein_cluster::interface::OpenConnections;
    use skein_model::sixpn::FlowAddresses;
    use skein_model::{MachineId, NetworkId};

    use super::*;

    #[derive(Debug)]
    struct NoConnections;

    impl OpenConnections for NoConnections {
        fn list(&self) -> BoxFuture<'_, io::Result<Vec<FlowAddresses>>> {
            Box::pin(async { Ok(Vec::new()) })
        }
    }

    #[tokio::test]
    async fn broken_interface_counts_as_absent_and_only_a_full_one_as_full() {
        // A socket takes the place of the TUN device. Its queue is as long as the kernel permits.
        let (device, machine) = UnixDatagram::pair().unwrap();
        device.set_nonblocking(true).unwrap();
        let id = MachineId::from_bits(1);
        let address = Ipv6Addr::LOCALHOST;
        let interface =
            Interface::new(id, NetworkId(1), address, device.into(), Box::new(NoConnections)).unwrap();
        let mut outcomes =
            std::iter::repeat_with(|| outcome_of_write(&interface, interface.deliver(&[0; 40])));
        assert_eq!(outcomes.find(|outcome| *outcome != Outcome::Delivered), Some(Outcome::Full));
        drop(machine);
        assert_eq!(outcomes.next(), Some(Outcome::Absent));
    }
}
