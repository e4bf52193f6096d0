//! A DNS client that sends AAAA queries over UDP.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout};

const IN_FLIGHT: u16 = 64;
/// Queries are sent again after this time without an answer, because datagrams can be lost.
const RESEND_AFTER: Duration = Duration::from_millis(200);

/// Sends queries for one name.
pub(crate) struct DnsClient {
    socket: UdpSocket,
    query: Vec<u8>,
}

impl DnsClient {
    /// Creates a client that queries the addresses of `name` from the server at `address`.
    pub(crate) async fn new(name: &str, address: SocketAddr) -> anyhow::Result<Self> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        socket.connect(address).await?;
        // One question, with the flag "recursion desired" (RFC 1035, section 4.1).
        let mut query = vec![0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in name.split('.') {
            query.push(u8::try_from(label.len())?);
            query.extend_from_slice(label.as_bytes());
        }
        // The end of the name, type AAAA (28), class IN (1).
        query.extend_from_slice(&[0, 0, 28, 0, 1]);
        Ok(Self { socket, query })
    }

    async fn send(&mut self, id: u16) -> anyhow::Result<()> {
        self.query[..2].copy_from_slice(&id.to_be_bytes());
        self.socket.send(&self.query).await?;
        Ok(())
    }

    /// Returns the number of addresses that the name has. Sends up to 50 queries
    /// until the server answers.
    pub(crate) async fn count_addresses(&mut self) -> anyhow::Result<u16> {
        let mut answer = [0; 1_500];
        for _ in 0..50 {
            self.send(0).await?;
            match timeout(RESEND_AFTER, self.socket.recv(&mut answer)).await {
                Ok(Ok(length)) => return record_count(&answer[..length]),
                // No server listens yet, and the kernel has reported the error at once.
                Ok(Err(_)) => tokio::time::sleep(RESEND_AFTER).await,
                Err(_) => {}
            }
        }
        anyhow::bail!("{} does not answer", self.socket.peer_addr()?)
    }

    /// Sends queries as fast as answers arrive and returns the number of answers. Each answer must have this
    /// number of addresses.
    pub(crate) async fn saturate(&mut self, time: Duration, addresses: u16) -> anyhow::Result<u64> {
        let end = Instant::now() + time;
        let mut answered = 0;
        let mut answer = [0; 1_500];
        // Whether no query is in flight: at the start, and after a loss.
        let mut is_idle = true;
        while Instant::now() < end {
            if std::mem::take(&mut is_idle) {
                for id in 0..IN_FLIGHT {
                    self.send(id).await?;
                }
            }
            let Ok(received) = timeout(RESEND_AFTER, self.socket.recv(&mut answer)).await else {
                is_idle = true;
                continue;
            };
            let found = record_count(&answer[..received?])?;
            anyhow::ensure!(found == addresses, "{found} addresses instead of {addresses}");
            answered += 1;
            self.send(u16::from_be_bytes([answer[0], answer[1]])).await?;
        }
        // Receive the remaining answers, so that they are not taken for answers to later queries.
        while timeout(RESEND_AFTER, self.socket.recv(&mut answer)).await.is_ok() {}
        Ok(answered)
    }
}

fn record_count(answer: &[u8]) -> anyhow::Result<u16> {
    let [_, _, flags, code, _, _, high, low, ..] = answer else {
        anyhow::bail!("an answer without a header")
    };
    anyhow::ensure!(flags & 0x80 != 0 && code & 0x0f == 0, "an answer with code {}", code & 0x0f);
    Ok(u16::from_be_bytes([*high, *low]))
}
