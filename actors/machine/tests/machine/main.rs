//! Tests of Machines with real processes under machine-init.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

mod autostop;
mod checks;
mod common;
mod death;
mod exec;
mod files;
mod life;
mod netns;
mod suspend;
mod volumes;
