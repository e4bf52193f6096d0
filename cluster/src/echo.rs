//! Probes that show whether datagrams reach a UDP port, and up to which size.
//!
//! A node answers them at the port of its private network, and a server that is being set up at all its ports. An answer
//! is never longer than its probe, and is no probe itself.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

use skein_entropy as entropy;

/// No message of WireGuard begins with these bytes.
const PROBE: &[u8; 8] = b"skein-p?";
const ANSWER: &[u8; 8] = b"skein-p!";
/// The length of an answer: [`ANSWER`], and the bytes that follow [`PROBE`].
const LENGTH: usize = 24;
/// The sizes of IP packets that are tried: a small one, and the usual MTUs of links and tunnels.
const SIZES: [u16; 15] =
    [128, 576, 1000, 1200, 1240, 1280, 1320, 1360, 1380, 1400, 1420, 1450, 1460, 1492, 1500];
const ROUNDS: u32 = 4;
const ROUND_TIME: Duration = Duration::from_millis(500);

/// The answer to a datagram, if it is a probe.
pub fn answer(datagram: &[u8]) -> Option<Vec<u8>> {
    Some([ANSWER, datagram.strip_prefix(PROBE)?.get(..LENGTH - PROBE.len())?].concat())
}

/// The size of the largest IP packet, up to 1,500 bytes, that reaches a port in one piece; `None` if no packet does.
/// The probes leave from a new port, so that no earlier traffic has opened a firewall.
///
/// # Errors
/// When this host can't send to the address.
pub async fn path_mtu(to: SocketAddr) -> io::Result<Option<u16>> {
    let (socket, header_bytes) = open(to).await?;
    let nonce = entropy::secret::<14>();
    let mut largest = None;
    for _ in 0..ROUNDS {
        for size in SIZES.into_iter().filter(|size| Some(*size) > largest) {
            let mut probe = [&PROBE[..], &nonce, &size.to_be_bytes()].concat();
            probe.resize(usize::from(size - header_bytes), 0);
            match socket.send_to(&probe, to).await {
                // The server's own link is smaller.
                Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => break,
                sent => sent?,
            };
        }
        let deadline = Instant::now() + ROUND_TIME;
        let mut answer = [0; LENGTH];
        while let Ok(received) = timeout_at(deadline, socket.recv_from(&mut answer)).await {
            let size = answer[..received?.0].strip_prefix(ANSWER).and_then(|rest| rest.strip_prefix(&nonce));
            largest = largest.max(size.and_then(|size| size.try_into().ok()).map(u16::from_be_bytes));
            if largest.as_ref() == SIZES.last() {
                return Ok(largest);
            }
        }
    }
    Ok(largest)
}

/// A socket whose packets are never fragmented, and the size of their IP and UDP headers.
async fn open(to: SocketAddr) -> io::Result<(UdpSocket, u16)> {
    if to.is_ipv4() {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
        return Ok((socket, 28));
    }
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?;
    set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?;
    Ok((socket, 48))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_is_not_longer_than_its_probe_and_gets_no_answer() {
        let probe = [&PROBE[..], &[7; 16]].concat();
        let answered = answer(&probe).unwrap();
        assert_eq!(
            (answered.len(), answer(&answered), answer(&probe[..LENGTH - 1])),
            (probe.len(), None, None)
        );
    }

    #[tokio::test]
    async fn largest_answered_size_is_the_mtu() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let narrow_path = async {
            let mut buffer = [0; 2_000];
            loop {
                let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
                if length + 28 <= 1_410 {
                    socket.send_to(&answer(&buffer[..length]).unwrap(), from).await.unwrap();
                }
            }
        };
        tokio::select! {
            () = narrow_path => {}
            mtu = path_mtu(socket.local_addr().unwrap()) => assert_eq!(mtu.unwrap(), Some(1_400)),
        }
    }
}
