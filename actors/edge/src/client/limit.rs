//! Limits the connections of clients. No client is limited while there is room. When a port is full or file descriptors
//! run short, a new connection displaces one of the client that holds most.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use skein_cluster::BoxFuture;
use skein_model::tls::limit::client_key;
use tokio::task::AbortHandle;
use tokio_util::sync::DropGuard;

use crate::client::connection::Connection;
use crate::client::port_connections::{Activity, ClientKey, PortConnections};

/// For this long, in milliseconds, a client can't take back a descriptor that it had to give up.
const CAP_MS: u64 = 10_000;
/// The least time between two warnings about a full port, in milliseconds.
const WARNING_INTERVAL_MS: u64 = 10_000;

/// The connections of all ports of an edge.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    /// Locked when a connection begins and ends, and not for its requests.
    table: Mutex<Table>,
    /// Numbers the ports and the connections.
    sequence: AtomicU64,
}

#[derive(Debug, Default)]
struct Table {
    ports: BTreeMap<u64, PortConnections<Arc<OpenConnection>>>,
    cap: Option<ClientCap>,
    next_warning_ms: u64,
}

/// The client that last gave up a descriptor, and the connections that it has left.
#[derive(Debug, Clone, Copy)]
struct ClientCap {
    client: ClientKey,
    count: usize,
    until_ms: u64,
}

/// What the limit knows of one connection.
#[derive(Debug, Default)]
pub(crate) struct OpenConnection {
    task: OnceLock<AbortHandle>,
    http: OnceLock<Weak<Connection>>,
    is_stream: AtomicBool,
    /// The value of [`Clients::sequence`] when the task last ran.
    last_used: AtomicU64,
}

impl OpenConnection {
    /// Names the task whose end closes the connection.
    pub(crate) fn set_task(&self, task: AbortHandle) {
        self.task.get_or_init(|| task);
    }

    pub(crate) fn set_http(&self, connection: &Arc<Connection>) {
        self.http.get_or_init(|| Arc::downgrade(connection));
    }

    fn activity(&self) -> Option<Activity> {
        self.task.get()?;
        let stream = Activity::Stream(self.last_used.load(Ordering::Relaxed));
        Some(match self.http.get().and_then(Weak::upgrade) {
            Some(http) if http.is_upgraded() => stream,
            Some(http) if http.timeouts.is_busy() => Activity::Request,
            None if self.is_stream.load(Ordering::Relaxed) => stream,
            Some(_) | None => Activity::Idle,
        })
    }
}

impl Clients {
    pub(crate) fn add_port(self: &Arc<Self>, max: usize) -> PortLimit {
        PortLimit { clients: Arc::clone(self), port: self.sequence.fetch_add(1, Ordering::Relaxed), max }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    fn count_of(&self, client: ClientKey) -> usize {
        self.ports.values().map(|port| port.count_of(client)).sum()
    }

    /// Descriptors are shared by all ports, so the connection can be one of any port.
    fn displace_for_descriptor(&mut self, newcomer: ClientKey, now_ms: u64) -> Option<Arc<OpenConnection>> {
        let own = self.count_of(newcomer);
        let port = self.ports.values_mut().max_by_key(|port| port.largest())?;
        let (_, client) = port.largest()?;
        let displaced = port.displace(own, |connection| connection.activity())?;
        self.cap = Some(ClientCap { client, count: self.count_of(client).max(1), until_ms: now_ms + CAP_MS });
        Some(displaced)
    }
}

/// The limit of one listener.
#[derive(Debug, Clone)]
pub(crate) struct PortLimit {
    clients: Arc<Clients>,
    port: u64,
    max: usize,
}

impl PortLimit {
    pub(crate) fn open_count(&self) -> usize {
        self.clients.table().ports.get(&self.port).map_or(0, PortConnections::total)
    }

    /// Counts a new connection, and closes another one if it needs the room. `None` if the new one has to be closed.
    pub(crate) fn admit(&self, address: IpAddr, lacks_descriptors: bool, now_ms: u64) -> Option<Permit> {
        let client = client_key(address);
        let number = self.clients.sequence.fetch_add(1, Ordering::Relaxed);
        let connection = Arc::new(OpenConnection::default());
        let mut guard = self.clients.table();
        let table = &mut *guard;
        if table.cap.is_some_and(|cap| {
            cap.client == client && now_ms < cap.until_ms && table.count_of(client) >= cap.count
        }) {
            return None;
        }
        let displaced = match table.ports.get_mut(&self.port).filter(|port| port.total() >= self.max) {
            Some(full) => {
                if now_ms >= table.next_warning_ms {
                    table.next_warning_ms = now_ms + WARNING_INTERVAL_MS;
                    let (held, by) = full.largest()?;
                    let client = by.to_canonical();
                    tracing::warn!(limit = self.max, %client, held, "too many connections; some are closed");
                }
                Some(full.displace(full.count_of(client), |connection| connection.activity())?)
            }
            None if lacks_descriptors => Some(table.displace_for_descriptor(client, now_ms)?),
            None => None,
        };
        table.ports.entry(self.port).or_default().insert(client, number, Arc::clone(&connection));
        // The end of the task takes the lock.
        drop(guard);
        if let Some(task) = displaced.as_ref().and_then(|displaced| displaced.task.get()) {
            task.abort();
        }
        Some(Permit { limit: self.clone(), client, number, connection, lender: None })
    }
}

/// Counts a connection until it is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    limit: PortLimit,
    client: ClientKey,
    number: u64,
    pub(crate) connection: Arc<OpenConnection>,
    /// Tells the part of the node that has lent the socket when the connection has ended.
    pub(crate) lender: Option<DropGuard>,
}

impl Permit {
    /// Counts the connection for the client that a load balancer has named.
    pub(crate) fn move_to(&mut self, address: IpAddr) {
        let balancer = std::mem::replace(&mut self.client, client_key(address));
        if let Some(port) = self.limit.clients.table().ports.get_mut(&self.limit.port)
            && let Some(connection) = port.remove(balancer, self.number)
        {
            port.insert(self.client, self.number, connection);
        }
    }

    /// Runs the future that serves the connection, and notes each use.
    pub(crate) async fn serve(&self, mut serving: BoxFuture<'static, ()>) {
        let OpenConnection { http, is_stream, last_used, .. } = &*self.connection;
        is_stream.store(http.get().is_none(), Ordering::Relaxed);
        poll_fn(|cx| {
            last_used.store(self.limit.clients.sequence.load(Ordering::Relaxed), Ordering::Relaxed);
            serving.as_mut().poll(cx)
        })
        .await;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut table = self.limit.clients.table();
        let Some(port) = table.ports.get_mut(&self.limit.port) else { return };
        port.remove(self.client, self.number);
        if port.total() == 0 {
            table.ports.remove(&self.limit.port);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;

    use super::*;

    /// Opens a connection that stays idle. Returns whether it was admitted.
    fn open(tasks: &mut JoinSet<()>, permit: Option<Permit>) -> bool {
        let Some(permit) = permit else { return false };
        Arc::clone(&permit.connection).set_task(tasks.spawn(async move {
            let _permit = permit;
            std::future::pending().await
        }));
        true
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[tokio::test]
    async fn network_of_ipv6_fills_a_port_and_gives_way_to_others() {
        let port = Arc::new(Clients::default()).add_port(2);
        let mut tasks = JoinSet::new();
        let clients = ["2001:db8::1", "2001:db8::2", "2001:db8::3", "192.0.2.1"];
        assert_eq!(
            clients.map(|client| open(&mut tasks, port.admit(ip(client), false, 0))),
            [true, true, false, true]
        );
        assert!(tasks.join_next().await.unwrap().unwrap_err().is_cancelled());
        assert_eq!(port.open_count(), 2);
        tasks.shutdown().await;
        assert!(port.clients.table().ports.is_empty());
    }

    #[tokio::test]
    async fn client_behind_a_balancer_is_counted_by_its_own_address() {
        let port = Arc::new(Clients::default()).add_port(1);
        let mut tasks = JoinSet::new();
        let mut permit = port.admit(ip("10.0.0.1"), false, 0).unwrap();
        permit.move_to(ip("192.0.2.1"));
        open(&mut tasks, Some(permit));
        assert!(port.admit(ip("192.0.2.1"), false, 0).is_none());
        assert!(port.admit(ip("10.0.0.1"), false, 0).is_some());
    }

    #[tokio::test]
    async fn descriptor_comes_from_another_port_and_is_not_taken_back_at_once() {
        let clients = Arc::new(Clients::default());
        let [flooded, other] = [(); 2].map(|()| clients.add_port(100));
        let mut tasks = JoinSet::new();
        for _ in 0..3 {
            assert!(open(&mut tasks, flooded.admit(ip("192.0.2.1"), false, 0)));
        }
        assert!(other.admit(ip("192.0.2.1"), true, 0).is_none());
        assert!(other.admit(ip("192.0.2.2"), true, 0).is_some());
        assert_eq!(flooded.open_count(), 2);
        assert!(flooded.admit(ip("192.0.2.1"), false, 1).is_none());
        assert!(flooded.admit(ip("192.0.2.1"), false, CAP_MS).is_some());
    }
}
