//! The life of one connection in the namespace: its handshake, its splice, and the delivery of its last bytes.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use skein_descriptors::DescriptorShortage;
use skein_splice::{Stream, splice};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::sleep;

use super::namespace::KernelTcp;
use super::translations::Translation;
use crate::outside::OutboundFlow;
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
}

impl Registration {
    fn new(kernel: &Arc<KernelTcp>, translation: Translation) -> Self {
        let translation = Arc::new(translation);
        kernel.translations.insert(&translation);
        Self { kernel: Arc::clone(kernel), translation, runtime: Handle::current() }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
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
    let Control::Opens { sequence } = tcp_control(syn) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let number = kernel.translations.unused_number();
    let registration = Registration::new(kernel, Translation::new(flow, number, sequence));
    let mut ended = pin!(ended);

    let mut client = tokio::select! {
        biased;
        () = &mut ended => return Err(io::ErrorKind::ConnectionAborted.into()),
        client = handshake(kernel, &registration.translation, syn) => client?,
    };

    let relay = async {
        splice(&mut client, server).await?;
        deliver_last_bytes(&mut client).await;
        Ok(())
    };
    tokio::select! {
        biased;
        () = ended => {}
        result = relay => return result,
    }
    client.set_reset_on_drop(true);
    Err(io::ErrorKind::ConnectionAborted.into())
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
