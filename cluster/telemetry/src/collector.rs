//! Addresses and protocols of trace collectors.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Uri};
use rustls::pki_types::TrustAnchor;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};
use skein_cluster::BoxFuture;
use skein_http::Stream;
use skein_model::AppName;
use skein_otlp::Signal;

/// The path of traces below an address of OTLP over HTTP.
const TRACES: &str = "/v1/traces";
/// The port of OTLP over HTTP.
const HTTP_PORT: u16 = 4318;
/// The port of OTLP over gRPC.
const GRPC_PORT: u16 = 4317;
/// The default timeout of an export.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How spans are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    /// OTLP over gRPC.
    Grpc,
    /// OTLP over HTTP, as Protobuf.
    Http,
    /// OTLP over HTTP, as JSON.
    HttpJson,
}

#[derive(Debug, Clone)]
pub(super) struct Collector {
    /// The URL that spans are sent to.
    pub(super) url: Uri,
    pub(super) transport: Transport,
    /// Headers for this collector only, since they may hold a secret.
    pub(super) headers: HeaderMap,
    pub(super) timeout: Duration,
    /// The trusted root certificates. If there are none, the public ones are trusted.
    pub(super) roots: Vec<TrustAnchor<'static>>,
    /// The certificate that the node shows to the collector.
    pub(super) identity: Option<Arc<CertifiedKey>>,
    /// `None` for a collector outside the cluster.
    pub(super) app: Option<CollectorApp>,
}

/// An app of the cluster that is a collector.
#[derive(Debug, Clone)]
pub struct CollectorApp {
    pub name: AppName,
    pub connector: Arc<dyn AppConnector>,
}

/// Connects to one app over its private network.
pub trait AppConnector: std::fmt::Debug + Send + Sync {
    fn connect(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<Box<dyn Stream>>>;
}

/// The collector that the operator has set for all nodes.
#[derive(Debug)]
pub struct SharedCollector {
    pub url: String,
    pub headers: HeaderMap,
    /// The node's `service.name`, unless the environment has one.
    pub service_name: String,
    pub app: Option<CollectorApp>,
}

impl Collector {
    /// A collector whose protocol follows from its address: OTLP over HTTP at port 4318 and for paths that end in
    /// `/v1/traces`, otherwise over gRPC.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let url = url(text)?;
        let is_http = url.port_u16() == Some(HTTP_PORT) || url.path().ends_with(TRACES);
        Self::with_base_url(url, if is_http { Transport::Http } else { Transport::Grpc })
    }

    /// A collector at a base URL such as `OTEL_EXPORTER_OTLP_ENDPOINT`. Over HTTP, the path `/v1/traces` is appended.
    pub(super) fn with_base_url(url: Uri, transport: Transport) -> Result<Self, String> {
        let url = match transport {
            Transport::Http | Transport::HttpJson if !url.path().ends_with(TRACES) => {
                let base = url.to_string();
                format!("{}{TRACES}", base.trim_end_matches('/'))
                    .parse()
                    .map_err(|_| invalid_address(&base))?
            }
            Transport::Grpc | Transport::Http | Transport::HttpJson => url,
        };
        Ok(Self {
            url,
            transport,
            headers: HeaderMap::new(),
            timeout: TIMEOUT,
            roots: Vec::new(),
            identity: None,
            app: None,
        })
    }

    /// The same collector, with the path for another signal instead of that for traces.
    pub(super) fn for_signal(&self, signal: Signal) -> Self {
        let base = self.url.to_string();
        let url =
            base.strip_suffix(TRACES).and_then(|base| format!("{base}{}", signal.http_path()).parse().ok());
        Self { url: url.unwrap_or_else(|| self.url.clone()), ..self.clone() }
    }

    pub(super) fn tls(&self) -> ClientConfig {
        let roots = RootCertStore { roots: self.roots.clone() };
        let mut tls = skein_http::trusting(if roots.is_empty() { skein_http::public_roots() } else { roots });
        if let Some(identity) = &self.identity {
            tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(Arc::clone(identity)));
        }
        tls
    }

    /// The scheme, host and port of the collector, for the log. The rest of the URL may hold a secret.
    pub(super) fn origin(&self) -> String {
        let scheme = self.url.scheme_str().unwrap_or_default();
        let host = self.url.host().unwrap_or_default();
        let port = self.url.port().map(|port| format!(":{port}")).unwrap_or_default();
        format!("{scheme}://{host}{port}")
    }
}

/// The protocol of `OTEL_EXPORTER_OTLP_ENDPOINT` without `OTEL_EXPORTER_OTLP_PROTOCOL`.
pub(super) fn default_transport(url: &Uri) -> Transport {
    if url.port_u16() == Some(GRPC_PORT) { Transport::Grpc } else { Transport::Http }
}

/// Parses a URL with the scheme `http` or `https`.
pub(super) fn url(text: &str) -> Result<Uri, String> {
    let url: Uri = text.trim().parse().map_err(|_| invalid_address(text))?;
    let is_web = matches!(url.scheme_str(), Some("http" | "https"));
    if is_web && url.host().is_some_and(|host| !host.is_empty()) {
        Ok(url)
    } else {
        Err(invalid_address(text))
    }
}

fn invalid_address(text: &str) -> String {
    let text: String = text.chars().take(80).collect();
    format!("{text:?} is not the address of a collector: write http://HOST:PORT or https://HOST:PORT")
}

/// Parses the value of `--otlp`.
pub fn collector_url(text: &str) -> Result<String, String> {
    Collector::parse(text).map(|_| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_has_no_secrets() {
        let origin = |text| Collector::parse(text).unwrap().origin();
        assert_eq!(origin("https://user:secret@[::1]:4318/v1/traces?key=secret"), "https://[::1]:4318");
        assert_eq!(origin("https://otlp.example"), "https://otlp.example");
    }

    #[test]
    fn protocol_follows_from_the_address() {
        let read = |text: &str| {
            let collector = Collector::parse(text).unwrap();
            (collector.transport, collector.url.to_string())
        };
        for (text, transport, url) in [
            ("http://127.0.0.1:4317", Transport::Grpc, "http://127.0.0.1:4317/"),
            ("https://otlp.example", Transport::Grpc, "https://otlp.example/"),
            ("http://a:4318", Transport::Http, "http://a:4318/v1/traces"),
            ("http://a:4318/", Transport::Http, "http://a:4318/v1/traces"),
            ("http://a:4318/v1/traces", Transport::Http, "http://a:4318/v1/traces"),
            ("https://a/otlp/v1/traces", Transport::Http, "https://a/otlp/v1/traces"),
            ("http://[::1]:4318", Transport::Http, "http://[::1]:4318/v1/traces"),
        ] {
            assert_eq!(read(text), (transport, url.to_owned()), "{text}");
        }
        for bad in ["", "127.0.0.1:4317", "collector", "grpc://a:1", "http://"] {
            assert!(collector_url(bad).unwrap_err().contains("http://HOST:PORT"), "{bad}");
        }
    }
}
