//! TLS for PostgreSQL clients (`pg_tls` handler). `tests/acceptance` has tests with a real client
//! and server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::backend::Server;
use crate::cluster::{TestCluster, eventually, handshake_errors};
use crate::tls::{TLS_1_2_AND_1_3, TestAuthority, cluster_with_certificates, connect_tls};

/// The service of the app: port 5432 with the handler `pg_tls`.
const SERVICE: &str = r#"{"internal_port":5432,"ports":[{"port":5432,"handlers":["pg_tls"]}]}"#;
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 0xd2, 0x16, 0x2f];
const GSSENC_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 0xd2, 0x16, 0x30];
/// A `StartupMessage` of protocol 3.0 for the user "u".
const STARTUP: &[u8] = b"\0\0\0\x10\0\x03\0\0user\0u\0\0";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(300);

struct PostgresSetup {
    cluster: TestCluster,
    authority: Arc<TestAuthority>,
    edge: SocketAddr,
    server: Server,
}

/// An app whose Machine, on the node with this index, echoes each byte.
async fn setup(node: usize) -> PostgresSetup {
    let server = Server::echoing().await;
    let (mut cluster, authority) =
        cluster_with_certificates(&["iad", "lhr"], |config| config.tls_handshake_timeout = HANDSHAKE_TIMEOUT);
    let app = cluster.app("hello");
    cluster.machine(node, app, server.address, SERVICE);
    let dedicated = cluster.dedicated(app);
    cluster.publish();
    let edge = cluster.map(0, dedicated, 5432).await;
    PostgresSetup { cluster, authority, edge, server }
}

impl PostgresSetup {
    /// Performs the TLS handshake on a connection whose SSLRequest the edge has accepted.
    async fn tls_handshake(&self, stream: TcpStream, name: &str) -> std::io::Result<TlsStream<TcpStream>> {
        let name = rustls::pki_types::ServerName::try_from(name.to_owned()).unwrap();
        TlsConnector::from(Arc::new(self.authority.client(&[], TLS_1_2_AND_1_3))).connect(name, stream).await
    }

    fn handshake_failures(&self, code: &str) -> u64 {
        handshake_errors(&self.cluster.nodes[0].edge.metrics().text(), code)
    }
}

async fn echoes(stream: &mut TlsStream<TcpStream>, bytes: &[u8]) -> bool {
    stream.write_all(bytes).await.unwrap();
    let mut answer = vec![0; bytes.len()];
    stream.read_exact(&mut answer).await.is_ok() && answer == bytes
}

async fn negotiate(stream: &mut TcpStream, request: [u8; 8]) -> u8 {
    stream.write_all(&request).await.unwrap();
    stream.read_u8().await.unwrap()
}

#[tokio::test]
async fn ssl_request_gets_tls_and_the_machine_the_plain_protocol() {
    for node in [0, 1] {
        let setup = setup(node).await;
        let mut stream = TcpStream::connect(setup.edge).await.unwrap();
        assert_eq!(negotiate(&mut stream, SSL_REQUEST).await, b'S');
        let mut stream = setup.tls_handshake(stream, "hello.localhost").await.unwrap();
        assert!(echoes(&mut stream, STARTUP).await, "node {node}");
        // libpq sends a GSSENCRequest first if it has a Kerberos ticket. The SSLRequest then
        // arrives byte by byte.
        let mut stream = TcpStream::connect(setup.edge).await.unwrap();
        stream.set_nodelay(true).unwrap();
        assert_eq!(negotiate(&mut stream, GSSENC_REQUEST).await, b'N');
        for byte in SSL_REQUEST {
            stream.write_u8(byte).await.unwrap();
            tokio::task::yield_now().await;
        }
        assert_eq!(stream.read_u8().await.unwrap(), b'S');
        let mut stream = setup.tls_handshake(stream, "hello.localhost").await.unwrap();
        assert!(echoes(&mut stream, STARTUP).await, "node {node}");
    }
}

#[tokio::test]
async fn direct_tls_requires_the_alpn_protocol_postgresql() {
    let setup = setup(1).await;
    let direct = |alpn: &'static [&str]| {
        connect_tls(setup.edge, "hello.localhost", setup.authority.client(alpn, TLS_1_2_AND_1_3))
    };
    let mut stream = direct(&["postgresql"]).await.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"postgresql"[..]));
    assert!(echoes(&mut stream, STARTUP).await);
    let mut stream = direct(&[]).await.unwrap();
    assert!(
        !matches!(stream.read(&mut [0; 8]).await, Ok(1..)),
        "without ALPN, the client may use another protocol"
    );
    let refused = direct(&["http/1.1"]).await.unwrap_err();
    assert!(refused.to_string().contains("NoApplicationProtocol"), "{refused}");
    assert_eq!(setup.server.connections(), 1, "the refused connections did not reach the Machine");
}

/// A PostgreSQL server has one certificate and shows it for every server name.
#[tokio::test]
async fn client_with_another_server_name_gets_the_certificate_of_the_app() {
    let setup = setup(0).await;
    for (name, is_refused) in [("db.example.com", true), ("127.0.0.1", true), ("hello.localhost", false)] {
        let mut stream = TcpStream::connect(setup.edge).await.unwrap();
        assert_eq!(negotiate(&mut stream, SSL_REQUEST).await, b'S');
        let handshake = setup.tls_handshake(stream, name).await;
        let refused = handshake.as_ref().err().map(ToString::to_string).unwrap_or_default();
        assert_eq!(refused.contains("not valid for name"), is_refused, "{name}: {handshake:?}");
        assert_eq!(handshake.is_ok(), !is_refused, "{name}: {handshake:?}");
    }
}

#[tokio::test]
async fn client_without_tls_gets_error_28000_and_never_reaches_the_machine() {
    let setup = setup(0).await;
    for gss in [false, true] {
        let mut stream = TcpStream::connect(setup.edge).await.unwrap();
        if gss {
            assert_eq!(negotiate(&mut stream, GSSENC_REQUEST).await, b'N');
        }
        stream.write_all(STARTUP).await.unwrap();
        let mut error = Vec::new();
        stream.read_to_end(&mut error).await.unwrap();
        assert_eq!(error, skein_edge::protocol::pg_tls::tls_required_error());
    }
    eventually("both failures are counted", || setup.handshake_failures("PT04") == 2).await;
    assert_eq!(setup.server.connections(), 0);
}

#[tokio::test]
async fn invalid_or_incomplete_request_never_reaches_the_machine() {
    let setup = setup(0).await;
    let invalid_requests: [&[u8]; 4] = [
        b"GET / HTTP/1.1\r\n\r\n",
        // An unencrypted CancelRequest. Its sender does not wait for an answer.
        b"\0\0\0\x10\x04\xd2\x16\x2e\0\0\0\x01\0\0\0\x02",
        &[0, 0, 0, 9, 4, 0xd2, 0x16, 0x2f],
        // Plain bytes before the TLS handshake, which must not be treated as encrypted ones
        // (CVE-2021-23214).
        &[&SSL_REQUEST[..], STARTUP].concat(),
    ];
    for bytes in invalid_requests {
        let mut stream = TcpStream::connect(setup.edge).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        let mut answer = Vec::new();
        // The connection is closed or reset.
        let _ended = stream.read_to_end(&mut answer).await;
        // The SSLRequest is accepted, and a TLS alert (record type 21) may follow.
        let is_tls_refused =
            answer.strip_prefix(b"S").is_some_and(|rest| rest.first().is_none_or(|first| *first == 21));
        assert!(answer.is_empty() || is_tls_refused, "{bytes:?}: {answer:?}");
    }
    // A client that sends nothing, and a client that stops within the request.
    for partial_request in [&[][..], &SSL_REQUEST[..5]] {
        let before = setup.handshake_failures("PT08");
        let mut stream = TcpStream::connect(setup.edge).await.unwrap();
        stream.write_all(partial_request).await.unwrap();
        assert!(!matches!(stream.read(&mut [0; 8]).await, Ok(1..)));
        eventually("the failure is counted", || setup.handshake_failures("PT08") == before + 1).await;
    }
    assert_eq!(setup.server.connections(), 0);
    let mut stream = TcpStream::connect(setup.edge).await.unwrap();
    assert_eq!(negotiate(&mut stream, SSL_REQUEST).await, b'S');
    let mut stream = setup.tls_handshake(stream, "hello.localhost").await.unwrap();
    assert!(echoes(&mut stream, STARTUP).await, "other clients are still served");
}
