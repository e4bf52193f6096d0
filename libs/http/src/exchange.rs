//! Sends one request over a connection that the caller has made.

use axum::body::Body;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::task::JoinSet;

use crate::stream::Stream;

/// A response whose body is still to be read.
#[derive(Debug)]
pub struct Exchange {
    pub response: Response<Incoming>,
    /// The task of the connection. Dropping it closes the connection.
    pub connection: JoinSet<()>,
}

/// Sends a request over HTTP/1.1. The response can upgrade the connection.
pub async fn send_http1(stream: impl Stream + 'static, request: Request<Body>) -> hyper::Result<Exchange> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let connection = drive(connection.with_upgrades());
    Ok(Exchange { response: sender.send_request(request).await?, connection })
}

/// Sends a request, which has a scheme and an authority, over HTTP/2.
pub async fn send_http2(stream: impl Stream + 'static, request: Request<Body>) -> hyper::Result<Exchange> {
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let connection = drive(connection);
    Ok(Exchange { response: sender.send_request(request).await?, connection })
}

fn drive(connection: impl Future<Output = hyper::Result<()>> + Send + 'static) -> JoinSet<()> {
    // The response or its body reports the same error.
    JoinSet::from_iter([async { drop(connection.await) }])
}
