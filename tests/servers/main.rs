//! Servers as they are rented: empty, with `sshd`, each with its own files and network. They need root.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

#[macro_use]
#[path = "../support/mod.rs"]
mod support;

mod anycast;
mod failover;
mod full_disk;
mod geo_dns;
mod laptop;
mod ports;
mod released;
mod removal;
mod telemetry;
mod wildcard;
#[allow(dead_code, reason = "the slow rigs use the rest")]
mod world;
