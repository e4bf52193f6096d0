//! Which client holds how many connections of a port, and which one gives way when they run short.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

/// An IPv4 address, or a /64 of IPv6: see [`skein_model::tls::limit::client_key`].
pub(super) type ClientKey = Ipv6Addr;

/// What a connection does. The least is closed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    /// It waits for a request or for the end of a handshake.
    Idle,
    /// It carries bytes that the edge does not read. A greater number means that it was used later.
    Stream(u64),
    Request,
}

/// The connections of one port, by client and by a number that grows with each connection.
#[derive(Debug)]
pub(super) struct PortConnections<T> {
    clients: BTreeMap<ClientKey, BTreeMap<u64, T>>,
    by_count: BTreeSet<(usize, ClientKey)>,
    total: usize,
}

impl<T> Default for PortConnections<T> {
    fn default() -> Self {
        Self { clients: BTreeMap::new(), by_count: BTreeSet::new(), total: 0 }
    }
}

impl<T> PortConnections<T> {
    pub(super) fn total(&self) -> usize {
        self.total
    }

    pub(super) fn count_of(&self, client: ClientKey) -> usize {
        self.clients.get(&client).map_or(0, BTreeMap::len)
    }

    /// The greatest number of connections that a client has, and that client.
    pub(super) fn largest(&self) -> Option<(usize, ClientKey)> {
        self.by_count.last().copied()
    }

    pub(super) fn insert(&mut self, client: ClientKey, number: u64, connection: T) {
        let held = self.clients.entry(client).or_default();
        self.by_count.remove(&(held.len(), client));
        held.insert(number, connection);
        self.by_count.insert((held.len(), client));
        self.total += 1;
    }

    pub(super) fn remove(&mut self, client: ClientKey, number: u64) -> Option<T> {
        let held = self.clients.get_mut(&client)?;
        let connection = held.remove(&number)?;
        self.by_count.remove(&(held.len() + 1, client));
        if held.is_empty() {
            self.clients.remove(&client);
        } else {
            self.by_count.insert((held.len(), client));
        }
        self.total -= 1;
        Some(connection)
    }

    /// Removes the connection that gives way to a new one, whose client has `own` already. `None` if the new one has to
    /// be refused. Connections without an `activity` can't be closed yet.
    pub(super) fn displace(&mut self, own: usize, activity: impl Fn(&T) -> Option<Activity>) -> Option<T> {
        let (count, client) = self.largest().filter(|(count, _)| *count > own)?;
        let held = self.clients.get(&client)?;
        let candidates =
            || held.iter().filter_map(|(number, connection)| Some((activity(connection)?, *number)));
        let mut chosen = candidates().find(|(activity, _)| *activity == Activity::Idle);
        // Two clients that would only swap places do not interrupt each other.
        if chosen.is_none() && count > own + 1 {
            chosen = candidates().min();
        }
        self.remove(client, chosen?.1)
    }
}

#[cfg(test)]
mod tests {
    use super::Activity::{Idle, Request, Stream};
    use super::*;

    /// The connections that give way, one after another, to clients that have `own` each.
    fn displaced(clients: &[&[Activity]], own: usize) -> Vec<(u128, Activity)> {
        let mut port_connections = PortConnections::default();
        for (client, activities) in (0..).zip(clients) {
            for (number, activity) in (0..).zip(*activities) {
                port_connections.insert(Ipv6Addr::from_bits(client), number, (client, *activity));
            }
        }
        std::iter::from_fn(|| port_connections.displace(own, |(_, activity)| Some(*activity))).collect()
    }

    #[test]
    fn largest_client_loses_idle_connections_then_quiet_streams_then_requests() {
        let large = [Request, Stream(9), Stream(2), Idle, Request, Request];
        assert_eq!(
            displaced(&[&large, &[Idle]], 1),
            [Idle, Stream(2), Stream(9), Request].map(|lost| (0, lost))
        );
    }

    #[test]
    fn client_with_as_many_connections_displaces_none() {
        assert_eq!(displaced(&[&[Idle, Idle]], 2), []);
    }

    #[test]
    fn only_connection_of_a_client_gives_way_only_while_it_is_idle() {
        assert_eq!(displaced(&[&[Request], &[Idle]], 0), [(1, Idle)]);
    }
}
