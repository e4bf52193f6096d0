//! Decides the answers of the DNS server from a question, the network of the client and a cluster view.
//!
//! [`answer_private`] answers Machines and WireGuard peers, which only see names of their own network.
//! [`answer_public`] answers questions for the cluster's base domain, of these and of public clients. Both work on
//! parsed questions; `zones.rs` connects them to hickory-server.
//!
//! Source: `networking/private-networking` of `superfly/docs`; RFC 1035; RFC 2308 (negative answers); RFC
//! 8020 (no names exist below a name that does not exist).

mod internal;
mod name;
mod public;
mod question;

pub use internal::{QueryContext, answer_private};
pub use public::{PublicZone, answer_public};
pub use question::{Answer, Data, Kind, MAX_TEXT, PRIVATE_TTL, Question, Zone, labels, strings};
pub use skein_model::edges::NameServer;

#[cfg(test)]
mod tests;
