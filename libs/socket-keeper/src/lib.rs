//! Keeps the listening sockets of a node open while it restarts, so that clients wait in the kernel. A node that
//! ends in order can also leave a [`Parcel`] with open connections.
//!
//! The keeper is a small process with a copy of each socket. It gives them to the next node, and ends if none comes.
//! systemd's store of descriptors would not do: it is missing on some servers, is emptied by `stop`, and lets clients
//! wait for as long as a node keeps failing.

mod channel;
mod keeper;
mod kept;
mod parcel;
#[cfg(test)]
mod tests;

pub use channel::{Channel, List, Notice, is_running};
pub use keeper::{HOLD_TIME, SUBCOMMAND, main};
pub use kept::{KeptSockets, Transport};
pub use parcel::Parcel;
