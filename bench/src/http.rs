//! An HTTP client for single requests, such as calls of the API.

use anyhow::Context as _;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper::http::request::Builder;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{self, Error};
use hyper_util::rt::TokioExecutor;

/// Keeps its connections open until it is dropped.
pub(crate) struct Client(legacy::Client<HttpConnector, Full<Bytes>>);

impl Client {
    pub(crate) fn new() -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        Self(legacy::Client::builder(TokioExecutor::new()).build(connector))
    }

    /// Sends a request without a body, and returns the body of a successful answer.
    pub(crate) async fn send(&self, request: Builder) -> anyhow::Result<Bytes> {
        self.send_body(request, Bytes::new()).await
    }

    pub(crate) async fn send_body(&self, request: Builder, body: Bytes) -> anyhow::Result<Bytes> {
        let request = request.body(Full::new(body))?;
        let uri = request.uri().clone();
        let answer = self.0.request(request).await.with_context(|| format!("send a request to {uri}"))?;
        let status = answer.status();
        let body = answer.into_body().collect().await?.to_bytes();
        anyhow::ensure!(status.is_success(), "{uri} answered {status}: {}", String::from_utf8_lossy(&body));
        Ok(body)
    }
}

/// Whether [`Client::send`] failed because it got no connection.
pub(crate) fn is_connect(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(Error::is_connect)
}
