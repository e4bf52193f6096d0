//! Sends a single request to an app from a region, for the dashboard: a page cannot send it itself, because browsers
//! forbid requests to other addresses.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::header::{CONTENT_LENGTH, HOST, HeaderValue, LOCATION, USER_AGENT};
use hyper::{Method, Request, StatusCode};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};
use skein_http::{Body, Exchange, Stream};
use skein_model::AppName;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::launch::BASE_DOMAIN;

/// The timeout for the complete response.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of bytes of the body after which the connection is closed.
const MAX_BODY: usize = 1 << 20;
/// The number of bytes at the beginning of the body that are returned.
const MAX_SHOWN: usize = 2_000;

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct SendJson {
    pub(crate) app: AppName,
    /// The region of the client.
    pub(crate) from: String,
    #[serde(default = "get")]
    method: String,
    #[serde(default = "root")]
    path: String,
}

fn get() -> String {
    "GET".to_owned()
}

fn root() -> String {
    "/".to_owned()
}

/// The response of the app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct SentJson {
    status: u16,
    /// The request's id, for `skein explain`.
    request_id: Option<String>,
    /// The target of a redirect, which is not followed.
    location: Option<String>,
    /// The beginning of the body as text.
    body: String,
}

/// Why a request could not be sent, or has no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    /// The method or the path is not valid.
    #[error("{method} {path:?} is not a valid request: a path begins with / and contains no spaces")]
    Invalid { method: String, path: String },
    /// The connection failed before the response was complete.
    #[error("the app did not answer: {0}")]
    Failed(String),
}

impl SendError {
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Invalid { .. } => StatusCode::UNPROCESSABLE_ENTITY,
            Self::Failed(_) => StatusCode::BAD_GATEWAY,
        }
    }
}

async fn secure(
    stream: TcpStream,
    app: &AppName,
    authority: &Path,
) -> Result<TlsStream<TcpStream>, Box<dyn std::error::Error + Send + Sync>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority)?)?;
    let config = skein_http::trusting(roots);
    let name = format!("{app}.{BASE_DOMAIN}").try_into()?;
    Ok(tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream).await?)
}

/// Sends the request to `to`, a local address of the app. With the file of an `authority`, it uses TLS.
pub(crate) async fn send(
    json: &SendJson,
    to: SocketAddr,
    authority: Option<&Path>,
) -> Result<SentJson, SendError> {
    let request = request(json)?;
    let failed = |error: &dyn std::fmt::Display| SendError::Failed(error.to_string());
    let exchange = async {
        let stream = TcpStream::connect(to).await.map_err(|error| failed(&error))?;
        let stream: Box<dyn Stream> = match authority {
            Some(authority) => {
                Box::new(secure(stream, &json.app, authority).await.map_err(|error| failed(&error))?)
            }
            None => Box::new(stream),
        };
        let Exchange { response, connection: _open } =
            skein_http::send_http1(stream, request.map(Body::new)).await.map_err(|error| failed(&error))?;
        let header = |name: &str| Some(response.headers().get(name)?.to_str().ok()?.to_owned());
        let request_id = header("fly-request-id");
        let location = header(LOCATION.as_str());
        let status = response.status().as_u16();
        let mut body = response.into_body();
        let mut shown = Vec::new();
        let mut length = 0;
        while length < MAX_BODY
            && let Some(frame) = body.frame().await
        {
            let frame = frame.map_err(|error| failed(&error))?;
            if let Some(data) = frame.data_ref() {
                length += data.len();
                shown.extend_from_slice(&data[..data.len().min(MAX_SHOWN - shown.len())]);
            }
        }
        let body = String::from_utf8_lossy(&shown).into_owned();
        Ok(SentJson { status, request_id, location, body })
    };
    let late = || SendError::Failed(format!("no complete response within {} s", TIMEOUT.as_secs()));
    tokio::time::timeout(TIMEOUT, exchange).await.unwrap_or_else(|_| Err(late()))
}

fn request(json: &SendJson) -> Result<Request<Full<Bytes>>, SendError> {
    let SendJson { app, method, path, .. } = json;
    let invalid = || SendError::Invalid {
        method: method.chars().take(20).collect(),
        path: path.chars().take(80).collect(),
    };
    let parsed: Method = method.parse().map_err(|_| invalid())?;
    if !path.starts_with('/') || parsed == Method::CONNECT {
        return Err(invalid());
    }
    let mut request = Request::builder().method(parsed.clone()).uri(path).body(Full::default());
    let headers = request.as_mut().map_err(|_| invalid())?.headers_mut();
    let host = HeaderValue::from_str(&format!("{app}.{BASE_DOMAIN}")).map_err(|_| invalid())?;
    headers.insert(HOST, host);
    headers.insert(USER_AGENT, HeaderValue::from_static("skein-dashboard"));
    if parsed != Method::GET && parsed != Method::HEAD {
        headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    }
    request.map_err(|_| invalid())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json(text: &str) -> SendJson {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn request_has_the_host_name_of_the_app() {
        let request = request(&json(r#"{"app":"hello","from":"nrt"}"#)).unwrap();
        assert_eq!((request.method().as_str(), request.uri().path()), ("GET", "/"));
        assert_eq!(request.headers()[HOST], "hello.localhost");
    }

    #[test]
    fn invalid_request_is_refused_before_a_connection_is_opened() {
        for (method, path) in
            [("GET", "http://example.org/"), ("GET", "/a b"), ("G T", "/"), ("CONNECT", "/")]
        {
            let json =
                SendJson { method: method.into(), path: path.into(), ..json(r#"{"app":"a","from":"iad"}"#) };
            let error = request(&json).unwrap_err();
            assert!(matches!(error, SendError::Invalid { .. }), "{method} {path}: {error}");
        }
    }
}
