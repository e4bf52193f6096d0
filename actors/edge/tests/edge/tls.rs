//! TLS termination at the edge: certificates, versions, ALPN, and the errors of each.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Version;
use http_body_util::BodyExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use skein_cluster::certificates::{RootCa, ServerCertificate};
use skein_edge::{Certificates, EdgeConfig};
use skein_model::AppId;
use skein_model::facts::Facts;
use skein_model::tls::Coverage;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::backend::{Server, text};
use crate::cluster::{TestCluster, eventually, handshake_errors};
use crate::http2;

/// Ports 80 and 443 like `[http_service]` creates them; `options` belong to the second one.
fn service(options: &str) -> String {
    format!(
        r#"{{"internal_port":8080,"concurrency":{{"type":"requests"}},"ports":[
            {{"port":80,"handlers":["http"],"force_https":true}},
            {{"port":443,"handlers":["http","tls"],"tls_options":{{{options}}}}}]}}"#
    )
}

pub struct TestAuthority(RootCa);

impl std::fmt::Debug for TestAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TestAuthority")
    }
}

fn certified_key(certificate: ServerCertificate) -> Arc<CertifiedKey> {
    let ServerCertificate { certificate, key, .. } = certificate;
    Arc::new(CertifiedKey::from_der(vec![certificate], key, &skein_tls::provider()).unwrap())
}

impl Certificates for TestAuthority {
    fn of(
        &self,
        _: &Facts,
        _: AppId,
        name: &str,
        is_default_name: bool,
        _: Coverage,
    ) -> Result<Option<Arc<CertifiedKey>>, String> {
        Ok(is_default_name.then(|| certified_key(self.0.certify(name).unwrap())))
    }
    fn self_signed(&self) -> Result<Arc<CertifiedKey>, String> {
        Ok(certified_key(ServerCertificate::self_signed().unwrap()))
    }
}

pub struct TlsSetup {
    pub cluster: TestCluster,
    server: Server,
    pub authority: Arc<TestAuthority>,
    pub edge: SocketAddr,
}

/// Creates nodes whose edges have certificates, and returns the CA that signs these.
pub fn cluster_with_certificates(
    regions: &[&str],
    configure: impl Fn(&mut EdgeConfig),
) -> (TestCluster, Arc<TestAuthority>) {
    let authority = TestAuthority::new();
    let cluster = TestCluster::with(regions, |config| {
        config.certificates = Some(Arc::clone(&authority) as Arc<dyn Certificates>);
        config.tls_handshake_timeout = LONG_TIMEOUT;
        configure(config);
    });
    (cluster, authority)
}

/// Creates the apps `hello` and `other`, each with TLS.
async fn setup(options: &str, timeout: Duration) -> TlsSetup {
    let server = Server::with_handler(|_| text(200, "hello")).await;
    let (mut cluster, authority) =
        cluster_with_certificates(&["iad"], |config| config.tls_handshake_timeout = timeout);
    for name in ["hello", "other"] {
        let app = cluster.app(name);
        cluster.machine(0, app, server.address, &service(options));
    }
    cluster.publish();
    let edge = cluster.map_shared(0, 443).await;
    TlsSetup { cluster, server, authority, edge }
}

pub const LONG_TIMEOUT: Duration = Duration::from_secs(600);

impl TestAuthority {
    pub fn new() -> Arc<Self> {
        Arc::new(Self(RootCa::generate("localhost").unwrap()))
    }

    /// A client configuration that trusts this CA.
    pub fn client(&self, alpn: &[&str], versions: &[&'static SupportedProtocolVersion]) -> ClientConfig {
        let mut config = client_trusting(&self.0.certificate().to_vec().into(), versions);
        config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        config
    }

    /// A client of TLS 1.3 with these algorithms.
    pub fn client_with(&self, provider: CryptoProvider) -> ClientConfig {
        client_config(provider, &self.0.certificate().to_vec().into(), &[&rustls::version::TLS13])
    }
}

/// A client configuration that trusts one certificate.
pub fn client_trusting(
    der: &CertificateDer<'static>,
    versions: &[&'static SupportedProtocolVersion],
) -> ClientConfig {
    client_config(skein_tls::provider(), der, versions)
}

fn client_config(
    provider: CryptoProvider,
    der: &CertificateDer<'static>,
    versions: &[&'static SupportedProtocolVersion],
) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(der.clone()).unwrap();
    ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(versions)
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth()
}

/// Connects to the edge, with `name` as the server name of the TLS handshake.
pub async fn connect_tls(
    edge: SocketAddr,
    name: &str,
    config: ClientConfig,
) -> std::io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(edge).await.unwrap();
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let dialled = TlsConnector::from(Arc::new(config)).connect(name, stream);
    tokio::time::timeout(Duration::from_secs(30), dialled).await.unwrap()
}

impl TlsSetup {
    async fn connect_tls(
        &self,
        name: &str,
        alpn: &[&str],
        versions: &[&'static SupportedProtocolVersion],
    ) -> std::io::Result<TlsStream<TcpStream>> {
        connect_tls(self.edge, name, self.authority.client(alpn, versions)).await
    }

    async fn connect_error(&self, name: &str, alpn: &[&str]) -> String {
        self.connect_tls(name, alpn, TLS_1_2_AND_1_3).await.unwrap_err().to_string()
    }

    async fn wait_for_failures(&self, code: &str, times: u32) {
        let edge = &self.cluster.nodes[0].edge;
        eventually(code, || handshake_errors(&edge.metrics().text(), code) == u64::from(times)).await;
    }
}

pub const TLS_1_2_AND_1_3: &[&SupportedProtocolVersion] = &[&TLS13, &TLS12];

/// Sends a GET request for `/` over HTTP/1.1 with `connection: close`, and returns the whole
/// response.
pub async fn get_response(stream: &mut TlsStream<TcpStream>, host: &str) -> String {
    let request = format!("GET / HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn tls_1_2_and_1_3_requests_are_forwarded_with_https_headers() {
    let setup = setup("", LONG_TIMEOUT).await;
    for versions in [&[&TLS12][..], &[&TLS13]] {
        let mut stream = setup.connect_tls("hello.localhost", &[], versions).await.unwrap();
        assert!(get_response(&mut stream, "hello.localhost").await.starts_with("HTTP/1.1 200 OK"));
    }
    for received in setup.server.requests() {
        assert_eq!(received.header("x-forwarded-proto"), Some("https"));
        assert_eq!(received.header("x-forwarded-ssl"), Some("on"));
        assert_eq!(received.header("x-forwarded-port"), Some("443"));
    }
    assert_eq!(setup.server.requests().len(), 2);
    let metrics = setup.cluster.nodes[0].edge.metrics().text();
    for version in ["1.2", "1.3"] {
        let labels = format!("app=\"hello\",region=\"iad\",host=\"iad-1\",version=\"{version}\"");
        let line = format!("fly_edge_tls_handshake_time_seconds_count{{{labels}}} 1\n");
        assert!(metrics.contains(&line), "{line}{metrics}");
    }
}

#[tokio::test]
async fn tls_connection_without_a_request_is_counted_for_its_app() {
    let setup = setup("", LONG_TIMEOUT).await;
    drop(setup.connect_tls("hello.localhost", &[], TLS_1_2_AND_1_3).await.unwrap());
    let edge = &setup.cluster.nodes[0].edge;
    for name in ["fly_edge_tcp_connects_count", "fly_edge_tcp_disconnects_count"] {
        let line = format!("{name}{{app=\"hello\",region=\"iad\",host=\"iad-1\"}} 1\n");
        eventually(name, || edge.metrics().text().contains(&line)).await;
    }
}

#[tokio::test]
async fn alpn_selects_the_protocol_and_an_unknown_protocol_is_refused() {
    let setup = setup("", LONG_TIMEOUT).await;
    let agreed = |stream: &TlsStream<TcpStream>| stream.get_ref().1.alpn_protocol().map(<[u8]>::to_vec);
    let stream = setup.connect_tls("hello.localhost", &["http/1.1", "h2"], TLS_1_2_AND_1_3).await.unwrap();
    assert_eq!(agreed(&stream).unwrap(), b"h2", "the edge's order of preference decides");
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let response = sender.send_request(http2::request("GET", "/", "")).await.unwrap();
    assert_eq!((response.status().as_u16(), response.version()), (200, Version::HTTP_2));
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "hello");
    let stream = setup.connect_tls("hello.localhost", &["http/1.1"], TLS_1_2_AND_1_3).await.unwrap();
    assert_eq!(agreed(&stream).unwrap(), b"http/1.1");
    let refused = setup.connect_error("hello.localhost", &["mqtt"]).await;
    assert!(refused.contains("NoApplicationProtocol"), "{refused}");
    setup.wait_for_failures("PT04", 1).await;
}

#[tokio::test]
async fn port_offers_only_the_tls_versions_and_protocols_of_its_options() {
    let setup = setup(r#""alpn":["http/1.1"],"versions":["TLSv1.3"]"#, LONG_TIMEOUT).await;
    let stream = setup.connect_tls("hello.localhost", &["h2", "http/1.1"], TLS_1_2_AND_1_3).await.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
    let refused = setup.connect_tls("hello.localhost", &[], &[&TLS12]).await.unwrap_err().to_string();
    assert!(refused.contains("ProtocolVersion"), "{refused}");
    setup.wait_for_failures("PT04", 1).await;
}

#[tokio::test]
async fn unknown_or_missing_server_name_is_refused_with_an_alert() {
    let setup = setup(r#""default_self_signed":true"#, LONG_TIMEOUT).await;
    // An IP address is not sent as a server name (RFC 6066 section 3). `default_self_signed` has no
    // effect on the shared address.
    for name in ["nobody.localhost", "hello.example.com", "localhost", "127.0.0.1"] {
        let refused = setup.connect_error(name, &[]).await;
        assert!(refused.contains("UnrecognisedName"), "{name}: {refused}");
    }
    setup.wait_for_failures("PT05", 4).await;
    let mut stream = setup.connect_tls("HELLO.localhost", &[], TLS_1_2_AND_1_3).await.unwrap();
    assert!(get_response(&mut stream, "hello.localhost").await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn self_signed_certificate_needs_a_dedicated_address_and_the_option() {
    for (options, error) in [("", "UnrecognisedName"), (r#""default_self_signed":true"#, "UnknownIssuer")] {
        let mut setup = setup(options, LONG_TIMEOUT).await;
        let app = setup.cluster.app("own");
        setup.cluster.machine(0, app, setup.server.address, &service(options));
        let address = setup.cluster.dedicated(app);
        setup.cluster.publish();
        setup.edge = setup.cluster.map(0, address, 443).await;
        for name in ["www.example.com", "hello.localhost", "127.0.0.1"] {
            let refused = setup.connect_error(name, &[]).await;
            assert!(refused.contains(error), "{name}: {refused}");
        }
        let mut stream = setup.connect_tls("own.localhost", &[], TLS_1_2_AND_1_3).await.unwrap();
        assert!(
            get_response(&mut stream, "www.example.com").await.starts_with("HTTP/1.1 200"),
            "a dedicated address accepts any host"
        );
    }
}

#[tokio::test]
async fn request_for_another_app_than_the_certificate_is_421() {
    let setup = setup("", LONG_TIMEOUT).await;
    for (host, status) in [("hello.localhost", "200"), ("other.localhost", "421"), ("no.localhost", "404")] {
        let mut stream = setup.connect_tls("hello.localhost", &[], TLS_1_2_AND_1_3).await.unwrap();
        let answer = get_response(&mut stream, host).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{host}: {answer}");
        assert_eq!(answer.contains("skein-error: misdirected\r\n"), status == "421", "{answer}");
    }
    assert_eq!(setup.server.requests().len(), 1);
}

/// The redirect's target is the HTTPS port, and this port does not redirect again.
#[tokio::test]
async fn force_https_redirects_to_a_port_that_answers() {
    let setup = setup("", LONG_TIMEOUT).await;
    let get = b"GET /x HTTP/1.1\r\nhost: hello.localhost\r\nconnection: close\r\n\r\n";
    let port = setup.cluster.map_shared(0, 443).await.port();
    let answer = crate::backend::send_raw(setup.cluster.map_shared(0, 80).await, get).await;
    let location = format!("location: https://hello.localhost:{port}/x\r\n");
    assert!(answer.starts_with("HTTP/1.1 301 ") && answer.contains(&location), "{answer}");
    let mut stream = setup.connect_tls("hello.localhost", &[], TLS_1_2_AND_1_3).await.unwrap();
    assert!(get_response(&mut stream, "hello.localhost").await.starts_with("HTTP/1.1 200"));
}

/// A TLS 1.1 ClientHello without extensions.
fn hello_of_tls_1_1() -> Vec<u8> {
    let body = [&[3, 2][..], &[7; 32], &[0, 0, 2, 0xc0, 0x09, 1, 0]].concat();
    let message = [&[1, 0, 0, body.len() as u8][..], &body].concat();
    [&[22, 3, 1, 0, message.len() as u8][..], &message].concat()
}

/// Sends `bytes` and returns all that the edge answers until the connection is closed.
async fn send_and_read_all(edge: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(edge).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut answer = Vec::new();
    let reading = tokio::time::timeout(Duration::from_secs(30), stream.read_to_end(&mut answer));
    // The edge may reset the connection after the alert.
    drop(reading.await.expect("the connection stays open"));
    answer
}

#[tokio::test]
async fn invalid_or_outdated_tls_gets_an_alert_and_other_connections_continue() {
    let setup = setup("", LONG_TIMEOUT).await;
    let mut other_client = setup.connect_tls("hello.localhost", &[], TLS_1_2_AND_1_3).await.unwrap();
    // The alert codes are from RFC 8446 section 6.2. A record has at most 2^14 bytes, and slightly
    // more when encrypted (section 5).
    let protocol_version = 70;
    let decode_error = 50;
    for (bytes, alert) in [
        (hello_of_tls_1_1(), protocol_version),
        ([&[22, 3, 1, 0xff, 0xff, 1][..], &[0; 100]].concat(), decode_error),
        (vec![0xff; 100], decode_error),
    ] {
        assert_eq!(
            send_and_read_all(setup.edge, &bytes).await,
            [21, 3, 3, 0, 2, 2, alert],
            "{:?}",
            &bytes[..11]
        );
    }
    setup.wait_for_failures("PT04", 3).await;
    assert!(get_response(&mut other_client, "hello.localhost").await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn plain_http_on_an_https_port_is_400_and_tls_on_an_http_port_is_refused() {
    let mut setup = setup("", LONG_TIMEOUT).await;
    let own = setup.cluster.app("own");
    setup.cluster.machine(0, own, setup.server.address, &service(""));
    let address = setup.cluster.dedicated(own);
    setup.cluster.publish();
    for (edge, host) in [(setup.edge, "hello.localhost"), (setup.cluster.map(0, address, 443).await, "any")] {
        let get = format!("GET / HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        let answer = String::from_utf8(send_and_read_all(edge, get.as_bytes()).await).unwrap();
        assert!(answer.starts_with("HTTP/1.1 400 ") && answer.contains("skein-error: not-https"), "{answer}");
    }
    assert!(setup.server.requests().is_empty());
    let plain = setup.cluster.map_shared(0, 80).await;
    let refused = connect_tls(plain, "hello.localhost", setup.authority.client(&[], TLS_1_2_AND_1_3))
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("UnrecognisedName"), "{refused}");
    setup.wait_for_failures("PT05", 1).await;
}

/// The first message of a client for `hello.localhost`.
fn client_hello() -> Vec<u8> {
    let name = ServerName::try_from("hello.localhost").unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(skein_tls::provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let mut client = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
    let mut hello = Vec::new();
    client.write_tls(&mut hello).unwrap();
    hello
}

#[tokio::test]
async fn client_that_resets_the_connection_during_the_handshake_is_counted_as_canceled() {
    let setup = setup("", LONG_TIMEOUT).await;
    let mut stream = TcpStream::connect(setup.edge).await.unwrap();
    stream.write_all(&client_hello()).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 22, "the edge answers with its own hello");
    stream.set_zero_linger().unwrap();
    drop(stream);
    setup.wait_for_failures("PT03", 1).await;
}

#[tokio::test]
async fn slow_client_hello_is_accepted_until_the_handshake_timeout() {
    let hello = client_hello();
    let long_timeout = setup("", LONG_TIMEOUT).await;
    let mut stream = TcpStream::connect(long_timeout.edge).await.unwrap();
    stream.set_nodelay(true).unwrap();
    for byte in &hello {
        stream.write_all(&[*byte]).await.unwrap();
    }
    assert_eq!(stream.read_u8().await.unwrap(), 22, "the edge answers with its own hello");

    let short_timeout = setup("", Duration::from_millis(300)).await;
    let mut stream = TcpStream::connect(short_timeout.edge).await.unwrap();
    stream.write_all(&hello[..hello.len() - 1]).await.unwrap();
    let closed = tokio::time::timeout(Duration::from_secs(30), stream.read(&mut [0; 1])).await;
    assert!(matches!(closed.expect("the connection stays open"), Ok(0) | Err(_)));
    short_timeout.wait_for_failures("PT08", 1).await;
}
