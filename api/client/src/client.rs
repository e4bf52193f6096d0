//! Sends requests and receives responses, as bytes.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, UPGRADE, USER_AGENT};
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri, request};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skein_api_types::STREAM_PROTOCOL;

use crate::call::{Call, Exchange};
use crate::error::{CallError, FailedCall, TlsError, TransportError};
use crate::nodes::{Nodes, is_read};

/// The default timeout of a call. It is longer than the greatest timeout that a call can ask the API for.
const CALL_TIMEOUT: Duration = Duration::from_secs(90);

/// The body of a POST or PUT request that needs no data.
pub(crate) const EMPTY: &[u8] = b"{}";

/// A connection that the API has upgraded to a plain byte stream. It stays open until either side closes it.
pub type ByteStream = TokioIo<Upgraded>;

/// The address of an API, and the token for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The base URL, such as `http://host:port`, without a trailing slash.
    pub url: String,
    pub token: String,
    /// The URLs of further nodes, which get the calls while the first one is down.
    pub others: Vec<String>,
    /// The only CAs that TLS trusts, as PEM. By default, those are the public ones.
    pub authority: Option<String>,
}

impl Target {
    /// Creates a target. Removes trailing slashes from the URL, and a trailing `/v1`, which some users add.
    pub fn new(url: &str, token: &str) -> Self {
        let url = url.trim().trim_end_matches('/');
        let url = url.strip_suffix("/v1").unwrap_or(url).trim_end_matches('/');
        Self { url: url.to_owned(), token: token.trim().to_owned(), others: Vec::new(), authority: None }
    }
}

/// A client for one API. Clones share their connections.
///
/// Proxies from the environment are not used, because clusters are usually on the same host or network.
#[derive(Debug, Clone)]
pub struct Client {
    nodes: Nodes,
    target: Target,
    /// Called before each request that can change something.
    before_change: Option<fn()>,
    timeout: Duration,
    is_internal: bool,
}

impl Client {
    /// Creates a client for the commands of a user. Its errors tell what to do next.
    ///
    /// # Errors
    /// When the URL has HTTPS and the certificates that `SSL_CERT_FILE` names can't be read.
    pub fn new(target: Target) -> Result<Self, TlsError> {
        if let Some(pem) = &target.authority {
            let mut roots = RootCertStore::empty();
            let (added, _) =
                roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
            return if added == 0 { Err(TlsError::NoAuthority) } else { Ok(Self::trusting(roots, target)) };
        }
        let is_plain = target.url.parse::<Uri>().is_ok_and(|url| url.scheme_str() == Some("http"));
        let file = std::env::var_os("SSL_CERT_FILE").filter(|file| !file.is_empty() && !is_plain);
        Ok(Self::trusting(trusted_roots(file.as_ref().map(Path::new))?, target))
    }

    /// Creates a client for a testbed's own calls, which use plain HTTP. Its errors name the URL, because there are
    /// several nodes.
    pub fn internal(url: &str, token: &str) -> Self {
        Self { is_internal: true, ..Self::trusting(RootCertStore::empty(), Target::new(url, token)) }
    }

    fn trusting(roots: RootCertStore, target: Target) -> Self {
        let nodes = Nodes::new(roots, [&target.url].into_iter().chain(&target.others).cloned().collect());
        Self { nodes, target, before_change: None, timeout: CALL_TIMEOUT, is_internal: false }
    }

    /// Returns a client that calls `announce` before each request that can change something.
    #[must_use]
    pub fn announcing(self, announce: fn()) -> Self {
        Self { before_change: Some(announce), ..self }
    }

    /// The URL of the node that gets the calls now.
    pub fn url(&self) -> &str {
        self.nodes.url()
    }

    /// Returns a client for another node, with the same token.
    #[must_use]
    pub fn at(&self, url: &str) -> Self {
        let target =
            Target { authority: self.target.authority.clone(), ..Target::new(url, &self.target.token) };
        Self { nodes: self.nodes.only(&target.url), target, ..self.clone() }
    }

    /// Returns a client whose calls fail after `timeout`.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a client for calls that the API answers only after long work, which takes at most `extra`.
    #[must_use]
    pub fn with_extra_time(&self, extra: Duration) -> Self {
        self.with_timeout(self.timeout + extra)
    }

    /// Sends a GET request. This method and the next three are for crates that add routes to a testbed's API.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Call<T> {
        self.send(Method::GET, path, b"").json()
    }

    pub fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Call<T> {
        self.send(Method::POST, path, &json(body)).json()
    }

    pub fn put<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Call<T> {
        self.send(Method::PUT, path, &json(body)).json()
    }

    pub fn delete<T: DeserializeOwned>(&self, path: &str) -> Call<T> {
        self.send(Method::DELETE, path, b"").json()
    }

    /// Sends a request with a JSON body, or with an empty one. Only a response with a status of success is returned.
    pub(crate) fn send(&self, method: Method, path: &str, body: &[u8]) -> Exchange {
        let mut request = self.request(method, path);
        if !body.is_empty() {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        let timeout = self.timeout;
        let body = Bytes::copy_from_slice(body);
        let nodes = self.nodes.clone();
        let response = async move { collect(nodes.send(request, body).await?).await };
        let call = self.describe(path);
        let failed = call.clone();
        let response = Box::pin(async move {
            let result = tokio::time::timeout(timeout, response).await;
            match result.unwrap_or(Err(TransportError::Late(timeout))) {
                Ok(response) if response.status().is_success() => Ok(response),
                Ok(response) => Err(refusal(&response, failed)),
                Err(source) => Err(CallError::Unreachable { source, call: failed }),
            }
        });
        Exchange { response, call }
    }

    /// Sends a GET request without a timeout. Returns the body of the response, which is read as it arrives.
    pub(crate) async fn open(&self, path: &str) -> Result<Incoming, CallError> {
        Ok(self.begin(self.request(Method::GET, path), path, StatusCode::OK).await?.into_body())
    }

    /// Opens a byte stream without a timeout. Also returns the headers of the response.
    pub(crate) async fn upgrade(&self, path: &str) -> Result<(ByteStream, HeaderMap), CallError> {
        let request =
            self.request(Method::POST, path).header(CONNECTION, "upgrade").header(UPGRADE, STREAM_PROTOCOL);
        let response = self.begin(request, path, StatusCode::SWITCHING_PROTOCOLS).await?;
        let headers = response.headers().clone();
        match hyper::upgrade::on(response).await {
            Ok(stream) => Ok((TokioIo::new(stream), headers)),
            Err(error) => Err(CallError::Unreachable { source: error.into(), call: self.describe(path) }),
        }
    }

    /// Returns a response with the `expected` status, before its body has arrived.
    async fn begin(
        &self,
        request: request::Builder,
        path: &str,
        expected: StatusCode,
    ) -> Result<Response<Incoming>, CallError> {
        let unreachable = |source| CallError::Unreachable { source, call: self.describe(path) };
        let response = self.nodes.send(request, Bytes::new()).await.map_err(unreachable)?;
        if response.status() == expected {
            return Ok(response);
        }
        Err(refusal(&collect(response).await.map_err(unreachable)?, self.describe(path)))
    }

    fn request(&self, method: Method, path: &str) -> request::Builder {
        if let Some(announce) = self.before_change.filter(|_| !is_read(&method, path)) {
            announce();
        }
        Request::builder()
            .method(method)
            .uri(path)
            .header(AUTHORIZATION, format!("Bearer {}", self.target.token))
            .header(USER_AGENT, concat!("skein/", env!("CARGO_PKG_VERSION")))
    }

    fn describe(&self, path: &str) -> Box<FailedCall> {
        let api = self.url().to_owned();
        let path = path.to_owned();
        let is_pinned = self.target.authority.is_some();
        Box::new(FailedCall { api, path, is_internal: self.is_internal, is_pinned, body: String::new() })
    }
}

pub(crate) fn json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("invariant: the maps in requests have strings as keys")
}

async fn collect(response: Response<Incoming>) -> Result<Response<Bytes>, TransportError> {
    let (head, body) = response.into_parts();
    Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
}

/// The error in a response. It names the app of the path, if there is one.
fn refusal(response: &Response<Bytes>, call: Box<FailedCall>) -> CallError {
    let below_apps = call.path.strip_prefix("/skein").unwrap_or(&call.path).strip_prefix("/v1/apps/");
    let app = below_apps.and_then(|rest| rest.split(['/', '?']).next()).map(str::to_owned);
    let error = CallError::refused(response.status().as_u16(), response.body(), call);
    match app {
        Some(app) => error.about(&app),
        None => error,
    }
}

/// The roots that TLS trusts: the public ones, and those in `file`, which `SSL_CERT_FILE` names.
pub(crate) fn trusted_roots(file: Option<&Path>) -> Result<RootCertStore, TlsError> {
    let mut roots: RootCertStore = webpki_roots::TLS_SERVER_ROOTS.iter().cloned().collect();
    if let Some(file) = file {
        let certificates =
            CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let certificates = certificates.map_err(|error| TlsError::Unreadable(file.to_owned(), error))?;
        if roots.add_parsable_certificates(certificates).0 == 0 {
            return Err(TlsError::Empty(file.to_owned()));
        }
    }
    Ok(roots)
}
