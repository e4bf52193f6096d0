//! A simulator that runs the production logic of `skein-routing` and `skein-cluster` for many nodes on a
//! virtual clock and a virtual network.
//!
//! A seed always produces the same run ([`run::Plan`]): events are data ([`input`]), every random
//! choice derives from the seed, and all iteration is ordered. After every event the [`invariants`] are
//! checked, and a [`reference`](mod@reference) model confirms the cause of each failure. Models replace
//! chitchat and openraft ([`gossip`], [`store`]), and [`fit`] compares the model of gossip with the real
//! chitchat.

pub mod async_bridge;
pub mod chitchat_cluster;
pub mod demand;
pub mod detector;
pub mod facts;
pub mod failover;
pub mod figures;
pub mod fit;
pub mod gossip;
pub mod gossip_cluster;
pub mod gossipers;
pub mod input;
pub mod invariants;
pub mod net;
mod node;
pub mod peers;
pub mod queue;
pub mod reference;
pub mod releases;
pub mod request;
pub mod run;
pub mod schedule;
pub mod store;
pub mod world;

pub use run::fuzz;
