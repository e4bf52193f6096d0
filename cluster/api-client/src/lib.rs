//! The client of Skein's API: one method of [`Client`] for each call.
//!
//! All calls share one function that sends and receives bytes, and no method of a call is generic. So the code that
//! reads and writes JSON is compiled here, once for each type.

mod call;
mod client;
mod error;
mod images;
mod machines_api;
mod nodes;
mod releases;
mod servers;
mod skein_api;

pub use call::{Call, escape};
pub use client::{ByteStream, Client, Handler, Target};
pub use error::{CallError, ErrorChain, FailedCall, TlsError, TransportError, name_app};
pub use machines_api::{MachineList, MachineVerb, Wait};

#[cfg(test)]
mod tests;
