//! What a node keeps on disk: the [`registry`] that all nodes agree on, and the [`store`] for rows of its own.

pub mod config_cache;
pub mod database;
pub mod registry;
pub mod store;
