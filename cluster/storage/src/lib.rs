//! What a node keeps on disk: the [`cluster_store`] that all nodes agree on, and the [`store`] for rows of its own.

pub mod cluster_store;
pub mod config_cache;
pub mod database;
pub mod store;
