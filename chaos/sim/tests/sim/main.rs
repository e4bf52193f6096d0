//! Tests in the simulated world.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

mod chitchat;
mod failover;
mod load_balancing;
mod restart;
mod seeds;
