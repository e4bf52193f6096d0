//! Each main feature of the built binary once, on a few shared clusters. These tests need no root and no program but
//! those of a POSIX system. `tests/e2e` has the edge cases.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

#[macro_use]
#[path = "../support/mod.rs"]
mod support;

mod apps;
mod chaos;
mod clusters;
mod network;
mod observability;
mod routing;
mod version;
