//! Delays packets and sends them when they are due.

use std::cmp::{Ordering as Order, Reverse};
use std::collections::BinaryHeap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use quinn::udp::{EcnCodepoint, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;

use skein_clock as clock;

/// The maximum number of delayed bytes. Further packets are dropped, as in a router with a full
/// queue.
pub(super) const MAX_BYTES: usize = 64 << 20;

/// One or more packets to one destination that are sent in one call.
#[derive(Debug)]
pub(super) struct DelayedBatch {
    pub(super) due: Instant,
    /// The order of arrival. Packets that are due at the same time are sent in this order.
    pub(super) order: u64,
    pub(super) destination: SocketAddr,
    pub(super) ecn: Option<EcnCodepoint>,
    pub(super) contents: Box<[u8]>,
    pub(super) segment_size: Option<usize>,
    pub(super) src_ip: Option<IpAddr>,
}

impl PartialEq for DelayedBatch {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Order::Equal
    }
}
impl Eq for DelayedBatch {}
impl PartialOrd for DelayedBatch {
    fn partial_cmp(&self, other: &Self) -> Option<Order> {
        Some(self.cmp(other))
    }
}
impl Ord for DelayedBatch {
    fn cmp(&self, other: &Self) -> Order {
        (self.due, self.order).cmp(&(other.due, other.order))
    }
}

/// The sending half of the queue.
#[derive(Debug)]
pub(super) struct Queue {
    sender: mpsc::UnboundedSender<DelayedBatch>,
    bytes: Arc<AtomicUsize>,
}

/// The receiving half of the queue. [`DelayedSender::run`] sends the packets.
#[derive(Debug)]
pub(super) struct DelayedSender {
    receiver: mpsc::UnboundedReceiver<DelayedBatch>,
    bytes: Arc<AtomicUsize>,
}

pub(super) fn queue() -> (Queue, DelayedSender) {
    // The queue is bounded by bytes and not by packets, because the sizes of batches differ by a
    // factor of a hundred.
    let (sender, receiver) = mpsc::unbounded_channel();
    let bytes = Arc::new(AtomicUsize::new(0));
    (Queue { sender, bytes: Arc::clone(&bytes) }, DelayedSender { receiver, bytes })
}

impl Queue {
    /// Adds packets to the queue. Returns `false` if the queue is full.
    pub(super) fn push(&self, delayed: DelayedBatch) -> bool {
        let size = delayed.contents.len();
        if self.bytes.fetch_add(size, Ordering::Relaxed) + size > MAX_BYTES
            || self.sender.send(delayed).is_err()
        {
            self.bytes.fetch_sub(size, Ordering::Relaxed);
            return false;
        }
        true
    }
}

impl DelayedSender {
    /// Sends each packet when it is due. Returns when the queue is dropped.
    pub(super) async fn run(mut self, socket: Arc<dyn AsyncUdpSocket>) {
        let mut poller = Arc::clone(&socket).create_io_poller();
        let mut waiting = BinaryHeap::new();
        let mut arrived = Vec::new();
        loop {
            let now = clock::now();
            while let Some(Reverse(delayed)) = waiting.peek() {
                let delayed: &DelayedBatch = delayed;
                if delayed.due > now {
                    break;
                }
                if let Some(Reverse(delayed)) = waiting.pop() {
                    self.bytes.fetch_sub(delayed.contents.len(), Ordering::Relaxed);
                    send(&*socket, &mut poller, &delayed).await;
                }
            }
            let next =
                waiting.peek().map_or(now + Duration::from_secs(3_600), |Reverse(delayed)| delayed.due);
            tokio::select! {
                count = self.receiver.recv_many(&mut arrived, 256) => {
                    if count == 0 {
                        return;
                    }
                    waiting.extend(arrived.drain(..).map(Reverse));
                }
                () = tokio::time::sleep_until(next.into()) => {}
            }
        }
    }
}

async fn send(
    socket: &dyn AsyncUdpSocket,
    poller: &mut std::pin::Pin<Box<dyn UdpPoller>>,
    delayed: &DelayedBatch,
) {
    let transmit = Transmit {
        destination: delayed.destination,
        ecn: delayed.ecn,
        contents: &delayed.contents,
        segment_size: delayed.segment_size,
        src_ip: delayed.src_ip,
    };
    loop {
        match socket.try_send(&transmit) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                if std::future::poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.is_err() {
                    return;
                }
            }
            // If the send fails, the packet is lost. QUIC handles packet loss.
            Ok(()) | Err(_) => return,
        }
    }
}
