//! TCP sockets created inside a Machine's network namespace, for connections from the node.
//!
//! A socket stays in the namespace in which it was created, even if a process outside connects it.
//! `machine-init`, the process that starts the Machine's processes, therefore only creates sockets, in
//! batches. The node connects them itself and has full control of errors and timeouts.

use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpStream as StdStream};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::Notify;

use skein_descriptors::{DescriptorShortage, DescriptorUse};

/// The size of the first batch. It doubles whenever a connection finds no spare socket. An idle
/// Machine keeps this number of the node's descriptors open.
const MIN_BATCH: usize = 2;
/// After this time without a new connection, the spare sockets are reduced to [`MIN_BATCH`].
const SHRINK_AFTER: Duration = Duration::from_secs(10);
/// The pause before more sockets are requested after a batch that brought none.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The index of the loopback interface, which is the first one in every network namespace.
const LOOPBACK: libc::c_int = 1;
/// The maximum size of a batch.
pub const MAX_BATCH: usize = 64;

/// Unconnected, non-blocking TCP sockets in the network namespace of a Machine.
#[derive(Debug)]
pub struct NamespaceSockets {
    /// Identifies the network, because networks may use the same addresses. Never 0.
    id: u64,
    state: Mutex<SpareSockets>,
    added: Notify,
    taken: Notify,
}

#[derive(Debug)]
struct SpareSockets {
    spare: Vec<OwnedFd>,
    /// The number of sockets that the next request asks for.
    batch: usize,
    /// Whether a batch was requested and has not arrived.
    is_requested: bool,
    /// Whether to wait for [`RETRY_PAUSE`] before the next request, because the last batch was empty or all of its
    /// sockets were dropped.
    must_pause: bool,
    /// Whether the last batch was dropped because this process has too few descriptors left.
    lacks_descriptors: bool,
    open: bool,
}

impl Default for NamespaceSockets {
    fn default() -> Self {
        static LAST: AtomicU64 = AtomicU64::new(0);
        Self {
            id: LAST.fetch_add(1, Ordering::Relaxed) + 1,
            state: Mutex::new(SpareSockets {
                spare: Vec::new(),
                batch: MIN_BATCH,
                is_requested: false,
                must_pause: false,
                lacks_descriptors: false,
                open: true,
            }),
            added: Notify::new(),
            taken: Notify::new(),
        }
    }
}

impl NamespaceSockets {
    /// Returns the id of the network on this node. It is never reused and never 0.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Connects to an address in the network. Waits for a socket if none is spare; there is no
    /// timeout, so the caller must set one.
    ///
    /// # Errors
    /// An error from the kernel, [`io::ErrorKind::ConnectionRefused`] once the network is removed,
    /// or [`DescriptorShortage`] if this process has too few descriptors left.
    pub async fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let socket = StdStream::from(self.take().await?);
        // Machines started by the first version provide IPv4 sockets instead of dual-stack sockets.
        let is_dual_stack = socket2::SockRef::from(&socket).domain()? == socket2::Domain::IPV6;
        let address = match address {
            SocketAddr::V4(v4) if is_dual_stack => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
            SocketAddr::V4(_) | SocketAddr::V6(_) => address,
        };
        TcpSocket::from_std_stream(socket).connect(address).await
    }

    /// Adds an address to the loopback interface of the network. Waits for a socket, because the kernel changes the
    /// network of the socket on which it is asked. It allows that to the user who made the namespace.
    ///
    /// # Errors
    /// As [`Self::connect`].
    pub async fn add_address(&self, address: Ipv6Addr) -> io::Result<()> {
        let socket = self.take().await?;
        if socket2::SockRef::from(&socket).domain()? != socket2::Domain::IPV6 {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let ifr6_addr = libc::in6_addr { s6_addr: address.octets() };
        let request = libc::in6_ifreq { ifr6_addr, ifr6_prefixlen: 128, ifr6_ifindex: LOOPBACK };
        #[allow(
            unsafe_code,
            reason = "the request is of the type that an IPv6 socket reads, and outlives the call"
        )]
        let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFADDR as _, &raw const request) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    async fn take(&self) -> io::Result<OwnedFd> {
        loop {
            let mut added = std::pin::pin!(self.added.notified());
            // Registers for notifications before the state is read, so that no addition is missed.
            added.as_mut().enable();
            let socket = {
                let mut state = self.lock();
                if !state.open {
                    return Err(io::Error::new(
                        io::ErrorKind::ConnectionRefused,
                        "the Machine's process ended",
                    ));
                }
                let socket = state.spare.pop();
                if socket.is_none() && state.lacks_descriptors {
                    return Err(DescriptorShortage::error());
                }
                if socket.is_none() {
                    state.batch = (state.batch * 2).min(MAX_BATCH);
                }
                socket
            };
            self.taken.notify_one();
            match socket {
                Some(socket) => return Ok(socket),
                None => added.await,
            }
        }
    }

    /// Waits until more sockets are needed and returns how many. They count as requested until the
    /// next [`Self::add`]. Only one task may call this method. It is cancel safe.
    pub async fn needed(&self) -> usize {
        loop {
            let (must_pause, can_shrink) = {
                let mut state = self.lock();
                let needs_sockets =
                    state.open && !state.is_requested && state.spare.len() < state.batch.div_ceil(2);
                if needs_sockets && !state.must_pause {
                    state.is_requested = true;
                    return state.batch;
                }
                (needs_sockets, state.batch > MIN_BATCH || state.spare.len() > MIN_BATCH)
            };
            let taken = self.taken.notified();
            if must_pause {
                tokio::time::sleep(RETRY_PAUSE).await;
                let mut state = self.lock();
                state.must_pause = false;
                state.lacks_descriptors = false;
            } else if !can_shrink {
                taken.await;
            } else if tokio::time::timeout(SHRINK_AFTER, taken).await.is_err() {
                let mut state = self.lock();
                state.batch = MIN_BATCH;
                state.spare.truncate(MIN_BATCH);
                state.spare.shrink_to_fit();
            }
        }
    }

    /// Adds a batch of sockets. After [`Self::close`] the batch is dropped.
    pub fn add(&self, mut sockets: Vec<OwnedFd>) {
        let received = sockets.len();
        sockets.retain(|socket| DescriptorUse::Machine.may_keep(socket));
        {
            let mut state = self.lock();
            state.is_requested = false;
            state.must_pause = sockets.is_empty();
            state.lacks_descriptors = received > 0 && sockets.is_empty();
            if state.open {
                state.spare.extend(sockets);
            }
        }
        self.added.notify_waiters();
        // Wakes [`Self::needed`], which may have to request more.
        self.taken.notify_one();
    }

    /// Marks the network as removed and drops the spare sockets, which would keep the network alive
    /// in the kernel.
    pub fn close(&self) {
        {
            let mut state = self.lock();
            state.open = false;
            state.spare.clear();
        }
        self.added.notify_waiters();
    }

    /// The lock is held only to push or pop a socket, once per connection and not per request.
    fn lock(&self) -> MutexGuard<'_, SpareSockets> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use socket2::{Domain, Socket, Type};
    use tokio::net::TcpListener;
    use tokio::task::JoinSet;

    use super::*;

    fn new_sockets(count: usize) -> Vec<OwnedFd> {
        let make = |_| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            socket.set_nonblocking(true).unwrap();
            socket.into()
        };
        (0..count).map(make).collect()
    }

    async fn fill(sockets: &NamespaceSockets, sizes: &mut Vec<usize>) {
        loop {
            let needed = sockets.needed().await;
            sizes.push(needed);
            sockets.add(new_sockets(needed));
        }
    }

    #[tokio::test]
    async fn connection_without_spare_socket_waits_for_a_larger_batch() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let sockets = Arc::new(NamespaceSockets::default());
        assert_eq!(sockets.needed().await, MIN_BATCH);
        let mut tasks = JoinSet::new();
        for _ in 0..100 {
            let sockets = Arc::clone(&sockets);
            tasks.spawn(async move { sockets.connect(address).await.unwrap().peer_addr().unwrap() });
        }
        sockets.add(new_sockets(MIN_BATCH));
        let mut sizes = Vec::new();
        tokio::select! {
            () = fill(&sockets, &mut sizes) => {}
            peers = tasks.join_all() => assert_eq!(peers, [address; 100]),
        }
        assert!(sizes.iter().all(|size| *size > MIN_BATCH && *size <= MAX_BATCH), "{sizes:?}");
        assert!(sockets.lock().spare.len() <= 2 * MAX_BATCH);
    }

    #[tokio::test]
    async fn closed_network_refuses_waiting_and_new_connections() {
        let sockets = Arc::new(NamespaceSockets::default());
        let address: SocketAddr = ([127, 0, 0, 1], 1).into();
        let mut tasks = JoinSet::new();
        let waiting = Arc::clone(&sockets);
        tasks.spawn(async move { waiting.connect(address).await.unwrap_err().kind() });
        tokio::task::yield_now().await;
        sockets.close();
        assert_eq!(tasks.join_next().await.unwrap().unwrap(), io::ErrorKind::ConnectionRefused);
        sockets.add(new_sockets(2));
        assert!(sockets.lock().spare.is_empty(), "a late batch would keep the network alive");
        assert!(sockets.connect(address).await.is_err());
    }
}
