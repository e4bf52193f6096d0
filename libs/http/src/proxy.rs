//! Reaches HTTPS servers through the proxy of `HTTPS_PROXY`, unless `NO_PROXY` names them.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use futures_util::future::BoxFuture;
use http::Uri;
use http::uri::Scheme;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::Service;

/// The default has no proxy.
#[derive(Debug, Clone, Default)]
pub struct Proxies(Option<Arc<Matcher>>);

#[derive(Debug)]
pub struct Proxy(Intercept);

impl Proxies {
    pub fn from_environment() -> Self {
        Self(Some(Arc::new(Matcher::from_env())))
    }

    /// As in Go's programs, this host is always reached directly.
    pub fn for_url(&self, url: &Uri) -> Option<Proxy> {
        let host = url.host()?.trim_matches(['[', ']']);
        let is_local =
            host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        if is_local || url.scheme() != Some(&Scheme::HTTPS) {
            return None;
        }
        self.0.as_ref()?.intercept(url).map(Proxy)
    }
}

impl Proxy {
    /// Opens a tunnel to the host and port of `url`.
    pub async fn connect(&self, url: Uri) -> Result<TcpStream, BoxError> {
        // This URL has no credentials.
        let proxy = self.0.uri();
        if proxy.scheme() != Some(&Scheme::HTTP) {
            return Err(
                format!("the proxy {proxy} can't be used: HTTPS_PROXY has to begin with http://").into()
            );
        }
        let tcp = TcpConnector::new(Proxies::default(), None);
        let mut tunnel = Tunnel::new(proxy.clone(), tcp);
        if let Some(credentials) = self.0.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        let stream = tunnel.call(url).await;
        Ok(stream
            .map_err(|error| format!("the proxy {proxy} (HTTPS_PROXY) did not connect: {error}"))?
            .into_inner())
    }
}

/// Connects directly, or through a proxy.
#[derive(Debug, Clone)]
pub struct TcpConnector {
    proxies: Proxies,
    timeout: Duration,
}

impl TcpConnector {
    /// The addresses of a host name share the timeout of a direct connection.
    pub fn new(proxies: Proxies, timeout: Option<Duration>) -> Self {
        Self { proxies, timeout: timeout.unwrap_or(Duration::MAX) }
    }
}

impl Service<Uri> for TcpConnector {
    type Response = TokioIo<TcpStream>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        if let Some(proxy) = self.proxies.for_url(&url) {
            return Box::pin(async move { proxy.connect(url).await.map(TokioIo::new) });
        }
        let timeout = self.timeout;
        Box::pin(async move {
            let host = url.host().ok_or("the URL has no host")?.trim_matches(['[', ']']);
            let default_port = if url.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 };
            let connecting = skein_tcp::connect((host, url.port_u16().unwrap_or(default_port)));
            let connected = tokio::time::timeout(timeout, connecting).await.map_err(io::Error::from)?;
            Ok(TokioIo::new(connected?))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_https_to_other_hosts_that_are_not_exempt_takes_the_proxy() {
        let matcher =
            Matcher::builder().all("proxy.example:3128").no(".corp.example, 10.0.0.0/8").build_lossy();
        let proxies = Proxies(Some(Arc::new(matcher)));
        let is_proxied = |url: &str| proxies.for_url(&url.parse().unwrap()).is_some();
        assert!(is_proxied("https://s3.example/"));
        for url in ["http://s3.example/", "https://s3.corp.example/", "https://10.1.2.3/", "https://[::1]:9/"]
        {
            assert!(!is_proxied(url), "{url}");
        }
    }
}
