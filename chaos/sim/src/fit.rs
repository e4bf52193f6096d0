//! Compares the model of gossip with the real chitchat, by the same measurements on both.

pub mod gossip;
pub mod stats;
