//! The rules of the protocols that clients speak to the edge. Nothing here does I/O.

pub mod encoding;
pub mod first_host;
pub mod grpc;
pub mod head_scanner;
pub mod http_validation;
pub mod pg_tls;
pub mod validators;
pub mod websocket;
