//! The processes of a Machine, seen from the node.
//!
//! The node starts a machine-init for each run and talks to it over a socket. The modules that query the
//! kernel about processes, namespaces, ports or memory are here, too.

pub mod cgroups;
pub mod isolation;
pub mod unit_stop;

pub(crate) mod commands;
pub(crate) mod connection;
pub(crate) mod freezer;
pub(crate) mod listing;
pub(crate) mod network_access;
pub(crate) mod orphans;
pub(crate) mod out_of_memory;
pub(crate) mod ports;
pub(crate) mod spawner;
pub(crate) mod supervise;
pub(crate) mod traffic;
pub(crate) mod unnamed_files;
pub(crate) mod usage;

mod namespace_error;
