//! The HTTP client of the API, through which the commands reach running clusters.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HeaderName, UPGRADE};
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{self};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The timeout of a call. It is longer than the greatest timeout that a call can ask the API for. Calls that can take
/// longer use [`Client::with_extra_time`].
const CALL_TIMEOUT: Duration = Duration::from_secs(90);

/// The address of an API, and the token for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    /// The base URL, such as `http://host:port`, without a trailing slash.
    pub url: String,
    /// The API token.
    pub token: String,
}

impl Target {
    /// Creates a target. Removes trailing slashes from the URL, and a trailing `/v1`, which some users add.
    pub(crate) fn new(url: &str, token: &str) -> Self {
        let url = url.trim().trim_end_matches('/');
        let url = url.strip_suffix("/v1").unwrap_or(url).trim_end_matches('/');
        Self { url: url.to_owned(), token: token.trim().to_owned() }
    }
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The API refused the call. The message is the API's own.
    #[error("{error}{}", hint(*.status, .error))]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The API's error message.
        error: String,
        /// The API's error code, for programs.
        code: Option<String>,
    },
    /// There was no response from the URL.
    #[error("no answer from {url}; is the cluster running? `skein up` starts one")]
    Unreachable {
        /// The URL that was tried.
        url: String,
        #[source]
        source: ClientError,
    },
    /// The response can't be parsed by this version.
    #[error("the answer of {path} can't be read; do the program and the cluster have the same version?")]
    Unreadable {
        path: String,
        #[source]
        source: serde_json::Error,
    },
}

fn parse<T: DeserializeOwned>(path: &str, body: &[u8]) -> Result<T, CallError> {
    // Some calls respond without a body.
    let body = if body.trim_ascii().is_empty() { b"null" } else { body };
    serde_json::from_slice(body).map_err(|source| CallError::Unreadable { path: path.to_owned(), source })
}

fn hint(status: u16, error: &str) -> &'static str {
    match status {
        // A testbed accepts only the operator's token, so its message needs no hint about tokens.
        401 if error.contains("the operator's token") => "",
        401 => "; the token is wrong or was revoked: see `skein tokens create -o ORG`, or SKEIN_API_TOKEN",
        _ => "",
    }
}

impl CallError {
    /// Adds the app's name to the error: to the commands that the error recommends, and to the message if the app was
    /// not found.
    #[must_use]
    pub(crate) fn about(mut self, app: &str) -> Self {
        if let Self::Refused { status, error, .. } = &mut self {
            *error = match (*status, error.as_str()) {
                (404, "app not found") => format!("there is no app {app}; `skein apps list` shows them"),
                _ => name_app(error, app),
            };
        }
        self
    }

    /// The HTTP status, if the API refused the call.
    pub(crate) fn status(&self) -> Option<u16> {
        match self {
            Self::Refused { status, .. } => Some(*status),
            Self::Unreachable { .. } | Self::Unreadable { .. } => None,
        }
    }
}

/// Why a request got no complete response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    /// The connection could not be opened.
    #[error(transparent)]
    Connect(#[from] hyper_util::client::legacy::Error),
    /// The connection broke.
    #[error(transparent)]
    Broken(#[from] hyper::Error),
    /// The URL is invalid.
    #[error(transparent)]
    Url(#[from] http::Error),
    /// The request timed out.
    #[error("no answer within {} s", .0.as_secs())]
    Late(Duration),
}

/// A client for one API.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    http: legacy::Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    target: Target,
    /// The timeout of a call.
    timeout: Duration,
}

impl Client {
    /// Creates a client for `target`. Proxies from the environment are not used, because clusters are usually on the
    /// same computer or network.
    ///
    /// # Errors
    /// When the URL has HTTPS and the certificates that `SSL_CERT_FILE` names can't be read.
    pub(crate) fn new(target: Target) -> anyhow::Result<Self> {
        let is_plain = target.url.parse::<Uri>().is_ok_and(|url| url.scheme_str() == Some("http"));
        let file = std::env::var_os("SSL_CERT_FILE").filter(|file| !file.is_empty() && !is_plain);
        let tls = tls(file.as_ref().map(Path::new))?;
        let connector = hyper_rustls::HttpsConnectorBuilder::new().with_tls_config(tls);
        let connector = connector.https_or_http().enable_http1().build();
        let http = legacy::Client::builder(TokioExecutor::new()).build(connector);
        Ok(Self { http, target, timeout: CALL_TIMEOUT })
    }

    /// Returns a client for calls that the API answers only after long work, which takes at most `extra`.
    #[must_use]
    pub(crate) fn with_extra_time(&self, extra: Duration) -> Self {
        Self { timeout: CALL_TIMEOUT + extra, ..self.clone() }
    }

    /// Sends a GET request.
    ///
    /// # Errors
    /// [`CallError`].
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CallError> {
        self.call(Method::GET, path, None::<&()>).await
    }

    /// Sends a GET request. Returns `None` for the status 404.
    ///
    /// # Errors
    /// [`CallError`], except for 404.
    pub(crate) async fn find<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, CallError> {
        match self.get(path).await {
            Ok(value) => Ok(Some(value)),
            Err(CallError::Refused { status: 404, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Sends a POST request.
    ///
    /// # Errors
    /// [`CallError`].
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, CallError> {
        self.call(Method::POST, path, Some(body)).await
    }

    /// Sends a DELETE request and drops the response's body.
    ///
    /// # Errors
    /// [`CallError`].
    pub(crate) async fn delete(&self, path: &str) -> Result<(), CallError> {
        self.send(Method::DELETE, path, None::<&()>).await.map(drop)
    }

    /// Sends a request and parses the JSON response.
    ///
    /// # Errors
    /// [`CallError`].
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<T, CallError> {
        parse(path, self.send(method, path, body).await?.body())
    }

    /// Sends a GET request. Returns the parsed response, and the value of one of its headers.
    ///
    /// # Errors
    /// [`CallError`].
    pub(crate) async fn get_with_header<T: DeserializeOwned>(
        &self,
        path: &str,
        header: HeaderName,
    ) -> Result<(T, Option<String>), CallError> {
        let response = self.send(Method::GET, path, None::<&()>).await?;
        let value =
            response.headers().get(header).map(|value| String::from_utf8_lossy(value.as_bytes()).into());
        Ok((parse(path, response.body())?, value))
    }

    fn unreachable(&self, source: ClientError) -> CallError {
        CallError::Unreachable { url: self.target.url.clone(), source }
    }

    async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
        headers: &[(HeaderName, &str)],
    ) -> Result<Response<Incoming>, ClientError> {
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.target.url));
        request = request.header(AUTHORIZATION, format!("Bearer {}", self.target.token));
        for (name, value) in headers {
            request = request.header(name, *value);
        }
        let bytes = match body {
            Some(body) => {
                request = request.header(CONTENT_TYPE, "application/json");
                // All request types of this program can be serialized.
                serde_json::to_vec(body).expect("invariant: bodies of calls serialize")
            }
            None => Vec::new(),
        };
        Ok(self.http.request(request.body(Full::new(bytes.into()))?).await?)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<Response<Bytes>, CallError> {
        let exchange = async {
            let response = self.request(method, path, body, &[]).await?;
            let (head, body) = response.into_parts();
            Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
        };
        let result = tokio::time::timeout(self.timeout, exchange).await;
        let result = result.unwrap_or(Err(ClientError::Late(self.timeout)));
        let response = result.map_err(|source| self.unreachable(source))?;
        if response.status().is_success() {
            return Ok(response);
        }
        let error = refusal(response.status().as_u16(), response.body());
        let app = path.strip_prefix("/skein").unwrap_or(path).strip_prefix("/v1/apps/");
        Err(match app.and_then(|rest| rest.split(['/', '?']).next()) {
            Some(app) => error.about(app),
            None => error,
        })
    }

    /// Sends a GET request. Returns the body of the response, which is read as it arrives.
    ///
    /// # Errors
    /// [`CallError`].
    pub(crate) async fn open(&self, path: &str) -> Result<Incoming, CallError> {
        let response = self.request(Method::GET, path, None::<&()>, &[]).await;
        let response = response.map_err(|source| self.unreachable(source))?;
        if response.status() == StatusCode::OK {
            Ok(response.into_body())
        } else {
            Err(self.read_refusal(response).await)
        }
    }

    /// Reads the error in a response.
    async fn read_refusal(&self, response: Response<Incoming>) -> CallError {
        let status = response.status().as_u16();
        match response.into_body().collect().await {
            Ok(body) => refusal(status, &body.to_bytes()),
            Err(error) => self.unreachable(error.into()),
        }
    }

    /// Opens a connection that the API upgrades to a plain byte stream. It stays open until either side closes it.
    ///
    /// # Errors
    /// [`CallError`].
    pub(crate) async fn stream(&self, path: &str) -> Result<TokioIo<Upgraded>, CallError> {
        self.stream_with_headers(path).await.map(|(stream, _)| stream)
    }

    /// As [`Self::stream`], and also returns the headers of the response.
    pub(crate) async fn stream_with_headers(
        &self,
        path: &str,
    ) -> Result<(TokioIo<Upgraded>, http::HeaderMap), CallError> {
        let headers = [(CONNECTION, "upgrade"), (UPGRADE, skein_api_server::STREAM_PROTOCOL)];
        let response = self.request(Method::POST, path, None::<&()>, &headers).await;
        let response = response.map_err(|source| self.unreachable(source))?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(self.read_refusal(response).await);
        }
        let headers = response.headers().clone();
        let stream = hyper::upgrade::on(response).await.map_err(|error| self.unreachable(error.into()))?;
        Ok((TokioIo::new(stream), headers))
    }

    /// Returns when every live node has seen all earlier changes.
    ///
    /// # Errors
    /// [`CallError`]; the status is 504 when the nodes have not seen them in time.
    pub(crate) async fn barrier(&self) -> Result<(), CallError> {
        self.send(Method::POST, "/skein/v1/barrier", Some(&serde_json::json!({}))).await.map(drop)
    }

    /// As [`Self::barrier`], for changes of nodes and Machines. It does not wait for a node that is behind the registry.
    ///
    /// # Errors
    /// As [`Self::barrier`].
    pub(crate) async fn gossip_barrier(&self) -> Result<(), CallError> {
        self.send(Method::POST, "/skein/v1/barrier?gossip_only", Some(&serde_json::json!({}))).await.map(drop)
    }
}

/// Builds the TLS configuration. It trusts the public root certificates and those in `file`, which
/// `SSL_CERT_FILE` names.
fn tls(file: Option<&Path>) -> anyhow::Result<ClientConfig> {
    let mut roots: RootCertStore = webpki_roots::TLS_SERVER_ROOTS.iter().cloned().collect();
    if let Some(file) = file {
        let context = || format!("read the certificates of SSL_CERT_FILE, {}", file.display());
        let certificates = CertificateDer::pem_file_iter(file).with_context(context)?;
        let certificates = certificates.collect::<Result<Vec<_>, _>>().with_context(context)?;
        let (added, _) = roots.add_parsable_certificates(certificates);
        anyhow::ensure!(added > 0, "SSL_CERT_FILE, {}, has no valid certificate", file.display());
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(config.with_root_certificates(roots).with_no_client_auth())
}

/// Replaces the placeholder `APP` in the commands that an error recommends, so that they can be pasted.
pub(crate) fn name_app(error: &str, app: &str) -> String {
    error.replace("-a APP", &format!("-a {app}"))
}

/// Parses an error response of the API.
fn refusal(status: u16, body: &[u8]) -> CallError {
    #[derive(Deserialize)]
    struct Body {
        error: String,
        #[serde(default)]
        status: Option<String>,
    }
    match serde_json::from_slice::<Body>(body) {
        Ok(Body { error, status: code }) => CallError::Refused { status, error, code },
        Err(_) => CallError::Refused { status, error: format!("the API answered {status}"), code: None },
    }
}

/// Encodes a text as a single segment of a path.
pub(crate) fn segment(text: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~:".contains(&byte);
    // Segments such as `..` would change the path, so their dots are encoded too.
    let has_only_dots = text.bytes().all(|byte| byte == b'.');
    text.bytes()
        .map(|byte| {
            if plain(byte) && !has_only_dots { char::from(byte).to_string() } else { format!("%{byte:02X}") }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_url_may_end_with_a_slash_or_v1() {
        for url in ["http://a:1", "http://a:1/", "http://a:1/v1", " http://a:1/v1/ "] {
            assert_eq!(Target::new(url, " t\n"), Target { url: "http://a:1".into(), token: "t".into() });
        }
    }

    #[test]
    fn certificate_file_that_is_missing_or_empty_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.pem");
        let error = || format!("{:#}", tls(Some(&file)).unwrap_err());
        let missing = error();
        assert!(missing.contains("SSL_CERT_FILE") && missing.contains("ca.pem"), "{missing}");
        std::fs::write(&file, "").unwrap();
        assert!(error().contains("no valid certificate"), "{}", error());
    }

    #[test]
    fn path_segment_encodes_slashes_and_dots() {
        assert_eq!(segment("hello-2"), "hello-2");
        assert_eq!(segment("a/b?c#d e"), "a%2Fb%3Fc%23d%20e");
        assert_eq!(segment(".."), "%2E%2E");
        assert_eq!(segment("2001:db8::1"), "2001:db8::1");
    }

    #[test]
    fn error_shows_the_message_of_the_api() {
        let error = refusal(422, br#"{"error":"the name \"shop\" is taken","status":"name_taken"}"#);
        assert_eq!(error.to_string(), "the name \"shop\" is taken");
        assert_eq!(error.status(), Some(422));
        let html = refusal(500, b"<html>");
        assert_eq!(html.to_string(), "the API answered 500");
        let token = refusal(401, br#"{"error":"Authenticate: token validation error"}"#);
        assert!(token.to_string().contains("SKEIN_API_TOKEN"), "{token}");
        let operators = refusal(401, br#"{"error":"this needs the operator's token: it is elsewhere"}"#);
        assert_eq!(operators.to_string(), "this needs the operator's token: it is elsewhere");
    }

    #[test]
    fn error_for_a_missing_app_names_the_app() {
        let message = |body: &[u8]| refusal(404, body).about("shop").to_string();
        let app = message(br#"{"error":"app not found"}"#);
        assert!(app.contains("no app shop") && app.contains("skein apps list"), "{app}");
        assert_eq!(message(br#"{"error":"machine not found"}"#), "machine not found");
    }

    #[test]
    fn error_recommends_commands_for_the_app() {
        let full =
            refusal(422, br#"{"error":"release some with `skein ips release IP -a APP`"}"#).about("shop");
        assert_eq!(full.to_string(), "release some with `skein ips release IP -a shop`");
    }

    #[tokio::test]
    async fn error_for_an_unreachable_api_names_the_url_and_the_next_step() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        drop(listener);
        let client = Client::new(Target::new(&url, "t")).unwrap();
        let error = client.get::<serde_json::Value>("/v1/apps").await.unwrap_err().to_string();
        assert!(error.contains(&url) && error.contains("skein up"), "{error}");
    }
}
