//! Forwarding of packets of the private network (6PN) through an intermediate node when the direct link
//! between two nodes is down.
//!
//! The packet is wrapped in a UDP datagram between the two nodes. The intermediate node forwards the datagram
//! only to its destination, never to another intermediate node. The destination treats the inner packet as
//! sent by the node that wrapped it, since nodes of one cluster trust each other's source addresses.

use skein_model::id::NodeNumber;

use super::probe::{message, payload};

/// The UDP port of these datagrams. No program listens on it.
const PORT: u16 = 2;

/// Wraps a packet from node `from` to node `to`. Returns `None` if the packet is too long.
pub fn wrap(from: NodeNumber, to: NodeNumber, packet: &[u8]) -> Option<Vec<u8>> {
    message(from, to, PORT, packet)
}

/// Unwraps a packet of [`wrap()`]. Returns `None` for any other packet.
pub fn unwrap(bytes: &[u8]) -> Option<&[u8]> {
    payload(bytes, PORT)
}

#[cfg(test)]
mod tests {
    use skein_model::id::NetworkId;
    use skein_model::sixpn::{MTU, PrivateAddress, machine};

    use super::*;
    use crate::packets::packet::{Dropped, Origin, PacketAction, route};
    use crate::packets::{probe, reply};

    #[test]
    fn packet_is_forwarded_through_one_node_only() {
        let [one, two, three, four] = [1, 2, 3, 4].map(NodeNumber);
        let at = |node| std::net::SocketAddr::new(machine(NetworkId(7), node, 5).into(), 9);
        let packet = reply::datagram(at(one), at(three), &vec![7; MTU as usize - 48]).unwrap();
        assert_eq!(packet.len(), MTU as usize, "the packet has the maximum length");
        let wrapped = wrap(one, three, &packet).unwrap();
        assert_eq!(route(&wrapped, Origin::Node(one), two), PacketAction::Node(three));
        let node = |node| PrivateAddress { network: probe::NETWORK, node, number: 0 };
        let delivered = PacketAction::Here { from: node(one), to: node(three) };
        assert_eq!(route(&wrapped, Origin::Node(two), three), delivered);
        assert_eq!(unwrap(&wrapped), Some(&*packet));
        assert_eq!(
            route(&wrapped, Origin::Node(two), four),
            PacketAction::Drop(Dropped::Spoofed),
            "a second intermediate node"
        );
        // A Machine's packet without the wrapper must not arrive through another node.
        assert_eq!(route(&packet, Origin::Node(two), three), PacketAction::Drop(Dropped::Spoofed));
        let own = Origin::Own(machine(NetworkId(7), one, 5));
        assert_eq!(
            route(&wrapped, own, one),
            PacketAction::Drop(Dropped::Spoofed),
            "a Machine cannot wrap packets"
        );
        assert_eq!(unwrap(&probe::write(one, three, None).unwrap()), None);
        assert_eq!(probe::read(&wrap(one, three, &[0; 8]).unwrap()), None);
    }
}
