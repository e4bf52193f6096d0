//! A client of HTTP/1.1 that keeps its connections open.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use futures_util::future::BoxFuture;
use http::{Request, Uri};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder, MaybeHttpsStream};
pub use hyper_util::client::legacy::Error as ClientError;
use hyper_util::client::legacy::{self, ResponseFuture};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tower::Service;

use crate::proxy::{Proxies, TcpConnector};

/// How a [`Client`] connects.
#[derive(Debug, Default)]
pub struct ClientOptions {
    /// The time for a connection and its handshake: the kernel accepts connections for a server that hangs. The
    /// addresses of a host name share it.
    pub connect_timeout: Option<Duration>,
    /// The name for TLS, in place of the host in the URL.
    pub server_name: Option<ServerName<'static>>,
    /// Refuses URLs with `http://`.
    pub https_only: bool,
    /// Fails a request if its idle connection turns out to be closed, instead of taking another one.
    pub single_attempt: bool,
    pub proxies: Proxies,
}

/// Clones share their connections.
#[derive(Debug, Clone)]
pub struct Client(Arc<legacy::Client<Connector, Body>>);

impl Client {
    /// Creates a client without connections.
    pub fn new(tls: ClientConfig, options: ClientOptions) -> Self {
        let tcp = TcpConnector::new(options.proxies, options.connect_timeout);
        let https = HttpsConnectorBuilder::new().with_tls_config(tls);
        let mut https = if options.https_only { https.https_only() } else { https.https_or_http() };
        if let Some(name) = options.server_name {
            https = https.with_server_name_resolver(FixedServerNameResolver::new(name));
        }
        let timeout = options.connect_timeout.unwrap_or(Duration::MAX);
        let connector = Connector { https: https.enable_http1().wrap_connector(tcp), timeout };
        let mut builder = legacy::Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).retry_canceled_requests(!options.single_attempt);
        Self(Arc::new(builder.build(connector)))
    }

    /// Sends a request with a whole URL, and returns the head of the response.
    pub fn request(&self, request: Request<Body>) -> ResponseFuture {
        self.0.request(request)
    }
}

#[derive(Clone)]
struct Connector {
    https: HttpsConnector<TcpConnector>,
    timeout: Duration,
}

impl Service<Uri> for Connector {
    type Response = MaybeHttpsStream<TokioIo<TcpStream>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.https.poll_ready(context)
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let connecting = tokio::time::timeout(self.timeout, self.https.call(url));
        Box::pin(async { connecting.await? })
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use tokio::net::TcpListener;
    use tokio::task::JoinSet;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::{public_roots, serve, trusting};

    fn get(url: &str, options: ClientOptions) -> ResponseFuture {
        Client::new(trusting(public_roots()), options).request(Request::get(url).body(Body::empty()).unwrap())
    }

    #[tokio::test]
    async fn plain_http_can_be_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let mut server = JoinSet::new();
        server.spawn(serve(listener, Router::new(), |_| (), CancellationToken::new()));
        assert_eq!(get(&url, ClientOptions::default()).await.unwrap().status(), 404);
        let options = ClientOptions { https_only: true, ..ClientOptions::default() };
        assert!(get(&url, options).await.unwrap_err().is_connect());
    }

    #[tokio::test]
    async fn handshake_with_a_server_that_hangs_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let options =
            ClientOptions { connect_timeout: Some(Duration::from_millis(50)), ..ClientOptions::default() };
        let response = get(&format!("https://{}/", listener.local_addr().unwrap()), options);
        assert!(
            tokio::time::timeout(Duration::from_secs(30), response).await.unwrap().unwrap_err().is_connect()
        );
    }
}
