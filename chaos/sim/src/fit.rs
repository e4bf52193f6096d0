//! Compares the models with the real chitchat and openraft, by the same measurements on both.

pub mod cluster_store;
pub mod gossip;
pub mod stats;
