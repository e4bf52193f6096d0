//! Terminates a TCP connection of a Machine at this node: smoltcp speaks TCP with the Machine's kernel, and
//! offers the payload as a stream. The same applies to WireGuard peers, which this module also calls Machines.
//!
//! Each connection has a stack of its own with one socket, so no connection waits for another.

mod send_window;

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use skein_cluster::packet_batch;
use skein_entropy as entropy;
use skein_model::sixpn;
use skein_model::sixpn::FlowAddresses;
use skein_splice::Stream;
use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp::{Socket, SocketBuffer, State};
use smoltcp::time::Instant as StackInstant;
use smoltcp::wire::{HardwareAddress, IpEndpoint, TcpControl, TcpPacket, TcpSeqNumber};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;

use self::send_window::SendWindow;
use crate::packets::reply;
use crate::packets::transport::parse_ip;

/// The buffer of a connection in each direction, in bytes.
const NARROW_BUFFER: usize = u16::MAX as usize;
/// The same for a connection that crosses a distance. It allows 200 Mbit/s at a round trip of 80 ms.
const WIDE_BUFFER: usize = 2 << 20;
/// The time without a packet after which the Machine is asked whether it still has the connection.
const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// The time without an answer after which the connection ends. smoltcp probes a closed window only once a minute.
const TIMEOUT: Duration = Duration::from_secs(70);
/// The number of duplicate acknowledgements that cause a retransmission (RFC 5681, section 3.2).
const DUPLICATE_ACKS: usize = 3;

/// Delivers a packet to the Machine; `false` if it is gone.
pub(crate) trait Deliver: Fn(&[u8]) -> bool {}
impl<T: Fn(&[u8]) -> bool> Deliver for T {}

/// The network device of the stack. It holds one received packet, and sends at once.
struct PacketDevice<F> {
    received: Option<Vec<u8>>,
    deliver: F,
    gone: bool,
}

struct ReceivedPacket(Vec<u8>);

impl RxToken for ReceivedPacket {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, take: F) -> R {
        take(&self.0)
    }
}

struct PacketSender<'a, F> {
    deliver: &'a F,
    /// Set if the Machine is gone.
    gone: &'a mut bool,
}

impl<D: Deliver> TxToken for PacketSender<'_, D> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, fill: F) -> R {
        let mut bytes = [0; sixpn::MTU as usize];
        let result = fill(&mut bytes[..length]);
        *self.gone |= !(self.deliver)(&bytes[..length]);
        result
    }
}

impl<D: Deliver> Device for PacketDevice<D> {
    type RxToken<'a>
        = ReceivedPacket
    where
        Self: 'a;
    type TxToken<'a>
        = PacketSender<'a, D>
    where
        Self: 'a;

    fn receive(&mut self, _: StackInstant) -> Option<(ReceivedPacket, PacketSender<'_, D>)> {
        let packet = self.received.take()?;
        Some((ReceivedPacket(packet), PacketSender { deliver: &self.deliver, gone: &mut self.gone }))
    }

    fn transmit(&mut self, _: StackInstant) -> Option<PacketSender<'_, D>> {
        Some(PacketSender { deliver: &self.deliver, gone: &mut self.gone })
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = sixpn::MTU as usize;
        capabilities
    }
}

/// What a segment of the Machine says about its end of the connection.
#[derive(Clone, Copy)]
struct Acknowledgement {
    next_to_send: TcpSeqNumber,
    next_to_receive: TcpSeqNumber,
    window: u16,
}

impl Acknowledgement {
    fn parse(packet: &[u8]) -> Option<Self> {
        let (.., payload) = parse_ip(packet)?;
        let segment =
            TcpPacket::new_checked(payload).ok().filter(|segment| segment.ack() && !segment.syn())?;
        Some(Self {
            next_to_send: segment.seq_number() + segment.segment_len(),
            next_to_receive: segment.ack_number(),
            window: segment.window_len(),
        })
    }

    fn to_packet(self, FlowAddresses { from, to }: FlowAddresses) -> Option<Vec<u8>> {
        let Self { next_to_send, next_to_receive, window } = self;
        reply::empty_segment(from, to, TcpControl::None, next_to_send, Some(next_to_receive), window)
    }
}

/// The state of a connection, which its stream and its driver share.
struct Stack<F> {
    interface: Interface,
    device: PacketDevice<F>,
    sockets: SocketSet<'static>,
    socket: SocketHandle,
    addresses: FlowAddresses,
    begun: Instant,
    /// The window of a connection with wide buffers, and the permit for their memory.
    wide: Option<(SendWindow, OwnedSemaphorePermit)>,
    /// The newest acknowledgement in the current burst of packets.
    acknowledgement: Option<Acknowledgement>,
    /// Whether this node has closed its direction. The socket may be told later.
    is_shut_down: bool,
    /// Whether the Machine has closed its direction.
    received_fin: bool,
    /// Whether the stream was dropped.
    is_orphan: bool,
    /// Whether no more packets are exchanged. Received bytes can still be read.
    has_ended: bool,
    driver: Option<Waker>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

/// How a connection is opened.
pub(crate) enum Opening {
    /// The Machine opens it with this packet.
    Accept(Vec<u8>),
    /// This node opens it.
    Connect,
}

/// The payload of a connection with a Machine. It behaves like a socket of the kernel.
pub(crate) struct MachineStream<F: Deliver> {
    stack: Arc<Mutex<Stack<F>>>,
    resets_on_drop: bool,
}

/// Opens a connection with the Machine at `addresses.from`, whose packets arrive in `packets`. With `wide`, it gets the
/// buffers for a long round trip.
///
/// Returns the stream, and the driver that exchanges its packets. The driver runs until both directions are closed, one
/// end resets the connection, the Machine is gone, or the sender of `packets` is dropped.
///
/// # Errors
/// If an address or a port is 0.
pub(crate) fn open<F: Deliver>(
    addresses: FlowAddresses,
    opening: Opening,
    packets: mpsc::Receiver<Vec<u8>>,
    deliver: F,
    wide: Option<OwnedSemaphorePermit>,
) -> io::Result<(MachineStream<F>, impl Future<Output = ()>)> {
    let mut device = PacketDevice { received: None, deliver, gone: false };
    let mut config = Config::new(HardwareAddress::Ip);
    // The stack derives its initial sequence numbers from the seed. They must be unpredictable (RFC 6528).
    config.random_seed = u64::from_ne_bytes(entropy::secret());
    let mut interface = Interface::new(config, &mut device, StackInstant::ZERO);
    // The stack accepts any address, because it represents the one that the Machine wants.
    interface.set_any_ip(true);
    let buffer = || SocketBuffer::new(vec![0; if wide.is_some() { WIDE_BUFFER } else { NARROW_BUFFER }]);
    let mut socket = Socket::new(buffer(), buffer());
    socket.set_nagle_enabled(false);
    socket.set_ack_delay(None);
    socket.set_keep_alive(Some(KEEP_ALIVE.into()));
    socket.set_timeout(Some(TIMEOUT.into()));
    let local = IpEndpoint::from(addresses.to);
    let remote = IpEndpoint::from(addresses.from);
    match opening {
        Opening::Accept(packet) => {
            socket.listen(local).map_err(|error| io::Error::other(error.to_string()))?;
            device.received = Some(packet);
        }
        Opening::Connect => {
            let connecting = socket.connect(interface.context(), remote, local);
            connecting.map_err(|error| io::Error::other(error.to_string()))?;
        }
    }
    let mut sockets = SocketSet::new(Vec::with_capacity(1));
    let socket = sockets.add(socket);
    let mut stack = Stack {
        interface,
        device,
        sockets,
        socket,
        addresses,
        begun: Instant::now(),
        wide: wide.map(|permit| (SendWindow::new(), permit)),
        acknowledgement: None,
        is_shut_down: false,
        received_fin: false,
        is_orphan: false,
        has_ended: false,
        driver: None,
        reader: None,
        writer: None,
    };
    stack.poll_interface();
    let stack = Arc::new(Mutex::new(stack));
    Ok((MachineStream { stack: Arc::clone(&stack), resets_on_drop: false }, drive(stack, packets)))
}

fn lock<F>(stack: &Mutex<Stack<F>>) -> MutexGuard<'_, Stack<F>> {
    stack.lock().unwrap_or_else(PoisonError::into_inner)
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

async fn drive<F: Deliver>(stack: Arc<Mutex<Stack<F>>>, mut packets: mpsc::Receiver<Vec<u8>>) {
    let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
    poll_fn(|cx| {
        let mut stack = lock(&stack);
        stack.driver = Some(cx.waker().clone());
        loop {
            while !stack.has_ended
                && let Poll::Ready(mut packet) = packets.poll_recv(cx)
            {
                let fin = packet.as_mut().and_then(|packet| stack.split_off_fin(packet));
                stack.receive(packet);
                if fin.is_some() {
                    stack.receive(fin);
                }
            }
            let unacknowledged = stack.socket().send_queue();
            if let Some((window, _)) = &mut stack.wide {
                window.on_acknowledgement(unacknowledged, Instant::now());
            }
            stack.poll_interface();
            stack.resume_retransmission();
            if stack.has_ended {
                return Poll::Ready(());
            }
            let Some(wait) = stack.poll_delay() else { return Poll::Pending };
            timer.as_mut().reset(Instant::now() + wait);
            ready!(timer.as_mut().poll(cx));
        }
    })
    .await;
}

impl<F: Deliver> Stack<F> {
    fn socket(&mut self) -> &mut Socket<'static> {
        self.sockets.get_mut(self.socket)
    }

    fn now(&self) -> StackInstant {
        StackInstant::from_micros(self.begun.elapsed().as_micros() as i64)
    }

    /// The time until the stack has something to send.
    fn poll_delay(&mut self) -> Option<Duration> {
        let now = self.now();
        self.interface.poll_delay(now, &self.sockets).map(Into::into)
    }

    /// Moves the FIN of a segment with a payload to a packet of its own.
    ///
    /// A wide buffer needs window scaling, whose rounding can take some bytes of the window back. smoltcp would cut these
    /// off the last segment, and still accept its FIN.
    fn split_off_fin(&self, packet: &mut [u8]) -> Option<Vec<u8>> {
        self.wide.as_ref()?;
        let (source, destination, _, payload) = parse_ip(packet)?;
        let start = packet.len() - payload.len();
        let mut segment = TcpPacket::new_checked(&mut packet[start..]).ok()?;
        let length = segment.payload_mut().len();
        if !segment.fin() || length == 0 || !segment.verify_checksum(&source.into(), &destination.into()) {
            return None;
        }
        segment.set_fin(false);
        segment.fill_checksum(&source.into(), &destination.into());
        let FlowAddresses { from, to } = self.addresses;
        let acknowledged = segment.ack().then(|| segment.ack_number());
        reply::empty_segment(
            from,
            to,
            TcpControl::Fin,
            segment.seq_number() + length,
            acknowledged,
            segment.window_len(),
        )
    }

    /// Handles a packet of the Machine. `None` means that the flow was ended, for example by a network policy.
    fn receive(&mut self, packet: Option<Vec<u8>>) {
        if packet.is_none() {
            self.socket().abort();
        }
        let acknowledgements =
            self.acknowledgement.into_iter().chain(packet.as_deref().and_then(Acknowledgement::parse));
        self.acknowledgement = acknowledgements
            .reduce(|old, new| if new.next_to_receive < old.next_to_receive { old } else { new });
        self.device.received = packet;
        // The driver has the stack send after the last packet of a burst, so that one acknowledgement answers all of them.
        if self.socket().state() == State::Established {
            let now = self.now();
            self.interface.poll_ingress_single(now, &mut self.device, &mut self.sockets);
        }
        if self.socket().state() != State::Established {
            self.poll_interface();
        }
        wake(&mut self.reader);
        wake(&mut self.writer);
    }

    /// Has the stack send unacknowledged bytes again if it has no timer for them.
    ///
    /// When a socket of Linux is out of memory, it discards segments and closes its window. smoltcp then stops its
    /// retransmission timer, and does not start it when the window opens. Duplicate acknowledgements do that.
    fn resume_retransmission(&mut self) {
        let Some(acknowledgement) = self.acknowledgement.take().filter(|last| last.window > 0) else {
            return;
        };
        if self.socket().send_queue() > 0 && self.poll_delay().is_none_or(|delay| delay > KEEP_ALIVE / 2) {
            for _ in 0..DUPLICATE_ACKS {
                self.device.received = acknowledgement.to_packet(self.addresses);
                self.poll_interface();
            }
        }
    }

    /// Has the stack read the received packet, and send what is due.
    fn poll_interface(&mut self) {
        // At the end of TIME-WAIT, smoltcp would discard the bytes that were not read yet.
        if self.has_ended {
            return;
        }
        // In LAST-ACK, smoltcp ignores the Machine's window, so that state must not begin while bytes are left.
        if self.is_shut_down && (self.socket().state() != State::CloseWait || self.socket().send_queue() == 0)
        {
            self.socket().close();
        }
        let now = self.now();
        packet_batch::run(|| self.interface.poll(now, &mut self.device, &mut self.sockets));
        if self.is_orphan && self.socket().can_recv() {
            // These bytes have no reader left (RFC 9293, section 3.6.1).
            self.socket().abort();
            self.interface.poll(now, &mut self.device, &mut self.sockets);
        }
        let state = self.socket().state();
        self.received_fin |=
            matches!(state, State::CloseWait | State::LastAck | State::Closing | State::TimeWait);
        // A socket listens again if the Machine resets the connection during the handshake.
        self.has_ended = self.device.gone
            || matches!(state, State::Closed | State::TimeWait | State::Listen)
            || (self.is_orphan && state == State::FinWait2);
        if self.has_ended {
            wake(&mut self.reader);
            wake(&mut self.writer);
        }
    }

    /// Fails if nothing reaches the Machine any more.
    fn check(&self) -> io::Result<()> {
        match (self.has_ended, self.received_fin) {
            (false, _) => Ok(()),
            (true, true) => Err(io::ErrorKind::BrokenPipe.into()),
            (true, false) => Err(io::ErrorKind::ConnectionReset.into()),
        }
    }

    /// Waits until the handshake is complete.
    fn poll_established(&mut self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        self.check()?;
        if matches!(self.socket().state(), State::SynSent | State::SynReceived) {
            self.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }
}

impl<F: Deliver> MachineStream<F> {
    /// Waits until the Machine has accepted the connection.
    ///
    /// # Errors
    /// [`io::ErrorKind::ConnectionRefused`] if it does not.
    pub(crate) async fn accepted(&self) -> io::Result<()> {
        let established = poll_fn(|cx| lock(&self.stack).poll_established(cx)).await;
        // A Machine may accept a connection, answer and reset it before this task runs again.
        let mut stack = lock(&self.stack);
        match established {
            Err(_) if !stack.received_fin && !stack.socket().can_recv() => {
                Err(io::ErrorKind::ConnectionRefused.into())
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

impl<F: Deliver> Drop for MachineStream<F> {
    fn drop(&mut self) {
        let mut stack = lock(&self.stack);
        if self.resets_on_drop {
            stack.socket().abort();
        }
        stack.is_shut_down = true;
        stack.is_orphan = true;
        stack.poll_interface();
        wake(&mut stack.driver);
    }
}

impl<F: Deliver + Send> Stream for MachineStream<F> {
    fn set_reset_on_drop(&mut self, resets: bool) {
        self.resets_on_drop = resets;
    }

    fn unacknowledged(&self) -> Option<usize> {
        let mut stack = lock(&self.stack);
        let socket = stack.socket();
        // A FIN counts as one byte.
        let awaits_fin = matches!(socket.state(), State::FinWait1 | State::Closing | State::LastAck);
        Some(socket.send_queue() + usize::from(awaits_fin))
    }

    fn check(&mut self) -> io::Result<()> {
        lock(&self.stack).check()
    }
}

impl<F: Deliver> AsyncRead for MachineStream<F> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut stack = lock(&self.stack);
        let room = buf.initialize_unfilled_to(stack.socket().recv_queue().min(buf.remaining()));
        if let Ok(length @ 1..) = stack.socket().recv_slice(room) {
            buf.advance(length);
            // The window has grown.
            wake(&mut stack.driver);
        } else if !stack.received_fin {
            stack.check()?;
            stack.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }
}

impl<F: Deliver> AsyncWrite for MachineStream<F> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let mut stack = lock(&self.stack);
        ready!(stack.poll_established(cx))?;
        if stack.is_shut_down {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        }
        let unacknowledged = stack.socket().send_queue();
        let room =
            stack.wide.as_mut().map_or(buf.len(), |(window, _)| window.room(buf.len(), unacknowledged));
        let length = stack.socket().send_slice(&buf[..room]).map_err(|_| io::ErrorKind::NotConnected)?;
        if let Some((window, _)) = &mut stack.wide {
            window.on_write(length, Instant::now());
        }
        if length == 0 && !buf.is_empty() {
            stack.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        wake(&mut stack.driver);
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut stack = lock(&self.stack);
        ready!(stack.poll_established(cx))?;
        stack.is_shut_down = true;
        stack.poll_interface();
        wake(&mut stack.driver);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;
