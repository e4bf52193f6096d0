//! The DNS server of a node. It serves the private names of each network, and the cluster's base domain for
//! all clients.
//!
//! [`crate::answer`] decides the answers. This crate reads and writes packets and forwards queries to
//! upstream servers. [`Dns::answer`] takes the bytes of a query and needs no socket: the router of the
//! private network calls it for Machines and WireGuard peers. [`serve`] answers on a port of this computer.

pub mod answer;

mod ask;
mod client;
mod counters;
mod dns;
mod message;
mod socket;
mod upstream;
mod waiting;

pub use ask::{QueryResult, QueryType};
pub use client::{DnsClient, Transport};
pub use dns::{Dns, DnsConfig};
pub use socket::{Sockets, serve};
pub use upstream::{Upstream, UpstreamError};
