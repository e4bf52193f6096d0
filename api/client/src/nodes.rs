//! Sends a request to the node that answered last, and to the next one if that node is down or its disk is full.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, request};
use hyper::body::Incoming;
use rustls::RootCertStore;
use skein_api_types::ASK_ANOTHER_NODE;
use skein_http::{Client, ClientOptions};

use crate::error::TransportError;

/// The time for a connection and its handshake, where another node can be tried.
const SWITCH_AFTER: Duration = Duration::from_secs(3);
/// The same where there is one URL. Its host name can have several addresses, which share the time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// How often a read is repeated after the status 502.
const MAX_REPEATS: u32 = 3;
/// The first pause before that; later ones are longer. The socket of a killed node still takes connections for a moment.
const REPEAT_PAUSE: Duration = Duration::from_millis(200);

/// The nodes of one cluster. Clones share their connections, and their choice of a node.
#[derive(Debug, Clone)]
pub(crate) struct Nodes {
    http: Client,
    /// Not empty.
    urls: Arc<[String]>,
    current: Arc<AtomicUsize>,
}

impl Nodes {
    pub(crate) fn new(roots: RootCertStore, urls: Arc<[String]>) -> Self {
        let timeout = if urls.len() > 1 { SWITCH_AFTER } else { CONNECT_TIMEOUT };
        let options = ClientOptions { connect_timeout: Some(timeout), ..ClientOptions::default() };
        Self { http: Client::new(skein_http::trusting(roots), options), urls, current: Arc::default() }
    }

    pub(crate) fn only(&self, url: &str) -> Self {
        Self { http: self.http.clone(), urls: [url.to_owned()].into(), current: Arc::default() }
    }

    pub(crate) fn url(&self) -> &str {
        &self.urls[self.current.load(Ordering::Relaxed)]
    }

    /// Sends a request whose URI is a path. One that may have arrived is repeated only if it changes nothing.
    pub(crate) async fn send(
        &self,
        request: request::Builder,
        body: Bytes,
    ) -> Result<Response<Incoming>, TransportError> {
        let Self { http, urls, current } = self;
        let (head, ()) = request.body(())?.into_parts();
        let first = current.load(Ordering::Relaxed);
        let is_read = is_read(&head.method, head.uri.path());
        let mut index = first;
        let mut repeats = 0;
        loop {
            let mut request = Request::from_parts(head.clone(), body.clone().into());
            *request.uri_mut() = format!("{}{}", urls[index], head.uri).parse().map_err(http::Error::from)?;
            let next = (index + 1) % urls.len();
            match http.request(request).await {
                Err(error) if next != first && (error.is_connect() || is_read) => index = next,
                Ok(response) if next != first && response.headers().contains_key(ASK_ANOTHER_NODE) => {
                    index = next
                }
                // A proxy in front of the nodes, such as that of a testbed, has lost one, and now takes another.
                Ok(response)
                    if response.status() == StatusCode::BAD_GATEWAY && is_read && repeats < MAX_REPEATS =>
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
