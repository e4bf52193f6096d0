//! Sends one request over a connection that the caller has made.

use axum::body::Body;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use skein_tasks::{BoxFuture, TaskSet};

use crate::stream::Stream;

/// A response whose body is still to be read.
#[derive(Debug)]
pub struct Exchange {
    pub response: Response<Incoming>,
    /// The task of the connection. Dropping it closes the connection.
    pub connection: TaskSet<()>,
}

/// Sends a request over HTTP/1.1. The response can upgrade the connection.
pub fn send_http1(
    stream: Box<dyn Stream>,
    request: Request<Body>,
) -> BoxFuture<'static, hyper::Result<Exchange>> {
    Box::pin(async {
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let connection = drive(connection.with_upgrades());
        Ok(Exchange { response: sender.send_request(request).await?, connection })
    })
}

/// Sends a request, which has a scheme and an authority, over HTTP/2.
pub fn send_http2(
    stream: Box<dyn Stream>,
    request: Request<Body>,
) -> BoxFuture<'static, hyper::Result<Exchange>> {
    Box::pin(async {
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        let connection = drive(connection);
        Ok(Exchange { response: sender.send_request(request).await?, connection })
    })
}

fn drive(connection: impl Future<Output = hyper::Result<()>> + Send + 'static) -> TaskSet<()> {
    // The response or its body reports the same error.
    TaskSet::from_iter([async { drop(connection.await) }])
}
