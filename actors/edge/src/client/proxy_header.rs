//! Reads the PROXY headers of load balancers in front of this edge. The configuration lists the balancers by
//! address. Each of their connections must begin with a header, and so must each connection to a listener of
//! [`Edge::map_with_proxy_header`](crate::Edge::map_with_proxy_header). On other connections, a header is
//! ordinary data.

use std::net::IpAddr;
use std::sync::atomic::Ordering;

use ipnet::IpNet;
use skein_model::proxy_header;
use skein_model::proxy_header::ParsedHeader;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use crate::proxy::state::ProxyState;
use crate::shared::client_addresses::ClientAddresses;
use crate::shared::proxy_header_error::ProxyHeaderError;

/// The size of one peek, which is larger than almost every header.
const PEEK_SIZE: usize = 512;

/// Whether connections from this address begin with a PROXY header.
pub(crate) fn is_balancer(balancers: &[IpNet], client: IpAddr) -> bool {
    let client = client.to_canonical();
    balancers.iter().any(|network| network.contains(&client))
}

/// Reads the header of a connection, which provides the client's address. The public address remains that of the
/// listener, even if the header names another destination. Returns `None` if the connection must be closed,
/// after reporting the reason to the log and the metrics.
pub(crate) async fn read_client_address(
    state: &ProxyState,
    addresses: ClientAddresses,
    stream: &mut TcpStream,
) -> Option<ClientAddresses> {
    let error = match tokio::time::timeout(state.config.head_timeout, read_header(stream)).await {
        Ok(Ok(Some(proxied))) => return Some(ClientAddresses { client: proxied.source, ..addresses }),
        Ok(Ok(None)) => return Some(ClientAddresses { has_no_client: true, ..addresses }),
        Ok(Err(error)) => error,
        Err(_) => ProxyHeaderError::TimedOut,
    };
    state.metrics.proxy_header_errors.counter(error).fetch_add(1, Ordering::Relaxed);
    let ClientAddresses { client, public, .. } = addresses;
    tracing::info!(balancer = %client, %public, code = %error.code(), error = %error, "a balancer's connection was closed");
    None
}

/// Reads the header from the stream, and no bytes after it. Returns `None` if the header contains no client's
/// address, for example because the balancer checks the health of this edge.
async fn read_header(
    stream: &mut TcpStream,
) -> Result<Option<proxy_header::ProxiedAddresses>, ProxyHeaderError> {
    let mut head = Vec::new();
    let mut buffer = [0; PEEK_SIZE];
    loop {
        let peeked = stream.peek(&mut buffer).await.map_err(|_| ProxyHeaderError::Disconnected)?;
        if peeked == 0 {
            return Err(ProxyHeaderError::Disconnected);
        }
        let before = head.len();
        head.extend_from_slice(&buffer[..peeked]);
        let (proxied, header_bytes) = match proxy_header::read(&head)? {
            ParsedHeader::Incomplete => (None, peeked),
            ParsedHeader::Complete(proxied, length) => (Some(proxied), length - before),
        };
        // These bytes belong to the header, and are available without waiting.
        let consumed = stream.read_exact(&mut buffer[..header_bytes]).await;
        consumed.map_err(|_| ProxyHeaderError::Disconnected)?;
        if let Some(proxied) = proxied {
            return Ok(proxied);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn balancer_is_recognized_by_ipv4_ipv6_and_mapped_address() {
        let balancers = ["192.0.2.0/24".parse().unwrap(), "2001:db8::/32".parse().unwrap()];
        let is_listed = |client: &str| is_balancer(&balancers, client.parse().unwrap());
        assert!(is_listed("192.0.2.9") && is_listed("::ffff:192.0.2.9") && is_listed("2001:db8:1::1"));
        assert!(!is_listed("192.0.3.9") && !is_listed("::ffff:192.0.3.9") && !is_listed("2001:db9::1"));
        assert!(!is_balancer(&[], "127.0.0.1".parse().unwrap()), "no balancers by default");
    }
}
