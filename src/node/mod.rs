//! A node: how it is assembled from its parts, runs and stops.

pub mod config;
pub mod faults;
pub mod files;
pub mod handle;
pub mod inbound;
pub mod links;
pub mod mappings;
pub mod recover;

mod activity;
mod authority;
mod autostop;
mod bootstrap;
mod catch_up;
mod certificates;
mod cores;
mod datagrams;
mod deferred;
mod dns;
pub(crate) mod egress;
mod expiry;
mod format_level;
mod join;
mod machine_api;
mod orphans;
mod outside_address;
mod outside_network;
mod own_address;
pub(crate) mod policies;
mod private;
mod propagate;
mod public;
mod registry_health;
mod reserve;
mod run;
mod socks;
mod supervised_task;
mod terminals;
mod transport;
mod trusted_roots;
mod volume_cleanup;
mod watchdog;

pub use bootstrap::OPERATOR_TOKEN;
pub use config::NodeConfig;
pub use handle::NodeHandle;
pub use run::{run, runtime};
