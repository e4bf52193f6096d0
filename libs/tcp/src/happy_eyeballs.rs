//! Tries the addresses of a name as RFC 8305 says, so that one that does not answer costs little time.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};
use tokio::time::timeout;

use crate::liveness::keep_alive;

/// The time after which the next attempt begins beside those that are under way (section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Connects to a host, with [`keep_alive`] and without Nagle's algorithm. The caller sets the timeout.
///
/// # Errors
/// That of the resolver, or as [`connect_to_any`].
pub async fn connect(host: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let stream = connect_to_any(lookup_host(host).await?.collect(), TcpStream::connect).await?;
    stream.set_nodelay(true)?;
    keep_alive(&stream);
    Ok(stream)
}

/// Returns the first connection that `connect` opens to one of `addresses`, which are in the resolver's order.
///
/// # Errors
/// If all attempts fail. A refusal takes precedence, since other errors often mean only that this host has no IPv6.
pub async fn connect_to_any<S, F: Future<Output = io::Result<S>>>(
    addresses: Vec<SocketAddr>,
    mut connect: impl FnMut(SocketAddr) -> F,
) -> io::Result<S> {
    let mut untried = alternate_families(addresses).into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    loop {
        attempts.extend(untried.next().map(&mut connect));
        match timeout(ATTEMPT_DELAY, attempts.next()).await {
            Ok(Some(Ok(stream))) => return Ok(stream),
            Ok(Some(Err(error))) if failure.kind() != io::ErrorKind::ConnectionRefused => failure = error,
            Ok(None) => return Err(failure),
            Ok(Some(Err(_))) | Err(_) => {}
        }
    }
}

/// Lets IPv6 and IPv4 take turns, beginning with the family of the first address (section 4).
fn alternate_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let prefers_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (preferred, mut others): (VecDeque<_>, VecDeque<_>) =
        addresses.into_iter().partition(|address| address.is_ipv6() == prefers_ipv6);
    let mut ordered = Vec::new();
    for address in preferred {
        ordered.push(address);
        ordered.extend(others.pop_front());
    }
    ordered.extend(others);
    ordered
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Returns the address that wins, and the milliseconds until then. Port 1 refuses, port 2 can't be reached, and
    /// any other accepts after that many milliseconds.
    async fn race(addresses: &str) -> io::Result<String> {
        let began = Instant::now();
        let addresses = addresses.split_whitespace().map(|address| address.parse().unwrap()).collect();
        let connect = async |address: SocketAddr| match address.port() {
            1 => Err(io::ErrorKind::ConnectionRefused.into()),
            2 => Err(io::ErrorKind::NetworkUnreachable.into()),
            ms => {
                sleep(Duration::from_millis(ms.into())).await;
                Ok(format!("{} {}", address.ip(), began.elapsed().as_millis()))
            }
        };
        connect_to_any(addresses, connect).await
    }

    #[tokio::test(start_paused = true)]
    async fn silent_address_delays_the_next_one_by_a_quarter_of_a_second() {
        for (addresses, winner) in [
            ("[::1]:9000 [::2]:9000 [::3]:9000 127.0.0.1:10", "127.0.0.1 260"),
            ("127.0.0.1:9000 127.0.0.2:10", "127.0.0.2 260"),
            ("[::1]:1 127.0.0.1:10", "127.0.0.1 10"),
            ("[::1]:900 127.0.0.1:9000", "::1 900"),
        ] {
            assert_eq!(race(addresses).await.unwrap(), winner);
        }
    }

    #[tokio::test]
    async fn refusal_takes_precedence_over_other_errors() {
        assert_eq!(race("127.0.0.1:1 [::1]:2").await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(race("").await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
