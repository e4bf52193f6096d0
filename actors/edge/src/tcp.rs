//! Connections whose bytes are relayed unchanged: services without HTTP, and upgraded connections.

pub(crate) mod connection;
pub(crate) mod relay;
mod traced;
