//! Carries out one probe of a check.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::uri::Scheme;
use http_body_util::{BodyExt, Limited};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use skein_cluster::{Destination, Upstream};
use skein_descriptors::DescriptorShortage;
use skein_http::{Body, Exchange, Stream};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;

use super::any_certificate::AcceptAnyCertificate;
use super::check::{Failure, HttpRequest, Kind, Tls};

/// The longest body, in bytes, that becomes part of the check's output. A longer one is left out.
const MAX_BODY: usize = 4 << 10;

/// Carries out the probes of one check.
pub(crate) struct Prober {
    kind: Kind,
    timeout: Duration,
    connector: Option<TlsConnector>,
    /// Whether a socket that is bound to the 6PN address is probed, too.
    accepts_private: bool,
    is_http2: bool,
}

impl Prober {
    /// Each probe may take as long as `timeout`. Certificates of HTTPS servers are verified with Mozilla's
    /// roots.
    pub(crate) fn new(kind: Kind, timeout: Duration) -> Self {
        Self::with_roots(kind, timeout, || webpki_roots::TLS_SERVER_ROOTS.iter().cloned().collect())
    }

    fn with_roots(kind: Kind, timeout: Duration, roots: impl FnOnce() -> RootCertStore) -> Self {
        let connector = match &kind {
            Kind::Http(HttpRequest { tls: Some(tls), .. }) => Some(connector(tls, roots)),
            Kind::Http(HttpRequest { tls: None, .. }) | Kind::Tcp => None,
        };
        Self { kind, timeout, connector, accepts_private: false, is_http2: false }
    }

    /// Sets whether a socket that is bound to the 6PN address is probed, too. The proxy does not reach such a socket.
    pub(crate) fn accepting_private(self, accepts_private: bool) -> Self {
        Self { accepts_private, ..self }
    }

    /// Sets whether requests use HTTP/2. With TLS, the server may still choose HTTP/1.1.
    pub(crate) fn over_http2(self, is_http2: bool) -> Self {
        Self { is_http2, ..self }
    }

    async fn connect(&self, upstream: &Upstream, to: Destination) -> io::Result<TcpStream> {
        match (upstream.connect(to).await, upstream) {
            (Err(error), Upstream::Inside(own, sockets))
                if self.accepts_private && error.kind() == io::ErrorKind::ConnectionRefused =>
            {
                sockets.connect((own.v6, to.address.port()).into()).await.map_err(|_| error)
            }
            (result, _) => result,
        }
    }

    /// Probes an address of a Machine once, and returns what the server answered.
    pub(crate) async fn probe(&self, upstream: &Upstream, to: Destination) -> Result<String, Failure> {
        let address = to.address;
        let deadline = Instant::now() + self.timeout;
        let timeout_error =
            |_| Failure::Unhealthy(format!("no answer within {} ms", self.timeout.as_millis()));
        let stream = timeout_at(deadline, self.connect(upstream, to)).await.map_err(timeout_error)?.map_err(
            |error| match DescriptorShortage::is_cause_of(&error) {
                true => Failure::NotTried,
                false => Failure::NotListening(format!("connect to {address}: {error}")),
            },
        )?;
        let Kind::Http(check) = &self.kind else {
            return Ok(format!("connect to {address}: ok"));
        };
        let HttpRequest { method, path, tls, .. } = check;
        let bad = |what: &str| Failure::Unhealthy(format!("{method} {path}: {what}"));
        let (Some(connector), Some(tls)) = (&self.connector, tls) else {
            return self
                .send_request(
                    check,
                    Box::new(stream),
                    self.is_http2.then_some(Scheme::HTTP),
                    address,
                    deadline,
                )
                .await;
        };
        let name = tls.name.clone().unwrap_or_else(|| ServerName::from(address.ip()));
        let server_name = name.to_str().into_owned();
        let protocols = self.is_http2.then(|| b"h2".to_vec()).into_iter().chain([b"http/1.1".to_vec()]);
        let tls_stream = timeout_at(deadline, connector.with_alpn(protocols.collect()).connect(name, stream))
            .await
            .map_err(timeout_error)?;
        let tls_stream = tls_stream.map_err(|error| bad(&format!("TLS with {server_name}: {error}")))?;
        let is_http2 = tls_stream.get_ref().1.alpn_protocol() == Some(b"h2");
        self.send_request(check, Box::new(tls_stream), is_http2.then_some(Scheme::HTTPS), address, deadline)
            .await
    }

    /// Sends the request over HTTP/2 with `http2_scheme`, or without it over HTTP/1.1.
    async fn send_request(
        &self,
        check: &HttpRequest,
        stream: Box<dyn Stream>,
        http2_scheme: Option<Scheme>,
        address: SocketAddr,
        deadline: Instant,
    ) -> Result<String, Failure> {
        let HttpRequest { method, path, headers, .. } = check;
        let bad = |what: &str| Failure::Unhealthy(format!("{method} {path}: {what}"));
        let timeout_error =
            |_| Failure::Unhealthy(format!("no answer within {} ms", self.timeout.as_millis()));
        let mut request = http::Request::builder()
            .method(method.as_str())
            .uri(path.as_str())
            .header(http::header::USER_AGENT, skein_model::attr::CHECK_AGENT);
        if !headers.iter().any(|header| header.name.eq_ignore_ascii_case("host")) {
            request = request.header(http::header::HOST, address.to_string());
        }
        for header in headers {
            for value in &header.values {
                request = request.header(&header.name, value);
            }
        }
        let mut request = request.body(Body::empty()).map_err(|error| bad(&error.to_string()))?;
        if let Some(scheme) = &http2_scheme {
            move_host_to_uri(&mut request, scheme.clone()).map_err(|error| bad(&error.to_string()))?;
        }
        let sending = async {
            if http2_scheme.is_some() {
                skein_http::send_http2(stream, request).await
            } else {
                skein_http::send_http1(stream, request).await
            }
        };
        let result = timeout_at(deadline, sending).await.map_err(timeout_error)?;
        let protocol = if http2_scheme.is_some() { " (over HTTP/2, because of `h2_backend`)" } else { "" };
        let Exchange { response, connection: _open } =
            result.map_err(|error| bad(&format!("{error}{protocol}")))?;
        let status = response.status();
        // The body is only part of the output. If it is too long or incomplete, the result stays the same.
        let body = Limited::new(response.into_body(), MAX_BODY).collect();
        let body = timeout_at(deadline, body).await.ok().and_then(Result::ok).map(|body| body.to_bytes());
        let body = body
            .map(|body| String::from_utf8_lossy(crate::log::whole_letters(&body)).into_owned())
            .unwrap_or_default();
        let output = format!("{status}: {body}");
        if status.is_success() { Ok(output) } else { Err(bad(&output)) }
    }
}

/// Gives a request the scheme and authority that HTTP/2 has instead of `Host` (RFC 9113 section 8.3.1).
fn move_host_to_uri<B>(request: &mut http::Request<B>, scheme: Scheme) -> Result<(), http::Error> {
    let host = request.headers_mut().remove(http::header::HOST);
    let uri =
        http::Uri::builder().scheme(scheme).authority(host.as_ref().map_or(&[][..], |host| host.as_bytes()));
    *request.uri_mut() = uri.path_and_query(request.uri().to_string()).build()?;
    Ok(())
}

fn connector(tls: &Tls, roots: impl FnOnce() -> RootCertStore) -> TlsConnector {
    let provider = Arc::new(skein_tls::provider());
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("invariant: ring knows TLS 1.2 and 1.3");
    let config = if tls.verify {
        config.with_root_certificates(roots()).with_no_client_auth()
    } else {
        let any = Arc::new(AcceptAnyCertificate::new(provider));
        config.dangerous().with_custom_certificate_verifier(any).with_no_client_auth()
    };
    TlsConnector::from(Arc::new(config))
}

#[cfg(test)]
mod tests {
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::task::JoinSet;

    use super::*;

    /// A server that answers each connection with these bytes.
    async fn server(answer: &'static str) -> (SocketAddr, JoinSet<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut head = [0; 1024];
                let read = stream.read(&mut head).await.unwrap_or(0);
                assert!(read == 0 || head[0] == 0x16 || head.starts_with(b"GET /up"), "{:?}", &head[..read]);
                stream.write_all(answer.as_bytes()).await.unwrap_or(());
            }
        });
        (address, tasks)
    }

    fn http() -> Kind {
        Kind::Http(HttpRequest { method: "GET".into(), path: "/up".into(), headers: vec![], tls: None })
    }

    async fn probe(kind: &Kind, address: SocketAddr, timeout: Duration) -> Result<String, Failure> {
        Prober::new(kind.clone(), timeout).probe(&Upstream::External(vec![address]), address.into()).await
    }

    const TEST_TIMEOUT: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn only_a_status_of_2xx_passes() {
        let (ok, _ok) = server("HTTP/1.1 204 No Content\r\n\r\n").await;
        assert!(probe(&http(), ok, TEST_TIMEOUT).await.is_ok());
        for answer in [
            "HTTP/1.1 301 Moved\r\nlocation: /\r\ncontent-length: 0\r\n\r\n",
            "HTTP/1.1 500 Oh\r\ncontent-length: 0\r\n\r\n",
            "garbage",
        ] {
            let (address, _server) = server(answer).await;
            assert!(
                matches!(probe(&http(), address, TEST_TIMEOUT).await, Err(Failure::Unhealthy(_))),
                "{answer}"
            );
        }
    }

    #[tokio::test]
    async fn server_that_speaks_only_http2_passes_over_http2() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let echo_uri = hyper::service::service_fn(async |request: http::Request<_>| {
                    http::Response::builder().body(request.uri().to_string())
                });
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                // Fails for a client that speaks HTTP/1.1.
                let _ended = server.serve_connection(TokioIo::new(stream), echo_uri).await;
            }
        });
        assert!(probe(&http(), address, TEST_TIMEOUT).await.is_err());
        let prober = Prober::new(http(), TEST_TIMEOUT).over_http2(true);
        let probe = async |address: SocketAddr| {
            prober.probe(&Upstream::External(vec![address]), address.into()).await
        };
        assert_eq!(probe(address).await, Ok(format!("200 OK: http://{address}/up")));
    }

    #[tokio::test]
    async fn unfinished_body_does_not_change_the_result() {
        let (endless, _server) = server("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nwait").await;
        assert!(probe(&http(), endless, Duration::from_millis(300)).await.is_ok());
    }

    /// An HTTPS server for `name` that answers 200, and the root of its certificate.
    async fn https(name: &str) -> (SocketAddr, RootCertStore, JoinSet<()>) {
        let authority_key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let authority = params.self_signed(&authority_key).unwrap();
        let issuer = rcgen::Issuer::new(params, authority_key);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
        let certificate = certificate.signed_by(&key, &issuer).unwrap();
        let provider = Arc::new(skein_tls::provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.der().clone()],
                rustls::pki_types::PrivateKeyDer::Pkcs8(key.serialize_der().into()),
            )
            .unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                // Fails when the client refuses the certificate.
                let Ok(mut stream) = acceptor.accept(stream).await else { continue };
                let read = stream.read(&mut [0; 1024]).await.unwrap_or(0);
                if read > 0 {
                    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap_or(());
                }
            }
        });
        let mut roots = RootCertStore::empty();
        roots.add(authority.der().clone()).unwrap();
        (address, roots, tasks)
    }

    #[tokio::test]
    async fn name_and_issuer_of_an_https_server_are_verified_unless_that_is_disabled() {
        let (address, roots, _server) = https("app.test").await;
        let probe = async |name: Option<&'static str>, verify: bool, roots: Option<RootCertStore>| {
            let name = name.map(|name| ServerName::try_from(name).unwrap());
            let tls = Some(Tls { name, verify });
            let kind =
                Kind::Http(HttpRequest { method: "GET".into(), path: "/".into(), headers: vec![], tls });
            let prober = match roots {
                Some(roots) => Prober::with_roots(kind, TEST_TIMEOUT, || roots),
                None => Prober::new(kind, TEST_TIMEOUT),
            };
            prober.probe(&Upstream::External(vec![address]), address.into()).await
        };
        assert!(probe(Some("app.test"), true, Some(roots.clone())).await.is_ok());
        for (name, roots) in
            [(Some("other.test"), Some(roots.clone())), (None, Some(roots)), (Some("app.test"), None)]
        {
            let Err(Failure::Unhealthy(why)) = probe(name, true, roots).await else { panic!("{name:?}") };
            assert!(why.contains("TLS with") && why.contains("certificate"), "{why}");
        }
        for name in [Some("other.test"), None] {
            assert!(probe(name, false, None).await.is_ok(), "{name:?}");
        }
        // A server that speaks no TLS.
        let (plain, _plain) = server("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
        let tls = Some(Tls { name: None, verify: false });
        let kind = Kind::Http(HttpRequest { method: "GET".into(), path: "/up".into(), headers: vec![], tls });
        assert!(matches!(
            Prober::new(kind, TEST_TIMEOUT).probe(&Upstream::External(vec![plain]), plain.into()).await,
            Err(Failure::Unhealthy(_))
        ));
    }

    #[tokio::test]
    async fn refused_connection_and_timeout_are_different_failures() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let silent = listener.local_addr().unwrap();
        assert!(probe(&Kind::Tcp, silent, TEST_TIMEOUT).await.is_ok());
        let short = Duration::from_millis(50);
        assert!(matches!(probe(&http(), silent, short).await, Err(Failure::Unhealthy(_))));
        // Closing is not enough: a process that another test is starting may have the socket too.
        nix::sys::socket::shutdown(
            std::os::fd::AsRawFd::as_raw_fd(&listener),
            nix::sys::socket::Shutdown::Both,
        )
        .unwrap();
        assert!(matches!(probe(&Kind::Tcp, silent, TEST_TIMEOUT).await, Err(Failure::NotListening(_))));
    }
}
