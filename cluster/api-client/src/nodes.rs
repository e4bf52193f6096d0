//! Sends a request to the node that answered last, and to the next one if that node is down.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, Uri, request};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use rustls::{ClientConfig, RootCertStore};
use tower::Service;

use crate::error::TransportError;

/// The time for a connection and its handshake, where another node can be tried.
const SWITCH_AFTER: Duration = Duration::from_secs(3);
/// The same where there is one URL. Its host name can have several addresses, which share the time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// How often a read is repeated after the status 502.
const MAX_REPEATS: u32 = 3;
/// The first pause before that; later ones are longer. The socket of a killed node still takes connections for a moment.
const REPEAT_PAUSE: Duration = Duration::from_millis(200);

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;
type Https = HttpsConnector<HttpConnector>;

/// Limits the time for the handshake too: the kernel accepts connections for a node that hangs.
#[derive(Clone)]
struct Connector(Https, Duration);

impl Service<Uri> for Connector {
    type Response = <Https as Service<Uri>>::Response;
    type Error = <Https as Service<Uri>>::Error;
    type Future = BoxFuture<Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let connecting = tokio::time::timeout(self.1, self.0.call(url));
        Box::pin(async { connecting.await? })
    }
}

/// The nodes of one cluster. Clones share their connections, and their choice of a node.
#[derive(Debug, Clone)]
pub(crate) struct Nodes {
    http: Arc<legacy::Client<Connector, Full<Bytes>>>,
    /// Not empty.
    urls: Arc<[String]>,
    current: Arc<AtomicUsize>,
}

impl Nodes {
    pub(crate) fn new(roots: RootCertStore, urls: Arc<[String]>) -> Self {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let tls = tls.expect("invariant: ring supports the default versions of TLS");
        let (mut tcp, timeout) =
            (HttpConnector::new(), if urls.len() > 1 { SWITCH_AFTER } else { CONNECT_TIMEOUT });
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(timeout));
        let https = HttpsConnectorBuilder::new()
            .with_tls_config(tls.with_root_certificates(roots).with_no_client_auth());
        let connector = Connector(https.https_or_http().enable_http1().wrap_connector(tcp), timeout);
        Self {
            http: Arc::new(legacy::Client::builder(TokioExecutor::new()).build(connector)),
            urls,
            current: Arc::default(),
        }
    }

    pub(crate) fn only(&self, url: &str) -> Self {
        Self { http: Arc::clone(&self.http), urls: [url.to_owned()].into(), current: Arc::default() }
    }

    pub(crate) fn url(&self) -> &str {
        &self.urls[self.current.load(Ordering::Relaxed)]
    }

    /// Sends a request whose URI is a path. One that may have arrived is repeated only if it changes nothing.
    pub(crate) fn send(
        &self,
        request: request::Builder,
        body: Bytes,
    ) -> BoxFuture<Result<Response<Incoming>, TransportError>> {
        let Self { http, urls, current } = self.clone();
        Box::pin(async move {
            let ((head, ()), first) = (request.body(())?.into_parts(), current.load(Ordering::Relaxed));
            let is_read = is_read(&head.method, head.uri.path());
            let (mut index, mut repeats) = (first, 0);
            loop {
                let mut request = Request::from_parts(head.clone(), Full::new(body.clone()));
                *request.uri_mut() =
                    format!("{}{}", urls[index], head.uri).parse().map_err(http::Error::from)?;
                let next = (index + 1) % urls.len();
                match http.request(request).await {
                    Err(error) if next != first && (error.is_connect() || is_read) => index = next,
                    // A proxy in front of the nodes, such as that of a testbed, has lost one, and now takes another.
                    Ok(response)
                        if response.status() == StatusCode::BAD_GATEWAY
                            && is_read
                            && repeats < MAX_REPEATS =>
                    {
                        repeats += 1;
                        tokio::time::sleep(REPEAT_PAUSE * repeats).await;
                    }
                    result => {
                        current.store(index, Ordering::Relaxed);
                        return Ok(result?);
                    }
                }
            }
        })
    }
}

/// Whether a call changes nothing. The path may have a query.
pub(crate) fn is_read(method: &Method, path: &str) -> bool {
    let path = path.split_once('?').map_or(path, |(path, _)| path);
    // Whole routes are compared, because users choose the names in a path.
    let is_reading_route = matches!(
        Vec::from_iter(path.split('/').skip(1))[..],
        ["skein", "v1", "barrier" | "endpoints"]
            | ["skein", "v1", "backups", "search"]
            | ["skein", "v1", "nodes", _, "check"]
            | ["v1", "apps", _, "certificates", _, "check"]
    );
    method.is_safe() || (method == Method::POST && is_reading_route)
}
