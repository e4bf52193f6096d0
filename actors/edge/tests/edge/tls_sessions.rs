//! TLS session resumption across edges, and the limits on the rate of handshakes.

use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::pki_types::ServerName;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, HandshakeKind};
use skein_clock as clock;
use skein_edge::TicketSecret;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;

use crate::backend::Server;
use crate::cluster::{eventually, handshake_errors};
use crate::tls::{TLS_1_2_AND_1_3, cluster_with_certificates, connect_tls};

const TLS_SERVICE: &str = r#"{"internal_port":7,"ports":[{"port":7,"handlers":["tls"]}]}"#;

/// Connects to the edge as `hello.localhost`, and returns whether the handshake was full or
/// resumed. One byte is echoed, so that the client has also received the session tickets.
async fn connect_and_echo(edge: SocketAddr, config: &Arc<ClientConfig>) -> HandshakeKind {
    let stream = TcpStream::connect(edge).await.unwrap();
    let name = ServerName::try_from("hello.localhost").unwrap();
    let mut stream = TlsConnector::from(Arc::clone(config)).connect(name, stream).await.unwrap();
    stream.write_u8(1).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 1);
    stream.get_ref().1.handshake_kind().unwrap()
}

#[tokio::test]
async fn session_resumes_at_every_edge_with_tls13_and_only_at_its_own_with_tls12() {
    let server = Server::echoing().await;
    let (mut cluster, authority) = cluster_with_certificates(&["iad", "lhr", "nrt"], |config| {
        // The third edge has the ticket secret of another cluster.
        let secret = if config.region.as_str() == "nrt" { 2 } else { 1 };
        config.tickets = Some(TicketSecret::new([secret; 32].into()));
    });
    let mut dedicated_addresses = Vec::new();
    for name in ["hello", "other"] {
        let app = cluster.app(name);
        cluster.machine(0, app, server.address, TLS_SERVICE);
        dedicated_addresses.push(cluster.dedicated(app));
    }
    cluster.publish();
    let [near, far, foreign] =
        [cluster.map_shared(0, 7).await, cluster.map_shared(1, 7).await, cluster.map_shared(2, 7).await];
    for (version, elsewhere) in [(&TLS13, HandshakeKind::Resumed), (&TLS12, HandshakeKind::Full)] {
        let client = || Arc::new(authority.client(&[], &[version]));
        let config = client();
        assert_eq!(connect_and_echo(near, &config).await, HandshakeKind::Full);
        assert_eq!(connect_and_echo(far, &config).await, elsewhere, "this edge has the same data key");
        for edge in [far, cluster.map(1, dedicated_addresses[0], 7).await] {
            assert_eq!(connect_and_echo(edge, &config).await, HandshakeKind::Resumed, "{version:?}");
        }
        assert_eq!(connect_and_echo(foreign, &config).await, HandshakeKind::Full, "{version:?}");
        let config = client();
        assert_eq!(connect_and_echo(foreign, &config).await, HandshakeKind::Full);
        assert_eq!(
            connect_and_echo(near, &config).await,
            HandshakeKind::Full,
            "the ticket was issued with another secret, {version:?}"
        );
    }
    let resumed = |node: usize| {
        let metrics = cluster.nodes[node].edge.metrics().text();
        let line = metrics.lines().find(|line| line.starts_with("skein_edge_tls_resumed_count{")).unwrap();
        line.rsplit(' ').next().unwrap().to_owned()
    };
    assert_eq!([resumed(0), resumed(1), resumed(2)], ["0", "5", "0"]);
}

#[tokio::test]
async fn first_key_share_of_a_client_is_taken_without_another_round_trip() {
    let server = Server::echoing().await;
    let (mut cluster, authority) = cluster_with_certificates(&["iad"], |_| {});
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, TLS_SERVICE);
    cluster.publish();
    let edge = cluster.map_shared(0, 7).await;

    for kx_groups in
        [vec![X25519, SECP384R1], vec![SECP256R1, X25519], vec![SECP384R1, X25519], vec![SECP384R1]]
    {
        let provider = CryptoProvider { kx_groups: kx_groups.clone(), ..skein_tls::provider() };
        let config = Arc::new(authority.client_with(provider));
        assert_eq!(connect_and_echo(edge, &config).await, HandshakeKind::Full, "{kx_groups:?}");
    }
}

/// A resumed session shows no certificate. If an attacker redirects a client's connection to the
/// address of another app, that app must not resume the session.
#[tokio::test]
async fn tls_session_of_one_app_is_not_resumed_by_another_app() {
    let server = Server::echoing().await;
    let (mut cluster, authority) = cluster_with_certificates(&["iad"], |config| {
        config.tickets = Some(TicketSecret::new([1; 32].into()));
    });
    let hello = cluster.app("hello");
    let other = cluster.app("other");
    cluster.machine(0, hello, server.address, TLS_SERVICE);
    let options = r#"["tls"],"tls_options":{"default_self_signed":true}"#;
    cluster.machine(0, other, server.address, &TLS_SERVICE.replace(r#"["tls"]"#, options));
    let other_address = cluster.dedicated(other);
    cluster.publish();
    let edge = cluster.map_shared(0, 7).await;
    let other_address = cluster.map(0, other_address, 7).await;
    for version in [&TLS13, &TLS12] {
        let config = Arc::new(authority.client(&[], &[version]));
        assert_eq!(connect_and_echo(edge, &config).await, HandshakeKind::Full);
        assert_eq!(connect_and_echo(edge, &config).await, HandshakeKind::Resumed);
        let stream = TcpStream::connect(other_address).await.unwrap();
        let name = ServerName::try_from("hello.localhost").unwrap();
        let refused = TlsConnector::from(config).connect(name, stream).await.unwrap_err();
        assert!(refused.to_string().contains("UnknownIssuer"), "{refused}");
    }
}

#[tokio::test]
async fn handshakes_beyond_the_limit_per_client_or_name_are_refused() {
    let one_per_second = NonZeroU32::MIN;
    for code in ["PT01", "PT02"] {
        let server = Server::echoing().await;
        let (mut cluster, authority) = cluster_with_certificates(&["iad"], |config| {
            let limit = if code == "PT01" {
                &mut config.tls_handshakes_per_client
            } else {
                &mut config.tls_handshakes_per_name
            };
            *limit = one_per_second;
        });
        for name in ["hello", "other"] {
            let app = cluster.app(name);
            cluster.machine(0, app, server.address, TLS_SERVICE);
        }
        cluster.publish();
        let edge = cluster.map_shared(0, 7).await;
        let client = || {
            let mut config = authority.client(&[], TLS_1_2_AND_1_3);
            config.resumption = Resumption::disabled();
            config
        };
        let began = clock::now();
        let mut first = connect_tls(edge, "hello.localhost", client()).await.unwrap();
        let mut passed = 1;
        let refused = loop {
            match connect_tls(edge, "hello.localhost", client()).await {
                Ok(_) => passed += 1,
                Err(refused) => break refused,
            }
        };
        // On a slow host, the loop can last longer than a second. The limit then allows more handshakes.
        let elapsed = began.elapsed();
        assert!(passed <= 1 + elapsed.as_secs(), "{code}: {passed} handshakes passed in {elapsed:?}");
        match code {
            "PT01" => {
                assert!(matches!(refused.kind(), UnexpectedEof | ConnectionReset | BrokenPipe), "{refused}")
            }
            _ => assert!(refused.to_string().contains("InternalError"), "{refused}"),
        }
        eventually(code, || handshake_errors(&cluster.nodes[0].edge.metrics().text(), code) == 1).await;
        if code == "PT02" {
            connect_tls(edge, "other.localhost", client())
                .await
                .expect("the limit of one name does not affect another");
        } else if cfg!(target_os = "linux") {
            // Other systems have only one IPv4 loopback address.
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
            let stream = socket.connect(edge).await.unwrap();
            let name = ServerName::try_from("hello.localhost").unwrap();
            let other = TlsConnector::from(Arc::new(client())).connect(name, stream).await;
            other.expect("the limit of one client does not affect another");
        }
        first.write_u8(1).await.unwrap();
        assert_eq!(first.read_u8().await.unwrap(), 1, "an open connection continues");
    }
}
