//! Pairs of virtual Ethernet interfaces that join two network namespaces, and the routes through them.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::{AsRawFd as _, BorrowedFd};

use netlink_packet_core::{NLM_F_ACK, NetlinkPayload};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::socket::{CREATE, Netlink};

/// The next hop of each [`PeerRoute`]. No interface has this address. It keeps the kernel from making an entry for each
/// destination in its table of neighbours, which all namespaces of the host share.
const PEER: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// A pair whose ends have one hardware address and no neighbour discovery.
#[derive(Debug, Clone, Copy)]
pub struct Veth<'a> {
    pub name: &'a str,
    pub index: u32,
    /// The group by which [`Netlink::remove_group`] finds this end.
    pub group: u32,
    pub peer_name: &'a str,
    pub peer_namespace: BorrowedFd<'a>,
    pub hardware_address: [u8; 6],
    pub mtu: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    /// Whether it can send. The kernel notices only after a moment that the other end of a pair has come up.
    pub is_running: bool,
}

/// An IPv6 route to the only other end of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerRoute {
    pub table: u8,
    pub network: Ipv6Addr,
    pub prefix_bits: u8,
    pub interface: u32,
    /// The source of the connections that take this route.
    pub source: Option<Ipv6Addr>,
}

impl PeerRoute {
    /// The table that the kernel uses without further rules.
    pub const MAIN_TABLE: u8 = RouteHeader::RT_TABLE_MAIN;

    fn message(self) -> RouteMessage {
        let mut route = RouteMessage::default();
        route.header.address_family = AddressFamily::Inet6;
        route.header.destination_prefix_length = self.prefix_bits;
        route.header.table = self.table;
        route.header.protocol = RouteProtocol::Static;
        route.header.kind = RouteType::Unicast;
        route.attributes = vec![
            RouteAttribute::Destination(IpAddr::V6(self.network).into()),
            RouteAttribute::Gateway(IpAddr::V6(PEER).into()),
            RouteAttribute::Oif(self.interface),
        ];
        route.attributes.extend(self.source.map(|ip| RouteAttribute::PrefSource(IpAddr::V6(ip).into())));
        route
    }
}

impl Netlink {
    /// Makes both ends, which are down.
    pub fn add_veth(&self, veth: Veth<'_>) -> io::Result<()> {
        let end = |name: &str| {
            let mut link = LinkMessage::default();
            link.header.flags = LinkFlags::NoArp;
            link.header.change_mask = LinkFlags::NoArp | LinkFlags::Multicast;
            link.attributes = vec![
                LinkAttribute::IfName(name.to_owned()),
                LinkAttribute::Address(veth.hardware_address.to_vec()),
                LinkAttribute::Mtu(veth.mtu),
            ];
            link
        };
        let mut peer = end(veth.peer_name);
        peer.attributes.push(LinkAttribute::NetNsFd(veth.peer_namespace.as_raw_fd()));

        let mut link = end(veth.name);
        link.header.index = veth.index;
        let kind =
            vec![LinkInfo::Kind(InfoKind::Veth), LinkInfo::Data(InfoData::Veth(vec![InfoVeth::Peer(peer)]))];
        link.attributes.extend([LinkAttribute::Group(veth.group), LinkAttribute::LinkInfo(kind)]);
        self.ask(RouteNetlinkMessage::NewLink(link), CREATE).map(drop)
    }

    /// The interface with this name, if there is one.
    pub fn link(&self, name: &str) -> io::Result<Option<Link>> {
        let mut link = LinkMessage::default();
        link.attributes = vec![LinkAttribute::IfName(name.to_owned())];
        match self.ask(RouteNetlinkMessage::GetLink(link), 0) {
            Ok(NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewLink(LinkMessage {
                header, ..
            }))) => {
                Ok(Some(Link { index: header.index, is_running: header.flags.contains(LinkFlags::Running) }))
            }
            Ok(_) => Err(io::Error::from_raw_os_error(libc::EBADMSG)),
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes an interface with its other end and their routes, unless it is gone already.
    pub fn remove_link(&self, index: u32) -> io::Result<()> {
        let mut link = LinkMessage::default();
        link.header.index = index;
        self.remove(RouteNetlinkMessage::DelLink(link))
    }

    /// As [`Self::remove_link`], for all interfaces of a group. That takes about as long as for one.
    pub fn remove_group(&self, group: u32) -> io::Result<()> {
        let mut link = LinkMessage::default();
        link.attributes = vec![LinkAttribute::Group(group)];
        self.remove(RouteNetlinkMessage::DelLink(link))
    }

    /// Tells the kernel for good which hardware address the other end of an interface has. Unlike an entry that it makes
    /// by itself, this one does not count against the host's limit of neighbours.
    pub fn add_peer(&self, index: u32, hardware_address: [u8; 6]) -> io::Result<()> {
        let mut neighbour = NeighbourMessage::default();
        neighbour.header.family = AddressFamily::Inet6;
        neighbour.header.ifindex = index;
        neighbour.header.state = NeighbourState::Permanent;
        neighbour.attributes = vec![
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(PEER)),
            NeighbourAttribute::LinkLayerAddress(hardware_address.to_vec()),
        ];
        self.ask(RouteNetlinkMessage::NewNeighbour(neighbour), CREATE).map(drop)
    }

    pub fn add_peer_route(&self, route: PeerRoute) -> io::Result<()> {
        self.ask(RouteNetlinkMessage::NewRoute(route.message()), CREATE).map(drop)
    }

    /// Removes a route, unless it has gone with its interface.
    pub fn remove_peer_route(&self, route: PeerRoute) -> io::Result<()> {
        self.remove(RouteNetlinkMessage::DelRoute(route.message()))
    }

    fn remove(&self, request: RouteNetlinkMessage) -> io::Result<()> {
        match self.ask(request, NLM_F_ACK) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ESRCH)) => Ok(()),
            result => result.map(drop),
        }
    }
}
