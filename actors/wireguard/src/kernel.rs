//! Ends TCP connections of Machines and peers in Linux's TCP.
//!
//! The node owns a network namespace with one TUN interface and one listener. It gives a client's packets addresses of
//! that namespace and writes them to the interface, and does the reverse with the answers. Only packets of connections
//! that the node has admitted get there.

mod connection;
mod kept;
pub mod layout;
mod namespace;
mod translations;

pub(crate) use connection::{Connection, carry, lend};
pub use kept::{KeptConnection, TcpNamespace};
pub(crate) use namespace::KernelTcp;
