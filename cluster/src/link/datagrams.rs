//! The UDP socket below the simulated links.
//!
//! quinn's own socket also registers for writability. The kernel then wakes the thread after each
//! sent datagram, which causes a quarter of the wake-ups of an idle node. This socket registers
//! only for incoming datagrams.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::Sleep;

/// How long a sender waits when the kernel's send queue is full.
const SEND_RETRY: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(crate) struct Datagrams {
    io: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// Whether the kernel's send queue was full at the last attempt.
    is_full: AtomicBool,
}

impl Datagrams {
    /// Wraps a bound socket.
    ///
    /// # Errors
    /// An error from the operating system.
    ///
    /// # Panics
    /// If it is called outside a Tokio runtime.
    pub(crate) fn new(socket: UdpSocket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let state = UdpSocketState::new((&socket).into())?;
        #[allow(unsafe_code, reason = "the returned value owns the socket, which keeps its descriptor")]
        let io = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?;
        Ok(Self { io, state, is_full: AtomicBool::new(false) })
    }
}

impl AsyncUdpSocket for Datagrams {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller { socket: self, wait: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let send = |transmit: &Transmit<'_>| self.state.send(self.io.get_ref().into(), transmit);
        let sent = match transmit.segment_size {
            None => send(transmit),
            Some(size) => match self.state.try_send(self.io.get_ref().into(), transmit) {
                // The kernel refuses a batch whose datagrams it would have to fragment, and so do some drivers.
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => (transmit.contents.chunks(size))
                    .try_for_each(|contents| {
                        send(&Transmit { contents, segment_size: None, ..transmit.clone() })
                    }),
                sent @ (Ok(()) | Err(_)) => sent,
            },
        };
        if sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.is_full.store(true, Ordering::Relaxed);
        }
        sent
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut ready = ready!(self.io.poll_read_ready(cx))?;
            match ready.try_io(|io| self.state.recv(io.get_ref().into(), bufs, meta)) {
                Ok(received) => {
                    if received.as_ref().is_ok_and(|count| *count < bufs.len().min(meta.len())) {
                        // The queue was empty, so readiness is cleared. Later datagrams wake the
                        // thread again.
                        ready.clear_ready();
                    }
                    return Poll::Ready(received);
                }
                Err(_would_block) => {}
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.get_ref().local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }
}

/// Delays a sender while the kernel's send queue is full.
#[derive(Debug)]
struct Poller {
    socket: Arc<Datagrams>,
    wait: Option<Pin<Box<Sleep>>>,
}

impl UdpPoller for Poller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.wait.is_none() && !self.socket.is_full.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(()));
        }
        let wait = self.wait.get_or_insert_with(|| Box::pin(tokio::time::sleep(SEND_RETRY)));
        ready!(wait.as_mut().poll(cx));
        self.wait = None;
        self.socket.is_full.store(false, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    fn socket() -> Arc<Datagrams> {
        Arc::new(Datagrams::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap())
    }

    fn transmit(destination: SocketAddr, contents: &[u8]) -> Transmit<'_> {
        Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None }
    }

    async fn receive(socket: &Datagrams) -> Vec<u8> {
        let mut buffer = [0; 2_000];
        let mut meta = [RecvMeta::default()];
        let received = poll_fn(|cx| socket.poll_recv(cx, &mut [IoSliceMut::new(&mut buffer)], &mut meta));
        assert_eq!(tokio::time::timeout(Duration::from_secs(20), received).await.unwrap().unwrap(), 1);
        buffer[..meta[0].len].to_vec()
    }

    #[tokio::test]
    async fn datagrams_arrive_after_the_queue_was_empty() {
        let sender = socket();
        let receiver = socket();
        let to = receiver.local_addr().unwrap();
        for round in 0..20_u8 {
            sender.try_send(&transmit(to, &[round])).unwrap();
            sender.try_send(&transmit(to, &[round, 1])).unwrap();
            assert_eq!((receive(&receiver).await, receive(&receiver).await), (vec![round], vec![round, 1]));
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sender_waits_while_the_kernel_queue_is_full() {
        let socket = socket();
        let mut poller = Arc::clone(&socket).create_io_poller();
        poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
        socket.is_full.store(true, Ordering::Relaxed);
        let began = tokio::time::Instant::now();
        poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
        assert!(began.elapsed() >= SEND_RETRY && !socket.is_full.load(Ordering::Relaxed));
    }
}
