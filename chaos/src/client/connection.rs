//! Sends one request to an app, once, and reads its whole response.

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use rustls::pki_types::InvalidDnsNameError;
use skein_faults::units::seconds;
use skein_http::ClientOptions;

/// The most TLS sessions that one client can resume.
const MAX_SESSIONS: usize = 256;
/// The largest body that a client reads, in bytes.
pub(super) const MAX_BODY: usize = 64 << 20;

/// The address and properties of an app for the clients in one region.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    pub(crate) host: String,
    /// The TLS configuration, if the app serves only HTTPS.
    pub(crate) tls: Option<rustls::ClientConfig>,
    /// Whether the sample app answers, which names the app in its answers.
    pub(crate) is_sample: bool,
    /// Whether the sample app keeps the ids of writes in a file.
    pub(crate) keeps_writes: bool,
}

/// The connections of one client to one app, which are kept open between requests.
#[derive(Debug, Clone)]
pub(crate) struct Connection {
    http: skein_http::Client,
    scheme: &'static str,
    address: SocketAddr,
    host: String,
}

/// Why a request has no complete response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error("the request can't be sent: {0}")]
    Invalid(#[from] http::Error),
    #[error("the connection broke: {0}")]
    Broken(String),
    #[error("the answer broke off: the connection broke: {0}")]
    BrokenOff(String),
    #[error("the answer is larger than {} MiB", MAX_BODY >> 20)]
    TooLarge,
    #[error("the answer's encoding `{encoding}` can't be decoded: {cause}")]
    Undecodable { encoding: String, cause: std::io::Error },
    #[error("no complete answer within {}", seconds(.0.as_millis() as u64))]
    Timeout(Duration),
}

/// What the client of a failed request saw.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Problem {
    /// The problem, without details that differ between requests.
    pub(crate) text: String,
    /// The code of an answer that the proxy made.
    pub(crate) code: Option<String>,
}

impl From<SendError> for Problem {
    fn from(error: SendError) -> Self {
        Self { text: error.to_string(), code: None }
    }
}

impl Connection {
    pub(crate) fn new(endpoint: &Endpoint) -> Result<Self, InvalidDnsNameError> {
        let mut tls =
            endpoint.tls.clone().unwrap_or_else(|| skein_http::trusting(rustls::RootCertStore::empty()));
        // Clones share their sessions, and a client that resumes a session is shown no certificate.
        tls.resumption = rustls::client::Resumption::in_memory_sessions(MAX_SESSIONS);
        let server_name = Some(endpoint.host.clone().try_into()?);
        let options = ClientOptions { server_name, single_attempt: true, ..ClientOptions::default() };

        let scheme = if endpoint.tls.is_some() { "https" } else { "http" };
        Ok(Self {
            http: skein_http::Client::new(tls, options),
            scheme,
            address: endpoint.address,
            host: endpoint.host.clone(),
        })
    }

    /// The name of the app in `Host`, unless a request has its own.
    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    /// `http`, or `https` if the app serves nothing else.
    pub(crate) fn scheme(&self) -> &'static str {
        self.scheme
    }

    /// Sends a request whose URI is a path, and returns as soon as the head of the response has arrived.
    pub(crate) async fn send(
        &self,
        mut request: Request<Bytes>,
    ) -> Result<http::Response<Incoming>, SendError> {
        let uri = format!("{}://{}{}", self.scheme, self.address, request.uri());
        *request.uri_mut() = uri.parse().map_err(http::Error::from)?;
        let host = HeaderValue::from_str(&self.host).map_err(http::Error::from)?;
        request.headers_mut().entry(header::HOST).or_insert(host);

        self.http.request(request.map(Into::into)).await.map_err(|error| SendError::Broken(cause(&error)))
    }

    /// Reads the body of a response.
    pub(crate) async fn read(body: Incoming) -> Result<Bytes, SendError> {
        let body = Limited::new(body, MAX_BODY).collect().await;
        body.map(|body| body.to_bytes()).map_err(|error| match error.downcast::<hyper::Error>() {
            Ok(error) => SendError::BrokenOff(cause(&*error)),
            Err(_too_large) => SendError::TooLarge,
        })
    }
}

/// The innermost cause, which has no addresses in it.
fn cause(error: &dyn Error) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}
