//! Serves client connections, from the accepted socket to the response: TLS, HTTP, and each request.

pub(crate) mod accept;
pub(crate) mod body;
pub(crate) mod challenge;
mod closing;
pub(crate) mod config_wait;
pub(crate) mod connection;
pub(crate) mod context;
mod half_close;
mod host_guard;
pub(crate) mod http;
mod http1;
pub(crate) mod limit;
pub(crate) mod metered_stream;
mod port_connections;
pub(crate) mod postgres;
pub(crate) mod proxy_header;
pub(crate) mod refused_head;
pub(crate) mod request;
pub(crate) mod tls;
pub(crate) mod tunnel;
