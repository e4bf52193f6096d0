//! Black-box tests of the DNS server.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

mod packets;
mod ports;
mod public;
mod setup;
mod upstream;
