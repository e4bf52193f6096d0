//! The bodies of requests and responses. Request bodies are read from a client and buffered so that a request
//! can be sent again. Between nodes, bodies are sent as frames.

pub(crate) mod buffered;
pub(crate) mod error;
pub(crate) mod frames;
pub(crate) mod incoming_body;
mod kept;
mod spool;
pub(crate) mod storage;
