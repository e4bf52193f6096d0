//! The open flows of each Machine and WireGuard peer: TCP connections and UDP flows that end at this
//! node, and DNS queries that wait for their answers.
//!
//! Each limit applies to one client, so a client cannot exhaust the resources of others.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lru::LruCache;
use skein_descriptors::{Holder, Share};
use skein_model::policy::Transport;
use skein_model::sixpn::{FlowAddresses, PrivateAddress};
use tokio::sync::mpsc;

/// The maximum number of TCP connections and UDP flows from one client to one address. Those to all addresses together
/// are limited by its [`Share`].
const MAX_FLOWS_TO_ADDRESS: usize = 1_024;
/// The maximum number of UDP flows of one client. It bounds the sockets of a client that sends datagrams to many
/// addresses.
const MAX_UDP_FLOWS: usize = 4_096;
/// The maximum number of DNS queries of one client in flight. It exceeds the limit for queries that wait for
/// upstream servers, so private names are still resolved while those servers do not respond.
const MAX_QUERIES: usize = 1_024;
/// The maximum number of packets queued for the task of a flow. Further packets are dropped.
const MAX_QUEUED_PACKETS: usize = 128;

/// The transport protocol of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

/// The table of open flows. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct FlowTable(Arc<Mutex<HashMap<PrivateAddress, Client>>>);

/// The open flows and DNS queries of one client. A client without any has no entry.
#[derive(Debug)]
struct Client {
    /// By destination address.
    tcp_flows: HashMap<IpAddr, HashMap<FlowAddresses, Flow>>,
    /// By destination address, in the order of their last datagrams, either way.
    udp_flows: LruCache<IpAddr, LruCache<FlowAddresses, Flow>>,
    /// The number of UDP flows to all addresses.
    udp_count: usize,
    queries: usize,
    last_flow: u64,
}

/// The queue to the task of a flow. The task ends when this value is dropped.
#[derive(Debug)]
struct Flow {
    /// Distinguishes this flow from a later flow with the same addresses.
    number: u64,
    packets: mpsc::Sender<Vec<u8>>,
    _share: Share,
}

/// The result of queueing a packet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FlowDelivery {
    /// The packet was queued for the task of the flow.
    Queued,
    Full,
    /// There is no such flow.
    Unknown,
}

/// Keeps a flow in the table until it is dropped.
#[derive(Debug)]
pub(crate) struct FlowEntry {
    table: FlowTable,
    client: PrivateAddress,
    protocol: Protocol,
    addresses: FlowAddresses,
    number: u64,
}

/// Counts a DNS query until it is dropped.
#[derive(Debug)]
pub(crate) struct QueryEntry {
    table: FlowTable,
    client: PrivateAddress,
}

impl Default for Client {
    fn default() -> Self {
        Self {
            tcp_flows: HashMap::new(),
            udp_flows: LruCache::unbounded(),
            udp_count: 0,
            queries: 0,
            last_flow: 0,
        }
    }
}

impl Client {
    /// Makes room for one more flow to an address; `false` at the limit. Evicts the UDP flow that has been idle for
    /// longest, because most UDP flows are one request and its response. TCP connections are never evicted.
    fn make_room(&mut self, protocol: Protocol, to: IpAddr) -> bool {
        let tcp_flows = self.tcp_flows.get(&to).map_or(0, HashMap::len);
        let udp_flows = self.udp_flows.peek(&to).map_or(0, LruCache::len);
        if tcp_flows + udp_flows >= MAX_FLOWS_TO_ADDRESS {
            return self.evict_udp_flow(to);
        }
        if protocol == Protocol::Udp && self.udp_count >= MAX_UDP_FLOWS {
            return self.evict_any_udp_flow();
        }
        true
    }

    /// Evicts UDP flows until the client has a share for one more flow.
    fn take_share(&mut self, holder: Holder) -> Option<Share> {
        loop {
            let share = Share::take(holder);
            if share.is_some() || !self.evict_any_udp_flow() {
                return share;
            }
        }
    }

    fn evict_any_udp_flow(&mut self) -> bool {
        let idle_longest = self.udp_flows.peek_lru().map(|(to, _)| *to);
        idle_longest.is_some_and(|to| self.evict_udp_flow(to))
    }

    /// Evicts the UDP flow to an address that has been idle for longest; `false` if there is none.
    fn evict_udp_flow(&mut self, to: IpAddr) -> bool {
        let idle_longest =
            self.udp_flows.peek(&to).and_then(|flows| flows.peek_lru()).map(|(addresses, _)| *addresses);
        idle_longest.is_some_and(|addresses| self.remove(Protocol::Udp, &addresses))
    }

    /// Returns the flow with these addresses. A UDP flow then counts as recently used.
    fn get(&mut self, protocol: Protocol, addresses: &FlowAddresses) -> Option<&Flow> {
        match protocol {
            Protocol::Tcp => self.tcp_flows.get(&addresses.to.ip())?.get(addresses),
            Protocol::Udp => self.udp_flows.get_mut(&addresses.to.ip())?.get(addresses),
        }
    }

    fn insert(&mut self, protocol: Protocol, addresses: FlowAddresses, flow: Flow) {
        let to = addresses.to.ip();
        match protocol {
            Protocol::Tcp => drop(self.tcp_flows.entry(to).or_default().insert(addresses, flow)),
            Protocol::Udp => {
                let flows = self.udp_flows.get_or_insert_mut(to, LruCache::unbounded);
                self.udp_count += usize::from(flows.put(addresses, flow).is_none());
            }
        }
    }

    /// Removes a flow; `false` if there is none with these addresses.
    fn remove(&mut self, protocol: Protocol, addresses: &FlowAddresses) -> bool {
        let to = addresses.to.ip();
        let (removed, is_last) = match protocol {
            Protocol::Tcp => {
                let Some(flows) = self.tcp_flows.get_mut(&to) else { return false };
                (flows.remove(addresses).is_some(), flows.is_empty())
            }
            Protocol::Udp => {
                let Some(flows) = self.udp_flows.peek_mut(&to) else { return false };
                let removed = flows.pop(addresses).is_some();
                self.udp_count -= usize::from(removed);
                (removed, flows.is_empty())
            }
        };
        match protocol {
            Protocol::Tcp if is_last => drop(self.tcp_flows.remove(&to)),
            Protocol::Udp if is_last => drop(self.udp_flows.pop(&to)),
            Protocol::Tcp | Protocol::Udp => {}
        }
        removed
    }

    #[expect(clippy::disallowed_methods, reason = "the order does not matter")]
    fn flows(&self) -> impl Iterator<Item = (Protocol, FlowAddresses)> {
        let tcp_flows =
            self.tcp_flows.values().flat_map(HashMap::keys).map(|addresses| (Protocol::Tcp, *addresses));
        let udp_flows =
            self.udp_flows.iter().flat_map(|(_, flows)| flows.iter().map(|(addresses, _)| *addresses));
        tcp_flows.chain(udp_flows.map(|addresses| (Protocol::Udp, addresses)))
    }

    fn is_empty(&self) -> bool {
        self.tcp_flows.is_empty() && self.udp_flows.is_empty() && self.queries == 0
    }
}

impl FlowTable {
    fn lock(&self) -> MutexGuard<'_, HashMap<PrivateAddress, Client>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Hands a packet, or the payload of a datagram, to the task of its flow.
    pub(crate) fn pass(
        &self,
        client: PrivateAddress,
        protocol: Protocol,
        addresses: FlowAddresses,
        bytes: &[u8],
    ) -> FlowDelivery {
        let mut clients = self.lock();
        match clients.get_mut(&client).and_then(|client| client.get(protocol, &addresses)) {
            Some(flow) if flow.packets.try_send(bytes.to_vec()).is_ok() => FlowDelivery::Queued,
            Some(_) => FlowDelivery::Full,
            None => FlowDelivery::Unknown,
        }
    }

    /// Whether a flow is open.
    pub(crate) fn contains(
        &self,
        client: PrivateAddress,
        protocol: Protocol,
        addresses: FlowAddresses,
    ) -> bool {
        self.lock().get_mut(&client).is_some_and(|client| client.get(protocol, &addresses).is_some())
    }

    /// Opens a flow, whose task gets its packets; `None` when the client has too many connections, or the flow
    /// is open already.
    pub(crate) fn open(
        &self,
        client: PrivateAddress,
        protocol: Protocol,
        addresses: FlowAddresses,
    ) -> Option<(FlowEntry, mpsc::Receiver<Vec<u8>>)> {
        let mut clients = self.lock();
        let entry = clients.entry(client).or_default();
        if entry.get(protocol, &addresses).is_some() || !entry.make_room(protocol, addresses.to.ip()) {
            return None;
        }
        let share = entry.take_share(Holder::Local(client.address()))?;
        entry.last_flow += 1;
        let number = entry.last_flow;
        let (sender, packets) = mpsc::channel(MAX_QUEUED_PACKETS);
        entry.insert(protocol, addresses, Flow { number, packets: sender, _share: share });
        Some((FlowEntry { table: self.clone(), client, protocol, addresses, number }, packets))
    }

    /// Ends the flows for which `is_kept` returns `false`. The arguments are the client, the protocol and the
    /// destination.
    pub(crate) fn retain(&self, is_kept: impl Fn(PrivateAddress, Transport, SocketAddr) -> bool) {
        for (client, entry) in self.lock().iter_mut() {
            let is_ended = |(protocol, addresses): &(Protocol, FlowAddresses)| {
                let transport = match protocol {
                    Protocol::Tcp => Transport::Tcp,
                    Protocol::Udp => Transport::Udp,
                };
                !is_kept(*client, transport, addresses.to)
            };
            let ended: Vec<(Protocol, FlowAddresses)> = entry.flows().filter(is_ended).collect();
            for (protocol, addresses) in ended {
                entry.remove(protocol, &addresses);
            }
        }
    }

    /// Counts a DNS query of a client; `None` when too many are being answered.
    pub(crate) fn count_query(&self, client: PrivateAddress) -> Option<QueryEntry> {
        let mut clients = self.lock();
        let entry = clients.entry(client).or_default();
        if entry.queries >= MAX_QUERIES {
            return None;
        }
        entry.queries += 1;
        Some(QueryEntry { table: self.clone(), client })
    }

    /// Applies `change` to the entry of a client, and removes the entry if it is empty afterwards.
    fn change_client(&self, client: PrivateAddress, change: impl FnOnce(&mut Client)) {
        let mut clients = self.lock();
        if let Some(entry) = clients.get_mut(&client) {
            change(entry);
            if entry.is_empty() {
                clients.remove(&client);
            }
        }
    }
}

impl FlowEntry {
    /// Counts a further descriptor of the flow; `None` if its client has used up its share.
    pub(crate) fn take_share(&self) -> Option<Share> {
        self.table.lock().get_mut(&self.client)?.take_share(Holder::Local(self.client.address()))
    }

    /// Marks the UDP flow as recently used, because the other end sent a datagram.
    pub(crate) fn touch(&self) {
        if let Some(client) = self.table.lock().get_mut(&self.client) {
            client.get(Protocol::Udp, &self.addresses);
        }
    }
}

impl Drop for FlowEntry {
    fn drop(&mut self) {
        let Self { table, client, protocol, addresses, number } = self;
        table.change_client(*client, |entry| {
            // The flow may have been evicted, and another one opened with the same addresses.
            if entry.get(*protocol, addresses).is_some_and(|flow| flow.number == *number) {
                entry.remove(*protocol, addresses);
            }
        });
    }
}

impl Drop for QueryEntry {
    fn drop(&mut self) {
        self.table.change_client(self.client, |entry| entry.queries -= 1);
    }
}

#[cfg(test)]
mod tests {
    use skein_model::{NetworkId, NodeNumber};

    use super::*;

    fn machine(number: u32) -> PrivateAddress {
        PrivateAddress { network: NetworkId(1), node: NodeNumber(1), number }
    }

    /// Addresses that differ in the client's port.
    fn from_port(port: usize) -> FlowAddresses {
        to_address(port, "192.0.2.1")
    }

    fn to_address(port: usize, to: &str) -> FlowAddresses {
        let from = format!("172.19.0.2:{port}").parse().unwrap();
        FlowAddresses { from, to: format!("{to}:9").parse().unwrap() }
    }

    type Opened = (FlowEntry, mpsc::Receiver<Vec<u8>>);

    /// A table in which a Machine has as many flows to an address as it may, from the ports 1 to
    /// [`MAX_FLOWS_TO_ADDRESS`].
    fn full(protocol: Protocol) -> (FlowTable, Vec<Opened>) {
        let table = FlowTable::default();
        let open = |port| table.open(machine(1), protocol, from_port(port)).unwrap();
        let opened = (1..=MAX_FLOWS_TO_ADDRESS).map(open).collect();
        (table, opened)
    }

    #[test]
    fn new_flow_evicts_the_udp_flow_idle_for_longest() {
        let (table, opened) = full(Protocol::Udp);
        // The first two are in use: one sent a datagram, the other got one.
        assert_eq!(table.pass(machine(1), Protocol::Udp, from_port(1), b"x"), FlowDelivery::Queued);
        opened[1].0.touch();
        let _connection = table.open(machine(1), Protocol::Tcp, from_port(1)).unwrap();
        let _exchange = table.open(machine(1), Protocol::Udp, from_port(5_000)).unwrap();
        let ended: Vec<usize> =
            (1..=MAX_FLOWS_TO_ADDRESS).filter(|port| opened[port - 1].1.is_closed()).collect();
        assert_eq!(ended, [3, 4]);
    }

    #[test]
    fn connections_are_limited_per_destination_address_and_not_in_total() {
        let (table, _opened) = full(Protocol::Tcp);
        let more: Vec<Opened> = (0..3 * MAX_FLOWS_TO_ADDRESS)
            .map(|number| {
                let to = format!("198.51.100.{}", number / MAX_FLOWS_TO_ADDRESS);
                table.open(machine(1), Protocol::Tcp, to_address(number + 1, &to)).unwrap()
            })
            .collect();
        assert!(table.open(machine(1), Protocol::Tcp, to_address(5_000, "198.51.100.2")).is_none());
        drop(more);
        assert!(table.open(machine(1), Protocol::Tcp, to_address(5_000, "198.51.100.2")).is_some());
    }

    #[test]
    fn udp_flows_to_many_addresses_end_in_the_order_of_their_last_use() {
        let table = FlowTable::default();
        let to = |number: usize| to_address(1, &format!("10.0.{}.{}", number / 256, number % 256));
        let mut opened: Vec<Opened> = Vec::new();
        for number in 0..MAX_UDP_FLOWS + 2 {
            opened.push(table.open(machine(1), Protocol::Udp, to(number)).unwrap());
            opened[0].0.touch();
        }
        let ended: Vec<usize> = (0..opened.len()).filter(|number| opened[*number].1.is_closed()).collect();
        assert_eq!(ended, [1, 2]);
    }

    #[test]
    fn tcp_connection_is_never_evicted() {
        let (table, opened) = full(Protocol::Tcp);
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            assert!(table.open(machine(1), protocol, from_port(5_000)).is_none());
        }
        assert!(opened.iter().all(|(_, packets)| !packets.is_closed()));
        assert!(table.open(machine(2), Protocol::Tcp, from_port(1)).is_some(), "another Machine has room");
    }

    #[test]
    fn end_of_an_evicted_udp_flow_keeps_its_successor_open() {
        let (table, mut opened) = full(Protocol::Udp);
        let replaced = opened.remove(0);
        let _other = table.open(machine(1), Protocol::Udp, from_port(5_000)).unwrap();
        let _again = table.open(machine(1), Protocol::Udp, from_port(1)).unwrap();
        drop(replaced);
        assert_eq!(table.pass(machine(1), Protocol::Udp, from_port(1), b"x"), FlowDelivery::Queued);
    }

    #[test]
    fn dns_query_limit_is_per_client_and_entries_are_removed() {
        let table = FlowTable::default();
        let queries: Vec<QueryEntry> =
            (0..MAX_QUERIES).map(|_| table.count_query(machine(1)).unwrap()).collect();
        assert!(table.count_query(machine(1)).is_none());
        drop(table.count_query(machine(2)).unwrap());
        drop(queries);
        assert!(table.lock().is_empty());
    }
}
