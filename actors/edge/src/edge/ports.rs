//! The sockets that listeners own.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;

use skein_cluster::BoxFuture;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::client::accept::{AcceptTask, accept, serve_lent};
use crate::client::limit::PortLimit;
use crate::edge::listener::Port;
use crate::udp::UdpServices;

/// The listen backlog: the maximum number of connections that wait in the kernel to be accepted.
const BACKLOG: i32 = 4096;

/// A TCP port. Each thread that handles requests accepts its connections.
pub(super) struct TcpPort {
    pub(super) socket: std::net::TcpListener,
    pub(super) threads: Vec<(Handle, AcceptTask)>,
    pub(super) limit: PortLimit,
}

impl TcpPort {
    /// Serves the connection of `client` on one of the threads. `lender` is dropped when it has ended.
    pub(super) fn serve_lent(&self, socket: std::net::TcpStream, client: SocketAddr, lender: DropGuard) {
        let Some((runtime, task)) = fastrand::choice(&self.threads) else { return };
        let task = task.clone();
        runtime.spawn(async move {
            match TcpStream::from_std(socket) {
                Ok(stream) => serve_lent(task, stream, client, lender),
                Err(error) => tracing::warn!(%client, %error, "a connection could not be accepted"),
            }
        });
    }
}

impl Port for TcpPort {
    fn tasks(&self, closing: &CancellationToken) -> Vec<(Handle, BoxFuture<'static, io::Result<()>>)> {
        let tasks = self.threads.iter().map(|(runtime, task)| {
            let task = task.clone();
            let socket = self.socket.try_clone();
            let closing = closing.clone();
            let task: BoxFuture<'static, _> = Box::pin(async move {
                accept(task, TcpListener::from_std(socket?)?, closing).await;
                Ok(())
            });
            (runtime.clone(), task)
        });
        tasks.collect()
    }

    fn clients(&self) -> String {
        format!("connections: {}", self.limit.open_count())
    }
}

/// A UDP port. Its socket is in the table of `services`, where the senders of responses find it.
pub(super) struct UdpPort {
    pub(super) services: Arc<UdpServices>,
    pub(super) public: SocketAddr,
    pub(super) runtime: Handle,
}

impl Port for UdpPort {
    fn tasks(&self, closing: &CancellationToken) -> Vec<(Handle, BoxFuture<'static, io::Result<()>>)> {
        vec![(
            self.runtime.clone(),
            Box::pin(Arc::clone(&self.services).receive(self.public, closing.clone())),
        )]
    }

    fn clients(&self) -> String {
        format!("flows: {}", self.services.flow_count(self.public))
    }
}

pub(super) fn listen(bind: SocketAddr) -> io::Result<std::net::TcpListener> {
    use socket2::{Domain, Protocol, Socket, Type};
    let socket = Socket::new(Domain::for_address(bind), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    if bind.ip() == Ipv6Addr::UNSPECIFIED {
        // Accept IPv4 as well, independent of the system's default (`net.ipv6.bindv6only` on Linux).
        socket.set_only_v6(false)?;
    }
    socket.bind(&bind.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}
