//! A UDP socket for quinn that applies the rules of a [`LinkTable`] to outgoing packets.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use skein_model::fault::{Departure, LinkState};

use super::queue::{DelayedBatch, Queue, queue};
use super::{LinkTable, ShapedLink, canonical};
use skein_clock as clock;
use skein_entropy::Entropy;

/// Wraps `socket` so that the rules in `table` apply. The returned future sends delayed packets and
/// must be spawned.
pub(crate) fn shape(
    socket: Arc<dyn AsyncUdpSocket>,
    table: LinkTable,
    entropy: Entropy,
) -> (Arc<dyn AsyncUdpSocket>, impl Future<Output = ()> + Send + 'static) {
    let (queue, delayed_sender) = queue();
    let links = Mutex::new(Links { entropy, order: 0, states: BTreeMap::new() });
    let shaped = ShapedSocket { inner: Arc::clone(&socket), table, queue, links };
    (Arc::new(shaped), delayed_sender.run(socket))
}

struct ShapedSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    table: LinkTable,
    queue: Queue,
    /// Locked only for destinations that have a rule.
    links: Mutex<Links>,
}

struct Links {
    entropy: Entropy,
    order: u64,
    states: BTreeMap<SocketAddr, LinkState>,
}

impl ShapedSocket {
    fn send_shaped(&self, transmit: &Transmit<'_>, link: &ShapedLink) -> io::Result<()> {
        let ShapedLink { rule, counters } = link;
        let keeps_batch = rule.loss == 0.0 && rule.duplicate == 0.0 && rule.reorder == 0.0 && rule.rate == 0;
        let (size, segment_size) = match transmit.segment_size {
            // If the rules treat all packets of the batch in the same way, the batch is not split.
            Some(segment) if keeps_batch => (transmit.contents.len(), Some(segment)),
            Some(segment) => (segment, None),
            None => (transmit.contents.len(), None),
        };
        for contents in transmit.contents.chunks(size.max(1)) {
            let now = clock::now();
            let destination = canonical(transmit.destination);
            let (departure, order) = {
                let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
                let Links { entropy, order, states } = &mut *links;
                *order += 1;
                let state = states.entry(destination).or_insert(LinkState::new(now));
                (state.schedule(rule, contents.len(), now, entropy), *order)
            };
            let Some(Departure { due, copies, is_throttled, is_reordered }) = departure else {
                counters.dropped.fetch_add(1, Ordering::Relaxed);
                continue;
            };
            counters.throttled.fetch_add(is_throttled.into(), Ordering::Relaxed);
            counters.reordered.fetch_add(is_reordered.into(), Ordering::Relaxed);
            for _ in 0..copies {
                let packet = Transmit { contents, segment_size, ..transmit.clone() };
                // If the socket cannot send now, the packet is queued like a delayed packet.
                if due <= now && self.inner.try_send(&packet).is_ok() {
                    continue;
                }
                let delayed = DelayedBatch {
                    due,
                    order,
                    destination: packet.destination,
                    ecn: packet.ecn,
                    contents: contents.into(),
                    segment_size,
                    src_ip: packet.src_ip,
                };
                let counter = if self.queue.push(delayed) { &counters.delayed } else { &counters.dropped };
                counter.fetch_add(1, Ordering::Relaxed);
            }
            counters.duplicated.fetch_add(u64::from(copies.saturating_sub(1)), Ordering::Relaxed);
        }
        Ok(())
    }
}

impl fmt::Debug for ShapedSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShapedSocket").field("inner", &self.inner).finish_non_exhaustive()
    }
}

impl AsyncUdpSocket for ShapedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        match self.table.link(transmit.destination) {
            None => self.inner.try_send(transmit),
            Some(link) => self.send_shaped(transmit, &link),
        }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(cx, bufs, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}
