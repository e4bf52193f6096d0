//! Tests that each take minutes, most of them with the host to themselves. They need root.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

#[macro_use]
#[path = "../support/mod.rs"]
mod support;

#[path = "../acceptance/database_clients.rs"]
mod database_clients;
#[allow(dead_code, reason = "the acceptance tests use the rest")]
#[path = "../acceptance/install.rs"]
mod install;
#[allow(dead_code, reason = "the tests of servers use the rest")]
#[path = "../servers/world.rs"]
mod world;

mod dependencies;
mod dockerfiles;
mod first_year;
mod limits;
mod network;
mod package;
mod refusals;
mod replacement;
mod replicas;
mod upgrades;
