//! HTTP clients and servers for everything but the edge.
//!
//! hyper is compiled again for each type of stream, body and service, and an `async fn` in each crate that awaits it.
//! So the functions here take one type of each and return boxed futures, and the program has one copy of them.

mod client;
mod exchange;
mod server;
mod stream;
mod tls;

pub use axum::body::Body;
pub use client::{Client, ClientError, ClientOptions};
pub use exchange::{Exchange, send_http1, send_http2};
pub use server::{ServerOptions, serve, serve_connection};
pub use stream::Stream;
pub use tls::{add_system_roots, public_roots, trusting};
