//! A UDP echo server that plays the role of an app, and clients that measure its throughput.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// The payload of each datagram, in bytes.
const PAYLOAD: usize = 100;
/// The number of datagrams that a client has in flight.
const IN_FLIGHT: usize = 8;
/// Datagrams are sent again after this time without a response, because they can be lost.
const RESEND_AFTER: Duration = Duration::from_millis(200);

/// The running echo server. It stops when dropped.
#[derive(Debug)]
pub(crate) struct Echo {
    pub(crate) address: SocketAddr,
    _tasks: JoinSet<()>,
}

impl Echo {
    pub(crate) async fn start() -> anyhow::Result<Self> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = socket.local_addr()?;
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut buffer = [0; 2_048];
            loop {
                // `recv_from` also returns ICMP errors for earlier responses to clients that have closed
                // their socket.
                let Ok((length, client)) = socket.recv_from(&mut buffer).await else { continue };
                if let Err(error) = socket.send_to(&buffer[..length], client).await {
                    eprintln!("the echo server can't answer {client}: {error}");
                }
            }
        });
        Ok(Self { address, _tasks: tasks })
    }
}

/// Runs this number of clients for `time`. Each sends datagrams to `to` as fast as it gets them back. Returns
/// the number of datagrams that came back to all clients.
pub(crate) async fn saturate(to: SocketAddr, clients: usize, time: Duration) -> anyhow::Result<u64> {
    let end = Instant::now() + time;
    let mut tasks = JoinSet::new();
    for _ in 0..clients {
        tasks.spawn(run_client(to, end));
    }
    let mut returned = 0;
    while let Some(client) = tasks.join_next().await {
        returned += client??;
    }
    anyhow::ensure!(returned > 0, "{to} returns no datagrams");
    Ok(returned)
}

/// Keeps [`IN_FLIGHT`] datagrams on the way until `end`, and returns the number that came back.
async fn run_client(to: SocketAddr, end: Instant) -> anyhow::Result<u64> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    socket.connect(to).await?;
    let payload = [7; PAYLOAD];
    let mut buffer = [0; 2_048];
    let mut returned = 0;
    // Whether no datagram is in flight: at the start, and after a loss.
    let mut is_idle = true;
    while Instant::now() < end {
        if std::mem::take(&mut is_idle) {
            for _ in 0..IN_FLIGHT {
                socket.send(&payload).await?;
            }
        }
        let Ok(received) = timeout(RESEND_AFTER, socket.recv(&mut buffer)).await else {
            is_idle = true;
            continue;
        };
        anyhow::ensure!(buffer[..received?] == payload, "a datagram came back with another payload");
        returned += 1;
        socket.send(&payload).await?;
    }
    Ok(returned)
}
