//! Interfaces, with their addresses and routes.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_ACK, NetlinkPayload};
use netlink_packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressHeaderFlags, AddressMessage,
};
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::socket::{CREATE, Netlink, REPLACE};

/// The route of the host's kernel to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// Through an interface, by a route whose network prefix has this many bits; 0 for the default route.
    Unicast { prefix_bits: u8 },
    /// To the host itself: an address of an interface, a route of type `local`, or an anycast address.
    Local,
    /// To several hosts: broadcast or multicast.
    Group,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostAddress {
    pub interface: u32,
    pub ip: IpAddr,
    /// Whether new connections should use it. An IPv6 address can be temporary, deprecated or not yet verified.
    pub is_lasting: bool,
}

impl Netlink {
    pub fn bring_up(&self, index: u32) -> io::Result<()> {
        let mut link = LinkMessage::default();
        link.header.index = index;
        link.header.flags = LinkFlags::Up;
        link.header.change_mask = LinkFlags::Up;
        self.ask(RouteNetlinkMessage::NewLink(link), NLM_F_ACK).map(drop)
    }

    /// Sets the longest packet of an interface in bytes, and how many packets can wait to be sent.
    pub fn set_limits(&self, index: u32, mtu: u32, queue_length: u32) -> io::Result<()> {
        let mut link = LinkMessage::default();
        link.header.index = index;
        link.attributes = vec![LinkAttribute::Mtu(mtu), LinkAttribute::TxQueueLen(queue_length)];
        self.ask(RouteNetlinkMessage::NewLink(link), NLM_F_ACK).map(drop)
    }

    /// Adds an address to an interface on whose link there is no other host.
    pub fn add_address(&self, index: u32, ip: IpAddr, prefix_bits: u8) -> io::Result<()> {
        let mut address = AddressMessage::default();
        address.header.family = family(ip);
        address.header.prefix_len = prefix_bits;
        address.header.index = index;
        address.attributes = vec![AddressAttribute::Local(ip), AddressAttribute::Address(ip)];
        // Duplicate address detection would only cost time.
        address.attributes.extend(ip.is_ipv6().then_some(AddressAttribute::Flags(AddressFlags::NoDad)));
        self.ask(RouteNetlinkMessage::NewAddress(address), CREATE).map(drop)
    }

    /// Adds an address that the kernel removes after `seconds`, or begins that time anew. It brings no route, and no
    /// connection of IPv6 comes from it.
    pub fn lease_address(&self, index: u32, ip: IpAddr, prefix_bits: u8, seconds: u32) -> io::Result<()> {
        let mut address = AddressMessage::default();
        address.header.family = family(ip);
        address.header.prefix_len = prefix_bits;
        address.header.index = index;
        let mut lifetime = AddressCacheInfo::default();
        lifetime.ifa_valid = seconds;
        address.attributes = vec![
            AddressAttribute::Local(ip),
            AddressAttribute::Address(ip),
            AddressAttribute::Flags(AddressFlags::NoDad | AddressFlags::NoPrefixRoute),
            AddressAttribute::CacheInfo(lifetime),
        ];
        self.ask(RouteNetlinkMessage::NewAddress(address), REPLACE).map(drop)
    }

    /// Makes this host accept all addresses of a network, as `ip route replace local NETWORK dev lo` does.
    pub fn add_local_route(&self, network: IpAddr, prefix_bits: u8) -> io::Result<()> {
        let mut route = RouteMessage::default();
        route.header.address_family = family(network);
        route.header.destination_prefix_length = prefix_bits;
        route.header.table = libc::RT_TABLE_LOCAL;
        route.header.protocol = RouteProtocol::Static;
        route.header.scope = RouteScope::Host;
        route.header.kind = RouteType::Local;
        // Loopback is the first interface of every namespace.
        route.attributes = vec![RouteAttribute::Destination(network.into()), RouteAttribute::Oif(1)];
        self.ask(RouteNetlinkMessage::NewRoute(route), REPLACE).map(drop)
    }

    /// Adds a default route through an interface, without a gateway. Its connections come from `source`.
    pub fn add_default_route(&self, index: u32, source: IpAddr) -> io::Result<()> {
        let mut route = RouteMessage::default();
        route.header.address_family = family(source);
        route.header.table = RouteHeader::RT_TABLE_MAIN;
        route.header.protocol = RouteProtocol::Boot;
        route.header.scope = if source.is_ipv4() { RouteScope::Link } else { RouteScope::Universe };
        route.header.kind = RouteType::Unicast;
        route.attributes = vec![RouteAttribute::Oif(index), RouteAttribute::PrefSource(source.into())];
        self.ask(RouteNetlinkMessage::NewRoute(route), CREATE).map(drop)
    }

    /// Returns the route of a new connection from this host to `ip`.
    ///
    /// # Errors
    /// An error if there is no route, or if the route rejects packets.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other type of route delivers packets")]
    pub fn route_to(&self, ip: IpAddr) -> io::Result<Route> {
        // The flag asks for the matching entry of the routing table instead of the resolved route.
        let route = self.route(ip, RouteFlags::FibMatch)?.header;
        match route.kind {
            RouteType::Unicast => Ok(Route::Unicast { prefix_bits: route.destination_prefix_length }),
            RouteType::Local | RouteType::Anycast => Ok(Route::Local),
            RouteType::Broadcast | RouteType::Multicast => Ok(Route::Group),
            // For example `unreachable` and `prohibit`. Most kernels report them as an error already.
            _ => Err(io::ErrorKind::NetworkUnreachable.into()),
        }
    }

    /// Returns the source address of new connections from this host to `ip`.
    ///
    /// # Errors
    /// As [`Self::route_to`].
    #[expect(clippy::wildcard_enum_match_arm, reason = "a route has dozens of other attributes")]
    pub fn source_for(&self, ip: IpAddr) -> io::Result<IpAddr> {
        let source = self.route(ip, RouteFlags::empty())?.attributes.iter().find_map(|found| match found {
            RouteAttribute::PrefSource(RouteAddress::Inet(source)) => Some(IpAddr::V4(*source)),
            RouteAttribute::PrefSource(RouteAddress::Inet6(source)) => Some(IpAddr::V6(*source)),
            _ => None,
        });
        source.ok_or_else(|| io::ErrorKind::NetworkUnreachable.into())
    }

    pub fn addresses(&self) -> io::Result<Vec<HostAddress>> {
        let mut addresses = Vec::new();
        for message in self.list(RouteNetlinkMessage::GetAddress(AddressMessage::default()))? {
            if let RouteNetlinkMessage::NewAddress(address) = message {
                addresses.extend(host_address(&address));
            }
        }
        Ok(addresses)
    }

    fn route(&self, to: IpAddr, flags: RouteFlags) -> io::Result<RouteMessage> {
        let mut route = RouteMessage::default();
        route.header.address_family = family(to);
        route.header.flags = flags;
        route.header.destination_prefix_length = if to.is_ipv4() { 32 } else { 128 };
        route.attributes = vec![RouteAttribute::Destination(to.into())];
        let answer = self.ask(RouteNetlinkMessage::GetRoute(route), 0)?;
        let NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRoute(route)) = answer else {
            return Err(io::Error::from_raw_os_error(libc::EBADMSG));
        };
        Ok(route)
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "an address has many other attributes")]
fn host_address(message: &AddressMessage) -> Option<HostAddress> {
    // On a point-to-point link `Address` is the other end, and `Local` is this one.
    let ip = message.attributes.iter().fold(None, |found, attribute| match attribute {
        AddressAttribute::Local(ip) => Some(*ip),
        AddressAttribute::Address(ip) => found.or(Some(*ip)),
        _ => found,
    })?;
    // For IPv6, the bit of `Secondary` means temporary.
    use AddressHeaderFlags as Flags;
    let passing = Flags::Secondary | Flags::DadFailed | Flags::Deprecated | Flags::Tentative;
    let is_lasting = ip.is_ipv4() || !message.header.flags.intersects(passing);
    Some(HostAddress { interface: message.header.index, ip, is_lasting })
}

fn family(ip: IpAddr) -> AddressFamily {
    if ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Returns the route to each address in a network namespace configured by the shell script
    /// `setup`. `None` if the test lacks the permission to create namespaces.
    fn routes<const N: usize>(setup: &str, addresses: [&str; N]) -> Option<[io::Result<Route>; N]> {
        let addresses = addresses.map(|address| address.parse().unwrap());
        in_namespace(setup, move |netlink| addresses.map(|address| netlink.route_to(address)))
    }

    /// Runs `query` in a network namespace configured by the shell script `setup`. `None` if the test lacks the
    /// permission to create namespaces.
    fn in_namespace<T: Send + 'static>(
        setup: &str,
        query: impl FnOnce(&Netlink) -> T + Send + 'static,
    ) -> Option<T> {
        let setup = setup.to_owned();
        // The namespace belongs to this thread and is removed when the thread ends.
        let query_thread = std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).ok()?;
            let output = Command::new("sh").args(["-ec", &setup]).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            let netlink = Netlink::open().unwrap();
            Some(query(&netlink))
        });
        query_thread.join().unwrap()
    }

    /// One interface with a subnet, and a default gateway in this subnet.
    const ONE_INTERFACE: &str = "ip link set lo up; ip link add near type veth peer name far; ip link set near up; ip link set far up; \
         ip addr add 10.77.9.1/24 dev near; ip addr add fd77:9::1/64 dev near nodad; \
         ip route add default via 10.77.9.2; ip -6 route add default via fd77:9::2; ";

    #[test]
    fn local_addresses_are_recognized_by_their_routes() {
        let setup = "ip -6 route add local 2001:db8:7::/64 dev lo; ip route add local 198.51.100.0/24 dev lo; \
                     sysctl -qw net.ipv6.conf.all.forwarding=1 net.ipv4.ip_nonlocal_bind=1 net.ipv6.ip_nonlocal_bind=1";
        let own = ["10.77.9.1", "fd77:9::1", "2001:db8:7::dead", "198.51.100.9", "fd77:9::"];
        let Some(found) = routes(&format!("{ONE_INTERFACE}{setup}"), own) else { return skipped() };
        for (address, route) in own.iter().zip(found) {
            assert_eq!(route.unwrap(), Route::Local, "{address}");
        }
        let others = ["10.77.9.2", "192.0.2.1", "fd77:9::2", "2001:db8::1"];
        let found = routes(&format!("{ONE_INTERFACE}{setup}"), others).unwrap().map(Result::unwrap);
        assert_eq!(found, [24, 0, 64, 0].map(|prefix_bits| Route::Unicast { prefix_bits }));
    }

    #[test]
    fn route_with_a_congestion_control_is_read() {
        let setup = format!("{ONE_INTERFACE} ip route add 192.0.2.0/24 dev near congctl reno initcwnd 20");
        let to = "192.0.2.1".parse().unwrap();
        let found = in_namespace(&setup, move |netlink| {
            (netlink.route_to(to).unwrap(), netlink.source_for(to).unwrap())
        });
        let Some(found) = found else { return skipped() };
        assert_eq!(found, (Route::Unicast { prefix_bits: 24 }, "10.77.9.1".parse().unwrap()));
    }

    #[test]
    fn addresses_are_listed_with_their_interfaces() {
        let setup = "ip addr add 10.77.9.5/24 dev near label near:1; ip addr add fd77:9::5/64 dev near nodad preferred_lft 0";
        let list = in_namespace(&format!("{ONE_INTERFACE}{setup}"), |netlink| netlink.addresses().unwrap());
        let Some(list) = list else { return skipped() };
        let find = |ip: &str| list.iter().find(|found| found.ip.to_string() == ip).unwrap();
        let near = find("10.77.9.1").interface;
        let found = ["10.77.9.5", "fd77:9::1", "fd77:9::5", "::1"].map(find);
        let found = found.map(|found| (found.interface == near, found.is_lasting));
        assert_eq!(found, [(true, true), (true, true), (true, false), (false, true)]);
    }

    #[test]
    fn broadcast_addresses_and_missing_routes_are_recognized() {
        let setup = format!("{ONE_INTERFACE} ip -6 route add unreachable 2001:db8:bad::/48");
        let addresses = ["10.77.9.255", "255.255.255.255", "ff02::1", "2001:db8:bad::1"];
        let Some([subnet, all, multicast, unreachable]) = routes(&setup, addresses) else { return skipped() };
        assert_eq!([subnet, all, multicast].map(Result::unwrap), [Route::Group; 3]);
        assert_eq!(unreachable.unwrap_err().kind(), io::ErrorKind::HostUnreachable);
    }

    #[test]
    fn source_of_connections_is_the_address_of_the_route() {
        for (to, expected) in [("3fff::1", "fd77:9::1"), ("192.0.2.1", "10.77.9.1")] {
            let [to, expected]: [IpAddr; 2] = [to, expected].map(|ip| ip.parse().unwrap());
            let Some(found) = in_namespace(ONE_INTERFACE, move |netlink| netlink.source_for(to)) else {
                return skipped();
            };
            assert_eq!(found.unwrap(), expected);
            let found = in_namespace("ip link set lo up", move |netlink| netlink.source_for(to)).unwrap();
            assert!(found.is_err(), "there is no route");
        }
    }

    #[test]
    fn added_addresses_and_default_routes_are_used() {
        let setup = "ip link add near index 7 type veth peer name far; ip link set far up";
        let own: [IpAddr; 2] = ["10.77.9.1", "fd77:9::1"].map(|ip| ip.parse().unwrap());
        let sources = in_namespace(setup, move |netlink| {
            netlink.set_limits(7, 1_420, 2_048).unwrap();
            netlink.bring_up(7).unwrap();
            for ip in own {
                netlink.add_address(7, ip, 24).unwrap();
                netlink.add_default_route(7, ip).unwrap();
            }
            assert_eq!(netlink.add_address(7, own[0], 24).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
            ["192.0.2.1", "3fff::1"].map(|to| netlink.source_for(to.parse().unwrap()).unwrap())
        });
        sources.map_or_else(skipped, |sources| assert_eq!(sources, own));
    }

    fn skipped() {
        skein_testing::skipped("routes of the kernel", "no permission to create network namespaces");
    }
}
