//! The kind of public IPv4 address that an app needs.

use std::collections::BTreeSet;

use serde::Serialize;

use crate::model::{AppConfig, Port};

/// The kind of public IPv4 address that an app needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum IpType {
    /// An address that several apps share. The host name in HTTP or TLS identifies the app.
    Shared,
    /// A dedicated address, because the traffic of some port names no host.
    Dedicated,
}

impl AppConfig {
    /// The kind of public IPv4 address that the app needs. As in flyctl, only `[[services]]` with the
    /// protocol `tcp` or `udp` count: `http_service` can always share an address.
    pub fn ip_type(&self) -> IpType {
        let needs_own = self.services.iter().any(|service| match service.protocol.as_str() {
            "udp" => true,
            "tcp" => service.ports.iter().any(needs_own_address),
            _ => false,
        });
        if needs_own { IpType::Dedicated } else { IpType::Shared }
    }
}

/// Whether a port is anything else than port 80 with HTTP or port 443 with HTTPS. `false` for a port without a number.
fn needs_own_address(port: &Port) -> bool {
    let range = port.range();
    let handlers: BTreeSet<&str> = port.handlers.iter().map(String::as_str).collect();
    let exactly = |names: &[&str]| {
        port.handlers.len() == names.len() && names.iter().all(|name| handlers.contains(name))
    };
    // 80 and 443 are not neighbours, so a range of several ports always holds another port.
    let has_other_port =
        !range.is_empty() && (range.start() != range.end() || ![80, 443].contains(range.start()));
    has_other_port
        || (range.contains(&80) && !exactly(&["http"]))
        || (range.contains(&443) && !exactly(&["http", "tls"]))
}
