//! The life of one connection in the namespace: its handshake, its splice, the delivery of its last bytes, and its
//! pause while the node restarts.

use std::future::{pending, ready};
use std::io;
use std::mem::take;
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use skein_descriptors::DescriptorShortage;
use skein_splice::{Checkpoint, Spliced, Stream, splice_until};
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::kept::KeptConnection;
use super::layout::Number;
use super::namespace::KernelTcp;
use super::translations::{Collector, Translation};
use crate::outside::{OutboundFlow, SocketServer};
use crate::packets::transport::{Control, tcp_control};

/// How long a client may take to complete the handshake. Linux repeats its SYN-ACK for as long.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(63);
/// How long the listener may take to report a connection that its client has reset just after the handshake.
const ACCEPT_GRACE: Duration = Duration::from_secs(1);
/// How long an entry outlives its socket. The kernel still sends a reset, or acknowledges a repeated FIN.
const LINGER: Duration = Duration::from_secs(5);
/// The first and the longest pause between two looks at the unacknowledged bytes of a finished connection.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// Keeps a translation in the table, until [`LINGER`] after it is dropped.
struct Registration {
    kernel: Arc<KernelTcp>,
    translation: Arc<Translation>,
    runtime: Handle,
    /// Whether the connection goes on in the next process. The entry then stays for as long as this one runs.
    is_handed_over: bool,
}

impl Registration {
    fn new(kernel: &Arc<KernelTcp>, translation: Translation) -> Self {
        let translation = Arc::new(translation);
        kernel.translations.insert(&translation);
        Self { kernel: Arc::clone(kernel), translation, runtime: Handle::current(), is_handed_over: false }
    }

    fn of_syn(kernel: &Arc<KernelTcp>, flow: OutboundFlow, syn: &[u8]) -> io::Result<Self> {
        let Control::Opens { sequence } = tcp_control(syn) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        Ok(Self::new(kernel, Translation::new(flow, kernel.translations.unused_number(), sequence)))
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if self.is_handed_over {
            return;
        }
        self.translation.mark_closed();
        let kernel = Arc::clone(&self.kernel);
        let translation = Arc::clone(&self.translation);
        self.runtime.spawn(async move {
            sleep(LINGER).await;
            kernel.translations.remove(&translation);
        });
    }
}

/// Accepts the connection that a client has begun with the packet `syn`, and continues it in `server`. When `ended`
/// completes, the connection is reset.
///
/// # Errors
/// The failure of one of the two connections. The other one was reset.
pub(crate) async fn carry(
    kernel: &Arc<KernelTcp>,
    flow: OutboundFlow,
    syn: &[u8],
    mut server: Box<dyn Stream>,
    ended: impl Future<Output = ()>,
) -> io::Result<()> {
    server.set_reset_on_drop(true);
    let registration = Registration::of_syn(kernel, flow, syn)?;
    let hand_over =
        is_direct(&*server, flow.addresses.to).then(|| registration.translation.expect_hand_over());
    let mut ended = pin!(ended);

    let client = tokio::select! {
        biased;
        () = &mut ended => return Err(io::ErrorKind::ConnectionAborted.into()),
        client = handshake(kernel, &registration.translation, syn) => client?,
    };
    let connection = Connection {
        client,
        server: Some(server),
        checkpoint: Checkpoint::default(),
        hand_over,
        registration,
    };
    connection.run(ready(Ok(())), ended).await
}

/// As [`carry`], but `server` gets the client's socket itself. This function keeps a copy, by which it resets the connection
/// or sees its last bytes delivered.
///
/// # Errors
/// Why the connection was reset.
pub(crate) async fn lend(
    kernel: &Arc<KernelTcp>,
    flow: OutboundFlow,
    syn: &[u8],
    server: SocketServer,
    ended: impl Future<Output = ()>,
) -> io::Result<()> {
    let registration = Registration::of_syn(kernel, flow, syn)?;
    let mut ended = pin!(ended);
    let mut client = tokio::select! {
        biased;
        () = &mut ended => return Err(io::ErrorKind::ConnectionAborted.into()),
        client = handshake(kernel, &registration.translation, syn) => client?,
    };
    client.enable_keep_alive();
    // The runtime does not watch the copy meanwhile, so it wakes only the server.
    let copy = client.into_std()?;
    let lent = copy.try_clone()?;
    SockRef::from(&copy).set_linger(None)?;

    let returned = CancellationToken::new();
    server(lent, returned.clone().drop_guard());
    let closing = async {
        returned.cancelled().await;
        close(copy.try_clone()?).await
    };
    let result = tokio::select! {
        biased;
        closed = closing => closed,
        () = ended => Err(io::ErrorKind::ConnectionAborted.into()),
    };
    if result.is_err() {
        SockRef::from(&copy).set_linger(Some(Duration::ZERO))?;
    }
    result
}

/// Does what the server's closing of a socket would have done without the copy, and waits for the last bytes.
///
/// # Errors
/// If the connection has to be reset.
async fn close(socket: std::net::TcpStream) -> io::Result<()> {
    let has_unread_bytes = matches!(socket.peek(&mut [0]), Ok(1..));
    if has_unread_bytes || SockRef::from(&socket).linger()? == Some(Duration::ZERO) {
        return Err(io::ErrorKind::ConnectionReset.into());
    }
    match socket.shutdown(Shutdown::Write) {
        // Both ends have closed the connection already.
        Err(error) if error.kind() == io::ErrorKind::NotConnected => return Ok(()),
        result => result?,
    }
    deliver_last_bytes(&mut TcpStream::from_std(socket)?).await;
    Ok(())
}

/// Whether a stream is a socket that is connected to the very address that the client has called. Any other one leads
/// through this process or another node.
fn is_direct(server: &dyn Stream, to: SocketAddr) -> bool {
    let peer = server.as_socket().and_then(|socket| socket.peer_addr().ok());
    peer.is_some_and(|peer| peer.ip().to_canonical() == to.ip().to_canonical() && peer.port() == to.port())
}

/// A connection after its handshake.
pub(crate) struct Connection {
    client: TcpStream,
    /// `None` when the splice is complete.
    server: Option<Box<dyn Stream>>,
    /// Where the splice begins, or has paused.
    checkpoint: Checkpoint,
    /// `None` if the connection can't be handed over.
    hand_over: Option<oneshot::Receiver<Collector>>,
    registration: Registration,
}

impl Connection {
    /// Takes over a connection of the previous process. Its packets pass from now on.
    ///
    /// # Errors
    /// If the runtime cannot watch its sockets.
    pub(crate) fn resume(kernel: &Arc<KernelTcp>, kept: KeptConnection) -> io::Result<Self> {
        let watch = |socket: OwnedFd| TcpStream::from_std(socket.into());
        let client = watch(kept.client)?;
        let server = kept.server.map(watch).transpose()?.map(|server| Box::new(server) as Box<dyn Stream>);

        let translation = Translation::new(kept.flow, Number::from_count(kept.number), kept.first_sequence);
        translation.set_paused(true);
        let hand_over = Some(translation.expect_hand_over());
        let registration = Registration::new(kernel, translation);
        Ok(Self { client, server, checkpoint: kept.checkpoint, hand_over, registration })
    }

    /// The address from which the node has connected to the other host.
    pub(crate) fn source(&self) -> io::Result<Option<IpAddr>> {
        let socket = self.server.as_ref().and_then(|server| server.as_socket());
        socket.map(|socket| Ok(socket.local_addr()?.ip())).transpose()
    }

    /// Carries the bytes from the moment that `admitted` succeeds, until the connection is complete or handed over. When
    /// `ended` completes, the connection is reset.
    ///
    /// # Errors
    /// Why the connection was reset.
    pub(crate) async fn run(
        mut self,
        admitted: impl Future<Output = io::Result<()>>,
        ended: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let request = self.hand_over.take();
        let mut collector = None;
        let pause = async {
            let Some(request) = request else { return pending().await };
            let Ok(requested) = request.await else { return pending().await };
            collector = Some(requested);
        };
        let relayed = tokio::select! {
            biased;
            () = ended => Err(io::ErrorKind::ConnectionAborted.into()),
            relayed = self.relay(admitted, pause) => relayed,
        };

        let result = relayed.and_then(|()| collector.map_or(Ok(()), |collector| self.send_to(&collector)));
        if result.is_err() {
            self.client.set_reset_on_drop(true);
        }
        result
    }

    /// Returns when the connection is complete, or at once after `pause`.
    async fn relay(
        &mut self,
        admitted: impl Future<Output = io::Result<()>>,
        pause: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let mut pause = pin!(pause);
        tokio::select! {
            biased;
            () = &mut pause => return Ok(()),
            admitted = admitted => admitted?,
        }
        self.registration.translation.set_paused(false);

        if let Some(server) = &mut self.server {
            match splice_until(&mut self.client, server, take(&mut self.checkpoint), &mut pause).await? {
                Spliced::Complete => self.server = None,
                Spliced::Paused(checkpoint) => {
                    self.checkpoint = checkpoint;
                    return Ok(());
                }
            }
        }
        tokio::select! {
            () = pause => {}
            () = deliver_last_bytes(&mut self.client) => {}
        }
        Ok(())
    }

    /// Gives the collector copies of the sockets, so that they stay open when this value is dropped.
    fn send_to(&mut self, collector: &Collector) -> io::Result<()> {
        let copy = |socket: &TcpStream| socket.as_fd().try_clone_to_owned();
        let server =
            self.server.as_ref().map(|server| copy(server.as_socket().ok_or(io::ErrorKind::Unsupported)?));
        let translation = &self.registration.translation;
        let kept = KeptConnection {
            flow: translation.flow,
            number: translation.number.count(),
            first_sequence: translation.first_sequence,
            client: copy(&self.client)?,
            server: server.transpose()?,
            checkpoint: take(&mut self.checkpoint),
        };

        translation.set_paused(true);
        collector.send(kept).map_err(|_| io::ErrorKind::TimedOut)?;
        self.registration.is_handed_over = true;
        Ok(())
    }
}

async fn handshake(kernel: &KernelTcp, translation: &Translation, syn: &[u8]) -> io::Result<TcpStream> {
    let socket = translation.expect_socket();
    // If this packet is lost, the client repeats it.
    kernel.send_packet(translation, syn);

    let is_reset = async {
        translation.reset.notified().await;
        sleep(ACCEPT_GRACE).await;
    };
    tokio::select! {
        biased;
        socket = socket => socket.map_err(|_| DescriptorShortage::error()),
        () = is_reset => Err(io::ErrorKind::ConnectionReset.into()),
        () = sleep(HANDSHAKE_TIMEOUT) => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// Waits until the client has acknowledged all bytes and the FIN, or the connection has failed.
///
/// A closed socket would go on sending them, but could not tell how long it needs its translation. The kernel has no
/// event for this.
async fn deliver_last_bytes(client: &mut TcpStream) {
    let mut pause = FIRST_PAUSE;
    // A socket whose connection has ended has no peer.
    while client.unacknowledged() != Some(0) && client.peer_addr().is_ok() {
        if let Ok(1..) = client.try_read(&mut [0]) {
            // These bytes have no reader left (RFC 9293, section 3.6.1).
            return client.set_reset_on_drop(true);
        }
        sleep(pause).await;
        pause = MAX_PAUSE.min(2 * pause);
    }
}
