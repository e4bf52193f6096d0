//! The client of Skein's API: one method of [`Client`] for each call.

mod call;
mod client;
mod collector;
mod error;
mod images;
mod machines_api;
mod nodes;
mod releases;
mod servers;
pub mod session;
mod skein_api;

pub use call::{Call, escape};
pub use client::{ByteStream, Client, Target};
pub use error::{CallError, ErrorChain, FailedCall, TlsError, TransportError, name_app};
pub use machines_api::{MachineList, MachineVerb, Wait};

#[cfg(test)]
mod tests;
