//! Terminates a TCP connection of a Machine at this node: smoltcp speaks TCP with the Machine's kernel, and
//! offers the payload as a stream. The same applies to WireGuard peers, which this module also calls Machines.
//!
//! Each connection has a stack of its own with one socket, so no connection waits for another.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use skein_cluster::{entropy, packet_batch};
use skein_model::sixpn;
use skein_model::sixpn::FlowAddresses;
use skein_splice::Stream;
use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp::{Socket, SocketBuffer, State};
use smoltcp::time::Instant as StackInstant;
use smoltcp::wire::{HardwareAddress, IpEndpoint, TcpControl, TcpPacket, TcpSeqNumber};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::packets::reply;
use crate::packets::transport::parse_ip;

/// The buffer of a connection in each direction, in bytes. A larger one needs window scaling, whose rounding can take a
/// byte of the window back. smoltcp would cut that byte off the last segment, and still accept its FIN.
const BUFFER_SIZE: usize = u16::MAX as usize;
/// The time without a packet after which the Machine is asked whether it still has the connection.
const KEEP_ALIVE: Duration = Duration::from_secs(30);
/// The time without an answer after which the connection ends.
const TIMEOUT: Duration = Duration::from_secs(90);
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

/// Opens a connection with the Machine at `addresses.from`, whose packets arrive in `packets`.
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
) -> io::Result<(MachineStream<F>, impl Future<Output = ()>)> {
    let mut device = PacketDevice { received: None, deliver, gone: false };
    let mut config = Config::new(HardwareAddress::Ip);
    // The stack derives its initial sequence numbers from the seed. They must be unpredictable (RFC 6528).
    config.random_seed = u64::from_ne_bytes(entropy::secret());
    let mut interface = Interface::new(config, &mut device, StackInstant::ZERO);
    // The stack accepts any address, because it represents the one that the Machine wants.
    interface.set_any_ip(true);
    let buffer = || SocketBuffer::new(vec![0; BUFFER_SIZE]);
    let mut socket = Socket::new(buffer(), buffer());
    socket.set_nagle_enabled(false);
    socket.set_ack_delay(None);
    socket.set_keep_alive(Some(KEEP_ALIVE.into()));
    socket.set_timeout(Some(TIMEOUT.into()));
    let (local, remote) = (IpEndpoint::from(addresses.to), IpEndpoint::from(addresses.from));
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
                && let Poll::Ready(packet) = packets.poll_recv(cx)
            {
                stack.receive(packet);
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
        (stack.is_shut_down, stack.is_orphan) = (true, true);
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
        let length = stack.socket().send_slice(buf).map_err(|_| io::ErrorKind::NotConnected)?;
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
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::task::JoinSet;

    use super::*;

    /// The two ends of a connection between two stacks, and their drivers.
    async fn connection() -> (impl Stream, impl Stream, JoinSet<()>) {
        let (from, to) = ("[fdaa::1]:40000".parse().unwrap(), "[fdaa::2]:80".parse().unwrap());
        let ((to_client, client_packets), (to_server, mut server_packets)) =
            (mpsc::channel(256), mpsc::channel(256));
        let sending = |to: mpsc::Sender<Vec<u8>>| move |bytes: &[u8]| to.try_send(bytes.to_vec()).is_ok();
        let (client, client_driver) =
            open(FlowAddresses { from: to, to: from }, Opening::Connect, client_packets, sending(to_server))
                .unwrap();
        let opening = Opening::Accept(server_packets.recv().await.unwrap());
        let (server, server_driver) =
            open(FlowAddresses { from, to }, opening, server_packets, sending(to_client)).unwrap();
        let mut drivers = JoinSet::new();
        drivers.spawn(client_driver);
        drivers.spawn(server_driver);
        client.accepted().await.unwrap();
        (client, server, drivers)
    }

    #[tokio::test(start_paused = true)]
    async fn received_bytes_can_be_read_long_after_the_last_packet() {
        let (mut client, mut server, drivers) = connection().await;
        server.shutdown().await.unwrap();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        client.write_all(&[7; 50_000]).await.unwrap();
        client.shutdown().await.unwrap();
        drivers.join_all().await;
        tokio::time::sleep(TIMEOUT * 2).await;
        assert_eq!(server.read_to_end(&mut Vec::new()).await.unwrap(), 50_000);
    }

    /// The Machine's end of a connection, played packet by packet.
    struct Machine {
        to_stack: mpsc::Sender<Vec<u8>>,
        from_stack: mpsc::Receiver<Vec<u8>>,
        addresses: FlowAddresses,
        next_to_send: TcpSeqNumber,
        next_to_receive: TcpSeqNumber,
        _driver: JoinSet<()>,
    }

    impl Machine {
        async fn accept(window: u16) -> (Self, impl Stream) {
            let addresses = FlowAddresses {
                from: "[fdaa::2]:80".parse().unwrap(),
                to: "[fdaa::1]:40000".parse().unwrap(),
            };
            let ((to_stack, packets), (to_machine, mut from_stack)) =
                (mpsc::channel(256), mpsc::channel(256));
            let deliver = move |bytes: &[u8]| to_machine.try_send(bytes.to_vec()).is_ok();
            let (stream, driver) = open(addresses, Opening::Connect, packets, deliver).unwrap();
            let next_to_receive = segment(&from_stack.recv().await.unwrap()).seq_number() + 1;
            let (next_to_send, _driver) = (TcpSeqNumber(0), JoinSet::from_iter([driver]));
            let mut machine =
                Self { to_stack, from_stack, addresses, next_to_send, next_to_receive, _driver };
            machine.send(TcpControl::Syn, window).await;
            (machine, stream)
        }

        async fn send(&mut self, control: TcpControl, window: u16) {
            let (FlowAddresses { from, to }, ack) = (self.addresses, Some(self.next_to_receive));
            let packet = reply::empty_segment(from, to, control, self.next_to_send, ack, window).unwrap();
            self.next_to_send += control.len();
            self.to_stack.send(packet).await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        /// Opens the window, and takes the segments that come in order, up to the end of the stream.
        async fn read_to_end(&mut self) -> Vec<u8> {
            let mut received = Vec::new();
            self.send(TcpControl::None, 9_000).await;
            loop {
                let packet = tokio::time::timeout(KEEP_ALIVE / 2, self.from_stack.recv()).await;
                let packet = packet.expect("the connection stalls").unwrap();
                let segment = segment(&packet);
                if segment.seq_number() == self.next_to_receive && segment.segment_len() > 0 {
                    received.extend(segment.payload());
                    if segment.fin() {
                        return received;
                    }
                    self.next_to_receive += segment.segment_len();
                    self.send(TcpControl::None, 9_000).await;
                }
            }
        }
    }

    fn segment(packet: &[u8]) -> TcpPacket<&[u8]> {
        TcpPacket::new_checked(parse_ip(packet).unwrap().3).unwrap()
    }

    /// Linux discards segments and closes the window when a socket is out of memory.
    async fn assert_discarded_bytes_are_sent_again(control_of_machine: TcpControl) {
        let (mut machine, mut stream) = Machine::accept(9_000).await;
        machine.send(control_of_machine, 9_000).await;
        stream.write_all(&[7; 3_000]).await.unwrap();
        stream.shutdown().await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;

        machine.next_to_receive += 1_000;
        machine.send(TcpControl::None, 0).await;
        while machine.from_stack.try_recv().is_ok() {}

        assert_eq!(machine.read_to_end().await, [7; 2_000]);
    }

    #[tokio::test(start_paused = true)]
    async fn discarded_bytes_are_sent_again_when_the_window_opens() {
        assert_discarded_bytes_are_sent_again(TcpControl::None).await;
    }

    #[tokio::test(start_paused = true)]
    async fn discarded_bytes_are_sent_again_to_a_machine_that_has_half_closed() {
        assert_discarded_bytes_are_sent_again(TcpControl::Fin).await;
    }

    #[tokio::test(start_paused = true)]
    async fn machine_that_has_half_closed_can_pause_for_longer_than_the_timeout() {
        let (mut machine, mut stream) = Machine::accept(0).await;
        machine.send(TcpControl::Fin, 0).await;
        stream.write_all(&[7; 3_000]).await.unwrap();
        drop(stream);

        let resumes_at = Instant::now() + TIMEOUT * 3;
        while let Ok(packet) = tokio::time::timeout_at(resumes_at, machine.from_stack.recv()).await {
            if segment(&packet.expect("the connection has ended")).segment_len() > 0 {
                machine.send(TcpControl::None, 0).await;
            }
        }

        assert_eq!(machine.read_to_end().await, [7; 3_000]);
    }
}
