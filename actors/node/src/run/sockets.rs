//! The sockets that a node binds when it starts. The edge opens those for public and mapped addresses later.

use std::net::{SocketAddr, TcpListener, UdpSocket};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use socket_keeper::{KeptSockets, Transport};

use crate::config::NodeConfig;
use crate::{dns, private};

/// The ports of a node. They are kept in a file, so that a restarted node has the same addresses.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Ports {
    api: u16,
    backhaul: u16,
    #[serde(default)]
    dns: u16,
    #[serde(default)]
    wireguard: u16,
    #[serde(default)]
    socks: u16,
    #[serde(default)]
    otlp: u16,
}

impl Ports {
    /// Binds the receiver for the telemetry of Machines.
    pub(super) fn bind_otlp(&mut self, last: Self, kept: &KeptSockets) -> anyhow::Result<TcpListener> {
        let listener = bind_for_machines(last.otlp, kept)?;
        self.otlp = listener.local_addr()?.port();
        Ok(listener)
    }
}

/// The sockets, bound and not served yet.
pub(super) struct Sockets {
    pub(super) api: TcpListener,
    pub(super) api_tls: Option<TcpListener>,
    pub(super) backhaul: UdpSocket,
    pub(super) dns: dns::BoundSockets,
    pub(super) wireguard: UdpSocket,
    pub(super) socks: TcpListener,
}

impl Sockets {
    /// Binds the sockets to the configured ports. Where the configuration leaves a port open, the port of the last run
    /// is reused if it is free.
    pub(super) fn bind(config: &NodeConfig, last: Ports, kept: &KeptSockets) -> anyhow::Result<Self> {
        Ok(Self {
            api: bind_api(config.api_bind, last.api, kept)?,
            api_tls: config.api_tls_bind.map(|address| bind_api_tls(address, kept)).transpose()?,
            backhaul: bind_backhaul(config.backhaul_bind, last.backhaul)?,
            dns: dns::BoundSockets::new(&config.dns, last.dns, kept)?,
            wireguard: private::bind(config.wireguard_bind, last.wireguard)?,
            socks: bind_for_machines(last.socks, kept)?,
        })
    }

    pub(super) fn ports(&self) -> anyhow::Result<Ports> {
        Ok(Ports {
            api: self.api.local_addr()?.port(),
            backhaul: self.backhaul.local_addr()?.port(),
            dns: self.dns.local_addr()?.port(),
            wireguard: self.wireguard.local_addr()?.port(),
            socks: self.socks.local_addr()?.port(),
            otlp: 0,
        })
    }
}

fn listen(address: SocketAddr, kept: &KeptSockets) -> std::io::Result<TcpListener> {
    let listener = kept.bind(Transport::Tcp, address, TcpListener::bind)?;
    listener.set_nonblocking(true)?;
    skein_tcp::keep_alive(&listener);
    Ok(listener)
}

fn bind_api(address: SocketAddr, last_port: u16, kept: &KeptSockets) -> anyhow::Result<TcpListener> {
    let bind = |address| listen(address, kept);
    if address.port() == 0
        && last_port != 0
        && let Ok(listener) = bind(SocketAddr::new(address.ip(), last_port))
    {
        return Ok(listener);
    }
    bind(address).with_context(|| {
        format!(
            "the API can't listen on {address}; is the port in use? Set `api_bind` (`--api`) to another address, or to port 0"
        )
    })
}

fn bind_api_tls(address: SocketAddr, kept: &KeptSockets) -> anyhow::Result<TcpListener> {
    listen(address, kept).with_context(|| {
        format!(
            "the API can't listen on {address}; is the port in use? Set `api_tls_bind` to another address"
        )
    })
}

/// Binds a service for Machines to loopback, on the port of the last run if that is free.
fn bind_for_machines(last_port: u16, kept: &KeptSockets) -> anyhow::Result<TcpListener> {
    let bind = |port| listen((std::net::Ipv4Addr::LOCALHOST, port).into(), kept);
    bind(last_port).or_else(|_| bind(0)).context("listen on loopback for Machines")
}

/// Binds the backhaul's socket, on the port of the last run if the configuration leaves the port open and that port is
/// free.
fn bind_backhaul(address: SocketAddr, last_port: u16) -> anyhow::Result<UdpSocket> {
    if address.port() == 0
        && last_port != 0
        && let Ok(socket) = UdpSocket::bind(SocketAddr::new(address.ip(), last_port))
    {
        return Ok(socket);
    }
    UdpSocket::bind(address).with_context(|| {
        format!(
            "the backhaul can't listen on {address}; is the port in use, or does the server lack this address? Set `backhaul_bind` (`--backhaul`) to another address, or to port 0"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_for_a_port_in_use_names_the_setting() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let error = bind_api(taken.local_addr().unwrap(), 0, &KeptSockets::default()).unwrap_err();
        assert!(format!("{error:#}").contains("api_bind"), "{error:#}");
    }

    #[test]
    fn last_port_is_reused_if_it_is_free() {
        let first = bind_api("127.0.0.1:0".parse().unwrap(), 0, &KeptSockets::default()).unwrap();
        let port = first.local_addr().unwrap().port();
        let other = bind_api("127.0.0.1:0".parse().unwrap(), port, &KeptSockets::default()).unwrap();
        assert_ne!(
            other.local_addr().unwrap().port(),
            port,
            "the last port is in use, so another one is chosen"
        );
        drop(first);
        let again = bind_api("127.0.0.1:0".parse().unwrap(), port, &KeptSockets::default()).unwrap();
        assert_eq!(again.local_addr().unwrap().port(), port);
    }
}
