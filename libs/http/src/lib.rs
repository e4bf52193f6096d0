//! HTTP clients and servers for everything but the edge.

mod client;
mod exchange;
mod proxy;
mod server;
mod stream;
mod tls;

pub use axum::body::Body;
pub use client::{Client, ClientError, ClientOptions};
pub use exchange::{Exchange, send_http1, send_http2};
pub use proxy::{Proxies, Proxy, TcpConnector};
pub use server::{ServerOptions, serve, serve_connection};
pub use stream::Stream;
pub use tls::{add_system_roots, public_roots, trusting};
