//! Sends one request over a connection of its own, to an address that was checked.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST, USER_AGENT};
use http::{HeaderMap, Method, Request, StatusCode, Uri};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use rustls::pki_types::ServerName;
use skein_http::{Exchange, Proxies, Proxy, Stream};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use url::{Origin, Position, Url};

use crate::error::ImageError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time in which a registry may send nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the address to connect to, or the reason why that is forbidden.
pub type AddressCheck = fn(SocketAddr) -> io::Result<SocketAddr>;

pub(super) struct Connector {
    tls: TlsConnector,
    proxies: Proxies,
    check: Option<AddressCheck>,
    /// The operator has chosen it, so it needs no check.
    mirror: Option<Origin>,
}

/// A response whose body is still to be read.
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    url: Url,
    body: Incoming,
    /// Drives the connection until it is dropped.
    _connection: JoinSet<()>,
}

impl Connector {
    /// Trusts the public CAs and those of this host.
    pub(super) fn new(check: Option<AddressCheck>, mirror: Option<Origin>) -> Self {
        let mut roots = skein_http::public_roots();
        if let Err(error) = skein_http::add_system_roots(&mut roots) {
            tracing::warn!(%error, "only the public CAs are trusted");
        }
        Self {
            tls: Arc::new(skein_http::trusting(roots)).into(),
            proxies: Proxies::from_environment(),
            check,
            mirror,
        }
    }

    pub(super) async fn send(
        &self,
        method: Method,
        url: &Url,
        headers: HeaderMap,
        form: Option<String>,
    ) -> Result<Reply, ImageError> {
        let stream = self.connect(url).await?;
        let mut request = Request::builder()
            .method(method)
            .uri(&url[Position::BeforePath..Position::AfterQuery])
            .header(HOST, &url[Position::BeforeHost..Position::AfterPort])
            .header(USER_AGENT, concat!("skein/", env!("CARGO_PKG_VERSION")));
        if form.is_some() {
            request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        }
        let mut request =
            request.body(form.unwrap_or_default().into()).map_err(|error| failed(url, &error))?;
        request.headers_mut().extend(headers);
        let sent =
            timeout(IDLE_TIMEOUT, skein_http::send_http1(stream, request)).await.map_err(|_| silent(url))?;
        let Exchange { response, connection } = sent.map_err(|error| failed(url, &error))?;
        let (head, body) = response.into_parts();
        Ok(Reply {
            status: head.status,
            headers: head.headers,
            url: url.clone(),
            body,
            _connection: connection,
        })
    }

    async fn connect(&self, url: &Url) -> Result<Box<dyn Stream>, ImageError> {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let stream = self.connect_tcp(url, host).await?;
        if url.scheme() == "http" {
            return Ok(Box::new(stream));
        }
        let name = ServerName::try_from(host.to_owned()).map_err(|error| failed(url, &error))?;
        let stream =
            timeout(CONNECT_TIMEOUT, self.tls.connect(name, stream)).await.map_err(|_| silent(url))?;
        Ok(Box::new(stream.map_err(|error| failed(url, &format!("TLS: {error}")))?))
    }

    async fn connect_tcp(&self, url: &Url, host: &str) -> Result<TcpStream, ImageError> {
        let origin = url.origin().ascii_serialization();
        let proxy = self.proxies.for_url(&origin.parse().map_err(|error| failed(url, &error))?);
        let check = self.check.filter(|_| self.mirror != Some(url.origin()));
        if let (Some(proxy), None) = (&proxy, check) {
            return tunnel(proxy, &origin).await.map_err(|error| failed(url, &error));
        }
        let addresses = lookup_host((host, url.port_or_known_default().unwrap_or_default()));
        let addresses = timeout(IDLE_TIMEOUT, addresses).await.map_err(|_| silent(url))?;
        let mut permitted = Vec::new();
        let mut denial = None;
        for address in addresses.map_err(|error| failed(url, &error))? {
            match check.map_or(Ok(address), |check| check(address)) {
                Ok(address) => permitted.push(address),
                Err(error) => denial = Some(error),
            }
        }
        if permitted.is_empty()
            && let Some(error) = denial
        {
            return Err(ImageError::Denied(format!(
                "an organization can't pull from {host}, as its Machines can't reach it: {error}"
            )));
        }
        let connecting = skein_tcp::connect_to_any(permitted, |address| connect_to(address, proxy.as_ref()));
        connecting.await.map_err(|error| failed(url, &error))
    }
}

async fn connect_to(address: SocketAddr, proxy: Option<&Proxy>) -> io::Result<TcpStream> {
    match proxy {
        // For the name, the proxy could get another address than the one that was checked.
        Some(proxy) => tunnel(proxy, &format!("https://{address}")).await,
        None => timeout(CONNECT_TIMEOUT, TcpStream::connect(address))
            .await
            .map_err(|_| io::Error::other("it accepts no connection"))?,
    }
}

async fn tunnel(proxy: &Proxy, origin: &str) -> io::Result<TcpStream> {
    let origin: Uri = origin.parse().map_err(io::Error::other)?;
    let stream = timeout(IDLE_TIMEOUT, proxy.connect(origin)).await;
    stream.map_err(|_| io::Error::other("the proxy (HTTPS_PROXY) does not answer"))?.map_err(io::Error::other)
}

impl Reply {
    pub(super) fn is_from(&self, url: &Url) -> bool {
        self.url.origin() == url.origin()
    }

    /// The next bytes of the body.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, ImageError> {
        let frame = timeout(IDLE_TIMEOUT, self.body.frame()).await.map_err(|_| silent(&self.url))?;
        let frame = frame.transpose().map_err(|error| failed(&self.url, &error))?;
        Ok(frame.and_then(|frame| frame.into_data().ok()))
    }

    pub(super) async fn read_to_end(mut self, limit: u64) -> Result<Vec<u8>, ImageError> {
        let mut all = Vec::new();
        while let Some(bytes) = self.next().await? {
            all.extend(bytes);
            if all.len() as u64 > limit {
                return Err(ImageError::Invalid(format!(
                    "the registry sends a document of more than {} MiB",
                    limit >> 20
                )));
            }
        }
        Ok(all)
    }
}

/// The error names only the host, because the rest of a URL can be a secret.
fn failed(url: &Url, reason: &dyn std::fmt::Display) -> ImageError {
    ImageError::Unavailable(format!(
        "the registry at {} failed: {reason}",
        &url[Position::BeforeHost..Position::AfterPort]
    ))
}

fn silent(url: &Url) -> ImageError {
    failed(url, &format!("it sent nothing for {} s", IDLE_TIMEOUT.as_secs()))
}
