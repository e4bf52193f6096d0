//! Serves DNS on a port, over UDP and TCP.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use socket_keeper::KeptSockets;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, Interest};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::batch::{self, Queries};
use crate::dns::QueryStep;
use crate::rate_limit::{RateLimit, Verdict, network_of};
use crate::{Dns, DnsClient, Transport};

/// The timeout for idle connections and for writing a response (RFC 7766, section 6.2.3).
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of open connections. Further connections are closed at once.
const MAX_CONNECTIONS: usize = 256;
/// The most of them that one network has at a public port.
const MAX_NETWORK_CONNECTIONS: usize = 16;
/// The number of attempts to find a port that is free for both transports.
const MAX_BIND_TRIES: usize = 16;
/// The pause after a socket error, so that a lasting error does not use a whole core.
const ERROR_DELAY: Duration = Duration::from_millis(50);
/// Room for about 10,000 queries. A full buffer drops the queries of all senders, so with the default size a flood
/// from one network would cost the others their queries whenever the node is busy for 50 ms.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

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
        Self::bind_kept(address, &KeptSockets::default())
    }

    /// As [`Self::bind`], for sockets that outlive the process.
    pub fn bind_kept(address: SocketAddr, kept: &KeptSockets) -> io::Result<Self> {
        let bind_both = || -> io::Result<Self> {
            let tcp = kept.bind(socket_keeper::Transport::Tcp, address, std::net::TcpListener::bind)?;
            let bound = tcp.local_addr()?;
            let udp = kept
                .bind(socket_keeper::Transport::Udp, bound, std::net::UdpSocket::bind)
                .inspect_err(|_| kept.close(socket_keeper::Transport::Tcp, bound))?;
            batch::report_destinations(&udp)?;
            // Only root may exceed `net.core.rmem_max`.
            setsockopt(&udp, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES)
                .or_else(|_| setsockopt(&udp, sockopt::RcvBuf, &RECEIVE_BUFFER_BYTES))?;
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
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }
}

/// Answers queries on these sockets for ever. All queries belong to `client`.
pub(crate) async fn serve(dns: &Dns, sockets: &Sockets, client: DnsClient) -> io::Result<()> {
    let udp = UdpSocket::from_std(sockets.udp.try_clone()?)?;
    let tcp = TcpListener::from_std(sockets.tcp.try_clone()?)?;
    tokio::join!(serve_udp(dns, Arc::new(udp), client), serve_tcp(dns, &tcp, client));
    Ok(())
}

async fn serve_udp(dns: &Dns, socket: Arc<UdpSocket>, client: DnsClient) {
    let mut queries = Queries::new();
    let mut responses = Vec::with_capacity(batch::MAX_QUERIES);
    // The size is bounded: all these queries belong to the same client, and the limit of waiting queries
    // applies.
    let mut waiting = JoinSet::new();
    let rate = dns.config().responses_per_second.filter(|_| client.network().is_none());
    let mut limit = rate.map(RateLimit::new);
    let began = Instant::now();
    loop {
        if let Err(error) = socket.async_io(Interest::READABLE, || queries.receive(socket.as_raw_fd())).await
        {
            tracing::debug!(%error, "receiving from the DNS socket failed");
            tokio::time::sleep(ERROR_DELAY).await;
            continue;
        }
        while waiting.try_join_next().is_some() {}
        let now_us = began.elapsed().as_micros() as u64;
        for (query, path) in queries.iter() {
            let from = path.client.ip();
            let step = match limit.as_mut().map(|limit| limit.judge(from, now_us)) {
                None | Some(Verdict::Answer) => dns.begin(query, client.at(from), Transport::Udp),
                Some(verdict) => QueryStep::Done(dns.limit(query, verdict == Verdict::Truncate)),
            };
            match step {
                QueryStep::Done(answer) => responses.extend(answer.map(|answer| (answer, path))),
                QueryStep::Forward(forward) => {
                    let socket = Arc::clone(&socket);
                    waiting.spawn(async move {
                        batch::send(&socket, forward.await.map(|answer| (answer, path)).as_slice());
                    });
                }
            }
        }
        batch::send(&socket, &responses);
        responses.clear();
    }
}

async fn serve_tcp(dns: &Dns, listener: &TcpListener, client: DnsClient) {
    let mut open = JoinSet::new();
    // Each connection of a network holds a clone of its entry.
    let mut networks = BTreeMap::<u64, Arc<()>>::new();
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                while open.try_join_next().is_some() {}
                networks.retain(|_, entry| Arc::strong_count(entry) > 1);
                let entry = networks.entry(network_of(from.ip())).or_default();
                let has_its_share =
                    client.network().is_none() && Arc::strong_count(entry) > MAX_NETWORK_CONNECTIONS;
                if open.len() >= MAX_CONNECTIONS || has_its_share {
                    tracing::debug!(%from, "too many DNS connections: one is closed");
                    dns.limit(&[], false);
                    continue;
                }
                let dns = dns.clone();
                let entry = Arc::clone(entry);
                open.spawn(async move {
                    if let Err(error) = dns.serve_connection(stream, client.at(from.ip())).await {
                        tracing::debug!(%error, %from, "a DNS connection broke");
                    }
                    drop(entry);
                });
            }
            Err(error) => {
                tracing::debug!(%error, "accepting a DNS connection failed");
                tokio::time::sleep(ERROR_DELAY).await;
            }
        }
    }
}

impl Dns {
    /// Answers the queries on a connection as their answers become ready (RFC 7766, section 6.2.1.1), until the client
    /// closes the connection, is idle for too long, or sends a message that gets no answer.
    pub async fn serve_connection(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        client: DnsClient,
    ) -> io::Result<()> {
        // The limit of a client's waiting queries bounds the tasks.
        let mut received = Vec::new();
        let mut waiting = JoinSet::new();
        let mut is_reading = true;
        // Bytes alone do not extend this time, so that a client cannot keep a connection by sending slowly.
        let mut idle_at = Instant::now() + IDLE_TIMEOUT;
        loop {
            let answer =
                match take_message(&mut received).map(|query| self.begin(&query, client, Transport::Tcp)) {
                    Some(QueryStep::Done(answer)) => answer,
                    Some(QueryStep::Forward(forward)) => {
                        waiting.spawn(forward);
                        continue;
                    }
                    None if !is_reading && waiting.is_empty() => return Ok(()),
                    None => tokio::select! {
                        biased;
                        Some(answer) = waiting.join_next() => answer?,
                        read = stream.read_buf(&mut received), if is_reading => {
                            is_reading = read? > 0;
                            continue;
                        }
                        () = sleep_until(idle_at), if waiting.is_empty() => return Ok(()),
                    },
                };
            let Some((length, answer)) =
                answer.and_then(|answer| Some((u16::try_from(answer.len()).ok()?, answer)))
            else {
                received = Vec::new();
                is_reading = false;
                continue;
            };
            timeout(IDLE_TIMEOUT, stream.write_all(&[&length.to_be_bytes()[..], &answer].concat())).await??;
            idle_at = Instant::now() + IDLE_TIMEOUT;
        }
    }
}

/// Removes the first message from the bytes of a connection, if it is complete.
fn take_message(received: &mut Vec<u8>) -> Option<Vec<u8>> {
    let end = 2 + usize::from(u16::from_be_bytes(*received.first_chunk()?));
    (end <= received.len()).then(|| received.drain(..end).skip(2).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_of_queries_waits_for_a_busy_node() {
        // The default buffer holds 256, and any user may double it.
        const BURST: usize = 400;
        let sockets = Sockets::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let client = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        for _ in 0..BURST {
            client.send_to(&[0; 40], sockets.local_addr().unwrap()).unwrap();
        }
        sockets.udp.set_nonblocking(false).unwrap();
        sockets.udp.set_read_timeout(Some(IDLE_TIMEOUT)).unwrap();
        assert_eq!((0..BURST).take_while(|_| sockets.udp.recv(&mut [0; 40]).is_ok()).count(), BURST);
    }
}
