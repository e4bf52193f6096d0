//! Opens the launcher's ports, which follow from the name of the testbed.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use skein_model::local_ports;
use tokio::net::TcpListener;

use crate::starter::Progress;

/// The listeners of one port of `localhost`. Some programs try only one of its two addresses.
#[derive(Debug)]
pub(crate) struct LocalPort {
    pub(crate) ipv4: TcpListener,
    pub(crate) ipv6: Option<TcpListener>,
}

impl LocalPort {
    pub(crate) async fn bind(port: u16) -> io::Result<Self> {
        let ipv4 = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        match TcpListener::bind((Ipv6Addr::LOCALHOST, ipv4.local_addr()?.port())).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && port != 0 => Err(error),
            // The host may have no IPv6.
            ipv6 => Ok(Self { ipv4, ipv6: ipv6.ok() }),
        }
    }

    /// Opens the usual port of the thing with these names, or another one, which it reports.
    pub(crate) async fn usual(words: &[&str], what: &str, progress: &Progress) -> io::Result<Self> {
        let mut taken = None;
        for port in local_ports::candidates(words).chain([0]) {
            match Self::bind(port).await {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => taken = taken.or(Some(port)),
                Err(error) => return Err(error),
                Ok(bound) => {
                    let port = bound.ipv4.local_addr()?.port();
                    taken.inspect(|usual| {
                        progress
                            .print_line(&format!("{what} has port {port}, since its usual {usual} is in use"))
                    });
                    return Ok(bound);
                }
            }
        }
        Err(io::ErrorKind::AddrInUse.into())
    }

    pub(crate) async fn accept(&self) -> io::Result<(tokio::net::TcpStream, std::net::SocketAddr)> {
        let Some(ipv6) = &self.ipv6 else { return self.ipv4.accept().await };
        tokio::select! { accepted = self.ipv4.accept() => accepted, accepted = ipv6.accept() => accepted }
    }
}
