//! Runs a cluster on one host: launches nodes as processes, forwards API requests to live nodes, and
//! collects traces.
//!
//! A node is the same binary, started again. The testbed uses only the node's API and the files in which
//! the node reports its addresses and token, and nothing of the node's internals.

mod anycast;
mod api_proxy;
mod copy;
mod down;
mod egress;
mod error;
mod home;
mod kept;
mod launch;
mod leftover;
mod node;
mod otlp;
mod ports;
mod priority;
mod process;
mod send;
mod spec;
mod starter;
mod target;
mod task;
mod testbed;
pub mod trace;
mod trace_routes;

pub use api_proxy::{ApiProxy, refusal};
pub use down::{DownResult, end, stop};
pub use error::TestbedError;
pub use home::{ClusterDir, ClusterName, Home, InvalidName, Lock, LockError, REMOVE_SUBCOMMAND};
pub use kept::StoppedTestbed;
pub use launch::{Latency, LaunchOptions, MANY_NODES};
pub use node::{AcmeOptions, NODE_LOG, NodeView, ProcessState};
pub use otlp::{Collector, CollectorError, Store, StoreLimits, Viewer};
pub use process::{adopt_orphans, wait_for_orphans};
pub use spec::{MAX_NODES, NodeSpec, SpecError, by_count, by_regions, default_nodes};
pub use starter::Progress;
pub use testbed::{CutLinks, RESTART_TIMEOUT, Testbed};
