//! The clients of UDP services. A Machine gets their datagrams with the client's address as source. A datagram
//! of the Machine is a response if it goes from the service's port to the address of such a client.
//!
//! A program that listens on IPv4 only refuses the datagrams of IPv6 clients. It then sees these clients under
//! IPv4 stand-ins ([`crate::stand_in`]).

use std::collections::HashMap;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use lru::LruCache;
use skein_model::sixpn::{FlowAddresses, GLOBAL_SERVICES, GLOBAL_SERVICES_V6, PrivateAddress};
use skein_model::udp::{Direction, FlowKey, ServiceDatagram};
use skein_model::{MachineId, NodeNumber};

use crate::packets::reply;
use crate::stand_in;

/// The maximum number of clients of one port of a Machine. A further one replaces the client that was idle for longest.
const MAX_CLIENTS: NonZeroUsize = NonZeroUsize::new(65_536).unwrap();
/// How long IPv6 is not tried again after a program refused it, in milliseconds.
const IPV4_ONLY_MS: u64 = 60_000;
/// The number of IPv4 stand-ins for clients with the same port.
const STAND_INS: u8 = 254;

#[derive(Debug, Default)]
pub(crate) struct ServiceClients(Mutex<HashMap<(PrivateAddress, u16), PortClients>>);

#[derive(Debug)]
struct PortClients {
    /// By the address under which the Machine sees the client.
    clients: LruCache<SocketAddr, Client>,
    /// The address under which the Machine sees the client of each flow.
    visible_addresses: HashMap<FlowKey, SocketAddr>,
    /// Until this time the program counts as one that listens on IPv4 only.
    ipv4_only_until_ms: u64,
}

#[derive(Debug)]
struct Client {
    flow: FlowKey,
    machine: MachineId,
    /// The edge that received the client's last datagram.
    edge: NodeNumber,
    /// When the last datagram was sent, in either direction.
    last_ms: u64,
    /// The flow ends after this time without a datagram.
    idle_ms: u64,
    /// The last datagram of a client with an IPv6 address, until the Machine responds.
    unanswered: Option<Bytes>,
}

impl PortClients {
    fn new() -> Self {
        let clients = LruCache::new(MAX_CLIENTS);
        let visible_addresses = HashMap::new();
        Self { clients, visible_addresses, ipv4_only_until_ms: 0 }
    }

    /// Adds or updates a client, and returns the address under which the Machine sees it.
    fn add(&mut self, client: Client) -> SocketAddr {
        let flow = client.flow;
        let visible_address = self.choose_address(&client);
        if let Some(previous) = self.visible_addresses.insert(flow, visible_address)
            && previous != visible_address
        {
            self.clients.pop(&previous);
        }
        if let Some((_, replaced)) = self.clients.push(visible_address, client)
            && replaced.flow != flow
        {
            self.visible_addresses.remove(&replaced.flow);
        }
        visible_address
    }

    /// Chooses the address under which the Machine sees a client. It stays the same while the Machine can
    /// receive packets from it.
    fn choose_address(&self, client: &Client) -> SocketAddr {
        let flow = client.flow;
        let is_ipv4_only = client.last_ms < self.ipv4_only_until_ms;
        let is_receivable = |address: &SocketAddr| address.is_ipv4() || !is_ipv4_only;
        if let Some(known) = self.visible_addresses.get(&flow).copied().filter(is_receivable) {
            return known;
        }
        let is_free = |address: &SocketAddr| {
            let other = self.clients.peek(address);
            other.is_none_or(|other| other.flow == flow || other.last_ms + other.idle_ms <= client.last_ms)
        };
        let real = Some(stand_in::seen_as(flow.client)).filter(is_receivable);
        let stand_ins = (0..STAND_INS).map(|attempt| stand_in::as_v4(flow.client, attempt));
        // Without a free stand-in, the client replaces another one with the same port.
        real.into_iter().chain(stand_ins).find(is_free).unwrap_or(stand_in::as_v4(flow.client, 0))
    }
}

/// The packet that gives a datagram to a Machine.
fn build_packet(port: u16, visible_address: SocketAddr, payload: &[u8]) -> Option<Vec<u8>> {
    let to = match visible_address {
        SocketAddr::V4(_) => (GLOBAL_SERVICES.0, port).into(),
        SocketAddr::V6(_) => (GLOBAL_SERVICES_V6, port).into(),
    };
    reply::datagram(visible_address, to, payload)
}

impl ServiceClients {
    fn lock(&self) -> MutexGuard<'_, HashMap<(PrivateAddress, u16), PortClients>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the packet that gives the datagram of a client to a Machine. `is_attached` tells which Machines
    /// still exist.
    pub(crate) fn packet_for_machine(
        &self,
        machine: PrivateAddress,
        edge: NodeNumber,
        datagram: &ServiceDatagram,
        (now_ms, idle): (u64, Duration),
        is_attached: impl Fn(PrivateAddress) -> bool,
    ) -> Option<Vec<u8>> {
        let flow = datagram.flow;
        let payload = &datagram.payload;
        let port = flow.public.port();
        let mut ports = self.lock();
        if !ports.contains_key(&(machine, port)) {
            ports.retain(|(machine, _), _| is_attached(*machine));
        }
        let clients = ports.entry((machine, port)).or_insert_with(PortClients::new);
        let visible_address = clients.add(Client {
            flow,
            machine: datagram.machine,
            edge,
            last_ms: now_ms,
            idle_ms: u64::try_from(idle.as_millis()).unwrap_or(u64::MAX),
            unanswered: flow.client.is_ipv6().then(|| payload.clone()),
        });
        drop(ports);
        build_packet(port, visible_address, payload)
    }

    /// Finds the client to which a datagram of a Machine is a response. Returns the response with the node of
    /// the client's edge; `None` if the datagram is not a response.
    pub(crate) fn match_response(
        &self,
        machine: PrivateAddress,
        addresses: FlowAddresses,
        payload: &[u8],
        now_ms: u64,
    ) -> Option<(NodeNumber, ServiceDatagram)> {
        let mut ports = self.lock();
        let client = ports.get_mut(&(machine, addresses.from.port()))?.clients.get_mut(&addresses.to)?;
        if client.last_ms + client.idle_ms <= now_ms {
            return None;
        }
        client.last_ms = now_ms;
        client.unanswered = None;
        let Client { flow, machine, edge, .. } = *client;
        let payload = Bytes::copy_from_slice(payload);
        Some((edge, ServiceDatagram { direction: Direction::ToClient, machine, flow, payload }))
    }

    /// Handles an ICMP error of a Machine: its program does not listen on IPv6 at `port`. Returns the packets that
    /// give it the unanswered datagrams over IPv4.
    pub(crate) fn on_ipv6_refused(&self, machine: PrivateAddress, port: u16, now_ms: u64) -> Vec<Vec<u8>> {
        let mut ports = self.lock();
        let Some(port_clients) = ports.get_mut(&(machine, port)) else { return Vec::new() };
        port_clients.ipv4_only_until_ms = now_ms + IPV4_ONLY_MS;
        let is_unanswered =
            |(address, client): &(&SocketAddr, &Client)| address.is_ipv6() && client.unanswered.is_some();
        let unanswered: Vec<SocketAddr> =
            port_clients.clients.iter().filter(is_unanswered).map(|(address, _)| *address).collect();
        let mut packets = Vec::new();
        // The cache begins with the newest client.
        for address in unanswered.into_iter().rev() {
            let Some(client) = port_clients.clients.pop(&address) else { continue };
            port_clients.visible_addresses.remove(&client.flow);
            let payload = client.unanswered.clone().unwrap_or_default();
            let visible_address = port_clients.add(Client { unanswered: None, last_ms: now_ms, ..client });
            packets.extend(build_packet(port, visible_address, &payload));
        }
        packets
    }
}

#[cfg(test)]
mod tests {
    use skein_model::NetworkId;

    use super::*;
    use crate::packets::transport::{TransportPacket, read};

    const IDLE: Duration = Duration::from_secs(1);
    const MACHINE: PrivateAddress = PrivateAddress { network: NetworkId(1), node: NodeNumber(1), number: 7 };

    fn datagram(client: &str, public: &str) -> ServiceDatagram {
        let flow = FlowKey { client: client.parse().unwrap(), public: public.parse().unwrap() };
        let direction = Direction::ToMachine;
        let payload = Bytes::from_static(b"hello");
        ServiceDatagram { direction, machine: MachineId::from_bits(7), flow, payload }
    }

    /// The ends of the packet that the Machine gets.
    fn receive(clients: &ServiceClients, datagram: &ServiceDatagram, now_ms: u64) -> FlowAddresses {
        let packet =
            clients.packet_for_machine(MACHINE, NodeNumber(2), datagram, (now_ms, IDLE), |_| true).unwrap();
        addresses(&packet)
    }

    fn addresses(packet: &[u8]) -> FlowAddresses {
        let TransportPacket::Udp { addresses, payload: b"hello" } = read(packet) else {
            panic!("{packet:?}")
        };
        addresses
    }

    fn reversed(addresses: FlowAddresses) -> FlowAddresses {
        FlowAddresses { from: addresses.to, to: addresses.from }
    }

    #[test]
    fn machine_sees_the_client_and_only_its_response_returns_to_it() {
        let clients = ServiceClients::default();
        let datagram = datagram("192.0.2.9:40000", "203.0.113.2:53");
        let received = receive(&clients, &datagram, 1);
        assert_eq!((received.from, received.to), (datagram.flow.client, "172.19.0.2:53".parse().unwrap()));
        let response = reversed(received);
        let (edge, returned) = clients.match_response(MACHINE, response, b"x", 2).unwrap();
        assert_eq!(
            (edge, returned.flow, returned.direction),
            (NodeNumber(2), datagram.flow, Direction::ToClient)
        );
        for other in [
            FlowAddresses { from: "172.19.0.2:40000".parse().unwrap(), ..response },
            FlowAddresses { to: "192.0.2.9:53".parse().unwrap(), ..response },
        ] {
            assert!(
                clients.match_response(MACHINE, other, b"x", 2).is_none(),
                "a datagram of its own: {other:?}"
            );
        }
        let neighbour = PrivateAddress { number: 8, ..MACHINE };
        assert!(clients.match_response(neighbour, response, b"x", 2).is_none());
        assert!(
            clients.match_response(MACHINE, response, b"x", 1_001).is_some(),
            "the response kept the flow open"
        );
        assert!(clients.match_response(MACHINE, response, b"x", 2_001).is_none(), "the flow was idle");
    }

    #[test]
    fn program_that_refuses_ipv6_gets_the_datagrams_over_ipv4() {
        let clients = ServiceClients::default();
        let first = datagram("[2001:db8:7::1]:40000", "[2001:db8::2]:53");
        let second = datagram("[2001:db8:8::1]:40000", "[2001:db8::2]:53");
        let refused = receive(&clients, &first, 1);
        assert_eq!((refused.from, refused.to.ip()), (first.flow.client, GLOBAL_SERVICES_V6.into()));
        receive(&clients, &second, 1);
        let again = clients.on_ipv6_refused(MACHINE, 53, 2);
        let [one, two] = [&again[0], &again[1]].map(|packet| addresses(packet));
        assert_eq!(
            (one.from, two.from),
            ("198.51.100.1:40000".parse().unwrap(), "198.51.100.2:40000".parse().unwrap())
        );
        assert_eq!(clients.match_response(MACHINE, reversed(two), b"x", 3).unwrap().1.flow, second.flow);
        assert_eq!(receive(&clients, &first, 4), one, "the client keeps its address");
        assert!(clients.on_ipv6_refused(MACHINE, 53, 5).is_empty());
    }

    #[test]
    fn ports_of_a_removed_machine_are_forgotten() {
        let clients = ServiceClients::default();
        receive(&clients, &datagram("192.0.2.9:1", "203.0.113.2:53"), 1);
        let other = datagram("192.0.2.9:1", "203.0.113.2:54");
        let to = PrivateAddress { number: 8, ..MACHINE };
        clients.packet_for_machine(to, NodeNumber(2), &other, (1, IDLE), |machine| machine == to).unwrap();
        assert_eq!(clients.lock().len(), 1);
    }
}
