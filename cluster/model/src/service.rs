//! Services as the proxy uses them: the service of a public port, its handlers and its limits.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::load::Limits;
use crate::machine::{MachineConfig, Port, Service};
use crate::tls::Coverage;

/// A public port of an app. TCP and UDP services may have the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PublicPort {
    Tcp(u16),
    Udp(u16),
}

impl PublicPort {
    pub fn number(self) -> u16 {
        match self {
            Self::Tcp(number) | Self::Udp(number) => number,
        }
    }
}

impl fmt::Display for PublicPort {
    /// For example `5432/tcp`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(number) => write!(f, "{number}/tcp"),
            Self::Udp(number) => write!(f, "{number}/udp"),
        }
    }
}

impl From<u16> for PublicPort {
    /// A number without a protocol means TCP.
    fn from(number: u16) -> Self {
        Self::Tcp(number)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HandlerChain {
    Raw,
    /// HTTP without TLS.
    Http,
    TlsHttp,
    /// The proxy terminates TLS and forwards the decrypted bytes.
    Tls,
    /// The proxy negotiates TLS with a PostgreSQL client and terminates it.
    PgTls,
    /// The proxy sends a PROXY header before the bytes.
    ProxyProto,
    /// The proxy terminates TLS and sends a PROXY header before the decrypted bytes.
    TlsProxyProto,
}

/// How a connection to a shared address identifies its app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppIdentifiedBy {
    /// By the host of each HTTP request.
    Host,
    /// By the server name (SNI) in the TLS ClientHello.
    Sni,
}

/// Why a port's handlers are invalid. The author of the configuration caused the error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidHandlers {
    /// The handler does not exist.
    #[error("there is no handler {0:?}; the handlers are http, tls, pg_tls and proxy_proto")]
    Unknown(String),
    /// The handlers cannot be combined.
    #[error("the handlers {} can't be combined; see https://fly.io/docs/reference/services/", .0.join(" and "))]
    Combination(Vec<String>),
}

/// The datagrams of a UDP service do not reach the app. The author of the configuration caused the error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "datagrams for port {} do not reach the internal port {internal}: UDP ports are not rewritten, so the app has to listen \
     on the public port; set internal_port = {}",
    numbers(.public),
    .public.start()
)]
pub struct UdpPortMismatch {
    pub public: RangeInclusive<u16>,
    /// The port that the app listens on.
    pub internal: u16,
}

fn numbers(ports: &RangeInclusive<u16>) -> String {
    match (ports.start(), ports.end()) {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first} to {last}"),
    }
}

/// Checks that an app gets the datagrams of its public ports. They reach the Machine at the same port.
///
/// # Errors
/// [`UdpPortMismatch`] if the app listens on another port.
pub fn check_udp_ports(public: &RangeInclusive<u16>, internal: u16) -> Result<(), UdpPortMismatch> {
    if public.contains(&internal) {
        Ok(())
    } else {
        Err(UdpPortMismatch { public: public.clone(), internal })
    }
}

impl HandlerChain {
    /// The handler chain of a port. The order of the handlers does not matter.
    ///
    /// # Errors
    /// [`InvalidHandlers`] for an unknown handler or an impossible combination.
    pub fn parse(handlers: &[String]) -> Result<Self, InvalidHandlers> {
        const HTTP: u8 = 1;
        const TLS: u8 = 2;
        const PG_TLS: u8 = 4;
        const PROXY_PROTO: u8 = 8;
        const TLS_HTTP: u8 = TLS | HTTP;
        const TLS_PROXY_PROTO: u8 = TLS | PROXY_PROTO;
        // A bit set avoids an allocation, since this runs for each request.
        let mut set = 0;
        for handler in handlers {
            set |= match handler.as_str() {
                "http" => HTTP,
                "tls" => TLS,
                "pg_tls" => PG_TLS,
                "proxy_proto" => PROXY_PROTO,
                unknown => return Err(InvalidHandlers::Unknown(unknown.to_owned())),
            };
        }
        Ok(match set {
            0 => Self::Raw,
            HTTP => Self::Http,
            TLS_HTTP => Self::TlsHttp,
            TLS => Self::Tls,
            PG_TLS => Self::PgTls,
            PROXY_PROTO => Self::ProxyProto,
            TLS_PROXY_PROTO => Self::TlsProxyProto,
            _ => return Err(InvalidHandlers::Combination(handlers.to_vec())),
        })
    }

    /// How connections on a shared address identify the app, or `None` if the chain does not work on a shared
    /// address.
    pub fn identified_by(self) -> Option<AppIdentifiedBy> {
        match self {
            Self::Http => Some(AppIdentifiedBy::Host),
            Self::TlsHttp | Self::Tls | Self::TlsProxyProto | Self::PgTls => Some(AppIdentifiedBy::Sni),
            Self::Raw | Self::ProxyProto => None,
        }
    }

    pub fn sends_proxy_header(self) -> bool {
        matches!(self, Self::ProxyProto | Self::TlsProxyProto)
    }
}

/// A range of public ports of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServicePorts {
    pub first: u16,
    pub last: u16,
    pub is_udp: bool,
    /// [`HandlerChain::Raw`] for UDP.
    pub chain: HandlerChain,
    pub coverage: Coverage,
}

impl ServicePorts {
    /// The ranges of these configurations. The Machines of an app usually have the same ones.
    pub fn of<'a>(configs: impl IntoIterator<Item = &'a MachineConfig>) -> BTreeSet<Self> {
        let mut ranges = BTreeSet::new();
        for service in configs.into_iter().flat_map(|config| &config.services) {
            for port in service.ports.iter().filter(|port| !port.range().is_empty()) {
                let is_udp = service.is_udp();
                let chain = if is_udp { Ok(HandlerChain::Raw) } else { HandlerChain::parse(&port.handlers) };
                // The edge serves no port with invalid handlers.
                let Ok(chain) = chain else { continue };
                let (first, last) = port.range().into_inner();
                let coverage = Coverage::of(chain, port.tls_options.as_deref());
                ranges.insert(Self { first, last, is_udp, chain, coverage });
            }
        }
        ranges
    }

    pub fn ports(self) -> impl Iterator<Item = PublicPort> {
        (self.first..=self.last).map(if self.is_udp { PublicPort::Udp } else { PublicPort::Tcp })
    }

    /// Whether clients send a host name, so that apps can share these ports.
    pub fn is_by_name(self) -> bool {
        self.chain.identified_by().is_some()
    }

    /// Whether the edge needs a certificate for these ports.
    pub fn has_tls(self) -> bool {
        self.chain.identified_by() == Some(AppIdentifiedBy::Sni)
    }
}

impl fmt::Display for ServicePorts {
    /// For example `5000-5009/udp`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first != self.last {
            write!(f, "{}-", self.first)?;
        }
        write!(f, "{}/{}", self.last, if self.is_udp { "udp" } else { "tcp" })
    }
}

impl Service {
    /// Whether the service uses TCP. An empty protocol means TCP.
    pub fn is_tcp(&self) -> bool {
        self.protocol.is_empty() || self.protocol.eq_ignore_ascii_case("tcp")
    }

    pub fn is_udp(&self) -> bool {
        self.protocol.eq_ignore_ascii_case("udp")
    }

    /// The service's limits, with defaults applied.
    pub fn limits(&self) -> Limits {
        let concurrency = self.concurrency.as_ref();
        Limits::new(concurrency.and_then(|c| c.soft_limit), concurrency.and_then(|c| c.hard_limit))
    }

    /// Whether the limits count requests instead of connections.
    pub fn counts_requests(&self) -> bool {
        self.concurrency.as_ref().is_some_and(|c| c.kind == "requests")
    }

    /// Whether the service has a hard limit that counts connections.
    pub fn limits_connections(&self) -> bool {
        self.limits().hard.is_some() && !self.counts_requests()
    }

    /// Whether traffic may start a stopped Machine. Default: true.
    pub fn starts_on_traffic(&self) -> bool {
        self.autostart.unwrap_or(true)
    }

    /// The port settings of this service that include the public port.
    pub fn port(&self, port: u16) -> Option<&Port> {
        self.ports.iter().find(|p| p.range().contains(&port))
    }
}

impl MachineConfig {
    /// The TCP service of a public port: its index, the service, and the port settings.
    pub fn tcp_service(&self, port: u16) -> Option<(usize, &Service, &Port)> {
        self.service(PublicPort::Tcp(port))
    }

    /// The service of a public port: its index, the service, and the port settings.
    pub fn service(&self, port: PublicPort) -> Option<(usize, &Service, &Port)> {
        let has_protocol = |service: &Service| match port {
            PublicPort::Tcp(_) => service.is_tcp(),
            PublicPort::Udp(_) => service.is_udp(),
        };
        self.services
            .iter()
            .enumerate()
            .filter(|(_, service)| has_protocol(service))
            .find_map(|(index, service)| Some((index, service, service.port(port.number())?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handlers_parse_in_any_order_and_invalid_ones_are_named() {
        let parse =
            |list: &[&str]| HandlerChain::parse(&list.iter().map(|s| (*s).to_owned()).collect::<Vec<_>>());
        assert_eq!(parse(&[]), Ok(HandlerChain::Raw));
        assert_eq!(parse(&["tls", "http"]), Ok(HandlerChain::TlsHttp));
        assert_eq!(parse(&["http", "tls"]), Ok(HandlerChain::TlsHttp));
        assert_eq!(parse(&["donuts"]), Err(InvalidHandlers::Unknown("donuts".into())));
        for chain in [
            &["pg_tls", "http"][..],
            &["pg_tls", "tls"],
            &["pg_tls", "proxy_proto"],
            &["proxy_proto", "http"],
            &["tls", "http", "proxy_proto"],
        ] {
            let error = parse(chain).unwrap_err();
            assert!(error.to_string().contains(&chain.join(" and ")), "{error}");
        }
        for (chain, sends_header) in
            [(&["proxy_proto"][..], true), (&["tls", "proxy_proto"], true), (&["tls"], false)]
        {
            assert_eq!(parse(chain).unwrap().sends_proxy_header(), sends_header, "{chain:?}");
        }
    }

    #[test]
    fn hard_limit_of_zero_means_no_limit() {
        let config: MachineConfig = serde_json::from_str(
            r#"{"services":[{"concurrency":{"hard_limit":0}},{"concurrency":{"hard_limit":1}},
                {"concurrency":{"type":"requests","hard_limit":1}}]}"#,
        )
        .unwrap();
        let limits = |service: &Service| (service.limits().hard, service.limits_connections());
        let limits: Vec<_> = config.services.iter().map(limits).collect();
        assert_eq!(limits, [(None, false), (Some(1), true), (Some(1), false)]);
    }

    #[test]
    fn service_is_found_by_port_or_port_range() {
        let config: MachineConfig = serde_json::from_str(
            r#"{"services":[{"protocol":"udp","internal_port":1,"ports":[{"port":80}]},
                {"internal_port":8080,"ports":[{},{"start_port":100,"end_port":110}]}]}"#,
        )
        .unwrap();
        assert!(config.tcp_service(80).is_none(), "udp is not tcp");
        assert_eq!(config.tcp_service(105).unwrap().0, 1);
        assert!(config.tcp_service(111).is_none());
    }
}
