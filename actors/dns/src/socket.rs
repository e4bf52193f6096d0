//! Serves DNS on a port, over UDP and TCP.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use skein_supervise::boxed;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::dns::QueryStep;
use crate::{Dns, DnsClient, Transport};

/// The maximum length of a query over UDP, in bytes. Queries rarely exceed 300 bytes.
const MAX_QUERY: usize = 4_096;
/// The timeout for idle connections and for writing a response (RFC 7766, section 6.2.3).
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of open connections. Further connections are closed at once.
const MAX_CONNECTIONS: usize = 256;
/// The number of attempts to find a port that is free for both transports.
const MAX_BIND_TRIES: usize = 16;
/// The pause after a socket error, so that a lasting error does not use a whole core.
const ERROR_DELAY: Duration = Duration::from_millis(50);

/// The sockets of one port, for UDP and TCP.
#[derive(Debug)]
pub struct Sockets {
    udp: std::net::UdpSocket,
    tcp: std::net::TcpListener,
}

impl Sockets {
    /// Listens on `address`. Port 0 selects a port that is free for both transports.
    ///
    /// # Errors
    /// If the port is in use or requires a privilege.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let bind_both = || -> io::Result<Self> {
            let tcp = std::net::TcpListener::bind(address)?;
            let udp = std::net::UdpSocket::bind(tcp.local_addr()?)?;
            tcp.set_nonblocking(true)?;
            udp.set_nonblocking(true)?;
            Ok(Self { udp, tcp })
        };
        let mut result = bind_both();
        for _ in 1..MAX_BIND_TRIES {
            match &result {
                Err(error) if address.port() == 0 && error.kind() == io::ErrorKind::AddrInUse => {
                    result = bind_both()
                }
                Ok(_) | Err(_) => break,
            }
        }
        result
    }

    /// Returns the address of the sockets.
    ///
    /// # Errors
    /// If the system returns an error.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }
}

/// Answers queries on these sockets for ever. All queries belong to `client`.
///
/// # Errors
/// If the sockets cannot be used.
pub(crate) async fn serve(dns: &Dns, sockets: &Sockets, client: DnsClient) -> io::Result<()> {
    let udp = UdpSocket::from_std(sockets.udp.try_clone()?)?;
    let tcp = TcpListener::from_std(sockets.tcp.try_clone()?)?;
    tokio::join!(serve_udp(dns, Arc::new(udp), client), serve_tcp(dns, &tcp, client));
    Ok(())
}

async fn serve_udp(dns: &Dns, socket: Arc<UdpSocket>, client: DnsClient) {
    let mut buffer = vec![0; MAX_QUERY];
    // The size is bounded: all these queries belong to the same client, and the limit of waiting queries
    // applies.
    let mut waiting = JoinSet::new();
    loop {
        let (length, from) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "receiving from the DNS socket failed");
                tokio::time::sleep(ERROR_DELAY).await;
                continue;
            }
        };
        while waiting.try_join_next().is_some() {}
        match dns.begin(&buffer[..length], client, Transport::Udp) {
            QueryStep::Done(Some(answer)) => send(&socket, &answer, from).await,
            QueryStep::Done(None) => {}
            QueryStep::Forward(forward) => {
                let socket = Arc::clone(&socket);
                waiting.spawn(boxed(async move {
                    if let Some(answer) = forward.finish().await {
                        send(&socket, &answer, from).await;
                    }
                }));
            }
        }
    }
}

async fn send(socket: &UdpSocket, answer: &[u8], to: SocketAddr) {
    if let Err(error) = socket.send_to(answer, to).await {
        // The client repeats its query.
        tracing::debug!(%error, %to, "a DNS answer was not sent");
    }
}

async fn serve_tcp(dns: &Dns, listener: &TcpListener, client: DnsClient) {
    let mut open = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                while open.try_join_next().is_some() {}
                if open.len() >= MAX_CONNECTIONS {
                    tracing::debug!(%from, "too many DNS connections: one is closed");
                    continue;
                }
                let dns = dns.clone();
                open.spawn(boxed(async move {
                    if let Err(error) = dns.serve_connection(stream, client).await {
                        tracing::debug!(%error, %from, "a DNS connection broke");
                    }
                }));
            }
            Err(error) => {
                tracing::debug!(%error, "accepting a DNS connection failed");
                tokio::time::sleep(ERROR_DELAY).await;
            }
        }
    }
}

impl Dns {
    /// Answers the queries on a connection one after another, until the client closes the connection, is idle
    /// for too long, or sends a message that gets no answer.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn serve_connection(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        client: DnsClient,
    ) -> io::Result<()> {
        let mut query = Vec::new();
        loop {
            let read = async {
                let length = match stream.read_u16().await {
                    Ok(length) => length,
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
                    Err(error) => return Err(error),
                };
                query.resize(length.into(), 0);
                stream.read_exact(&mut query).await.map(|_| true)
            };
            if !timeout(IDLE_TIMEOUT, read).await.unwrap_or(Ok(false))? {
                return Ok(());
            }
            let Some(answer) = self.answer(&query, client, Transport::Tcp).await else { return Ok(()) };
            let Ok(length) = u16::try_from(answer.len()) else { return Ok(()) };
            let message = [&length.to_be_bytes()[..], &answer].concat();
            timeout(IDLE_TIMEOUT, stream.write_all(&message)).await??;
        }
    }
}
