//! The DNS server of a node. It serves the private names of each network, and the cluster's base domain for
//! all clients.
//!
//! [`crate::answer`] decides the answers. hickory-server does the work of the protocol, with the zone handlers
//! of `zones.rs`. [`Dns::answer`] takes the bytes of a query and needs no socket: the router of the
//! private network calls it for Machines and WireGuard peers. An actor ([`DnsServer`]) owns the
//! ports of this host, the upstream servers and their cache.

pub mod answer;

mod actor;
mod address_response;
mod ask;
mod batch;
mod client;
mod counters;
mod dns;
mod places;
mod rate_limit;
mod records;
mod request;
mod resolved_names;
mod response;
mod socket;
mod steering;
mod trace;
mod upstream;
mod waiting;
mod zones;

pub use actor::DnsServer;
pub use ask::{Explained, QueryResult, QueryType};
pub use client::{DnsClient, Transport};
pub use dns::{Dns, DnsConfig};
pub use socket::Sockets;
pub use steering::Origin;
pub use upstream::{Upstream, UpstreamError};
