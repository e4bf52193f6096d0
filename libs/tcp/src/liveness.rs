//! Keeps the paths of idle connections open, and ends connections whose peer has vanished.
//!
//! The kernel's keep-alive does both for an idle connection. It pauses while bytes are unacknowledged, and the kernel
//! retransmits those for 15 minutes. `TCP_USER_TIMEOUT` would shorten that, but it also ends the connection of a living
//! peer that does not read for a while. So a process sweeps its sockets, which costs a connection nothing.

use std::os::fd::{AsFd, AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::time::Duration;
use std::{fs, io};

use socket2::{SockRef, TcpKeepalive};

/// The idle time before the first probe. The NATs of clouds forget a connection after four minutes.
const IDLE: Duration = Duration::from_secs(15);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of unanswered probes that end a connection, a minute after its last packet.
const PROBES: u32 = 9;
/// How often a process should call [`abort_dead_connections`].
pub const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// The time without a packet after which a peer that owes an answer has vanished.
const MAX_SILENCE: Duration = Duration::from_secs(60);
/// The retransmissions, or probes of a closed window, that such a peer has left unanswered at least. The pauses between
/// probes grow to two minutes, so silence alone proves nothing.
const MIN_UNANSWERED: u8 = 2;
/// `TCP_SYN_SENT` of Linux. The code that connects has a timeout of its own.
const CONNECTING: u8 = 2;

/// Enables keep-alive on a TCP socket. The connections of a listener inherit it.
pub fn keep_alive(socket: &impl AsFd) {
    let times = TcpKeepalive::new().with_time(IDLE).with_interval(PROBE_INTERVAL).with_retries(PROBES);
    // The kernel refuses these options for no TCP socket.
    let _infallible = SockRef::from(socket).set_tcp_keepalive(&times);
}

/// Aborts the connections of this process that have [`keep_alive`] and whose peer has vanished. Their owners see a reset.
///
/// # Errors
/// If the system does not list the descriptors of this process, or refuses to abort a connection.
pub async fn abort_dead_connections() -> io::Result<()> {
    tokio::task::spawn_blocking(|| sweep(MAX_SILENCE)).await?
}

fn sweep(max_silence: Duration) -> io::Result<()> {
    let is_dead = |descriptor| tcp_info(descriptor).is_some_and(|info| has_vanished(&info, max_silence));
    for entry in fs::read_dir("/proc/self/fd")? {
        // The owner can close a descriptor at any time, and another connection can get its number. So the decision is
        // repeated on a duplicate.
        if let Ok(descriptor) = entry?.file_name().to_string_lossy().parse()
            && is_dead(descriptor)
            && let Some(socket) = duplicate(descriptor)
            && is_dead(socket.as_raw_fd())
            && SockRef::from(&socket).keepalive()?
        {
            rustix::net::connect_unspec(&socket)?;
        }
    }
    Ok(())
}

fn has_vanished(info: &libc::tcp_info, max_silence: Duration) -> bool {
    let silence = Duration::from_millis(info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv).into());
    let unanswered = info.tcpi_retransmits.max(info.tcpi_probes);
    info.tcpi_state != CONNECTING && silence >= max_silence && unanswered >= MIN_UNANSWERED
}

/// `None` if the descriptor is closed, or is no TCP socket.
#[allow(
    unsafe_code,
    reason = "the structure has only integers, and the call writes at most `length` bytes of it"
)]
fn tcp_info(descriptor: RawFd) -> Option<libc::tcp_info> {
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    let result = unsafe {
        libc::getsockopt(
            descriptor,
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    (result == 0).then_some(info)
}

/// `None` if the descriptor is closed, or none is free. The next sweep then tries again.
#[allow(unsafe_code, reason = "the call takes no pointer, and its result has no other owner")]
fn duplicate(descriptor: RawFd) -> Option<OwnedFd> {
    let copy = unsafe { libc::fcntl(descriptor, libc::F_DUPFD_CLOEXEC, 0) };
    (copy >= 0).then(|| unsafe { OwnedFd::from_raw_fd(copy) })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::timeout;

    use super::*;

    /// An accepted connection, and its peer.
    async fn connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        keep_alive(&listener);
        let peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (listener.accept().await.unwrap().0, peer)
    }

    /// Demands a higher time to live than any packet has. A socket filter would need root on some kernels.
    #[allow(unsafe_code, reason = "the call reads `length` bytes of an integer")]
    fn drop_incoming_packets(socket: &TcpStream) {
        let min_ttl: libc::c_int = 255;
        let value = (&raw const min_ttl).cast();
        let length = size_of_val(&min_ttl) as libc::socklen_t;
        let result =
            unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_IP, libc::IP_MINTTL, value, length) };
        assert_eq!(result, 0, "{}", io::Error::last_os_error());
    }

    #[tokio::test]
    async fn sweep_aborts_only_the_connection_whose_peer_has_vanished() {
        let (idle, _idle_peer) = connection().await;
        let (mut blocked, _peer_that_does_not_read) = connection().await;
        while timeout(Duration::from_millis(200), blocked.write_all(&[0; 64 << 10])).await.is_ok() {}
        let (mut dead, vanished_peer) = connection().await;
        drop_incoming_packets(&vanished_peer);
        dead.write_all(b"query").await.unwrap();

        let sweeping = async {
            loop {
                sweep(Duration::from_millis(100)).unwrap();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            () = sweeping => {}
            read = timeout(Duration::from_secs(40), dead.read_u8()) => {
                assert_eq!(read.unwrap().unwrap_err().kind(), io::ErrorKind::ConnectionReset);
            }
        }
        assert!(idle.take_error().unwrap().is_none() && blocked.take_error().unwrap().is_none());
        assert_eq!(SockRef::from(&idle).tcp_keepalive_time().unwrap(), IDLE);
    }
}
