//! PROXY protocol headers that the edge receives from load balancers in front of it.

use std::net::SocketAddr;
use std::time::Duration;

use skein_edge::EdgeConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::backend::{Server, get, send_raw, text};
use crate::cluster::{HTTP, TestCluster, eventually};

const V1: &[u8] = b"PROXY TCP4 198.51.100.7 203.0.113.9 40000 80\r\n";
/// A version 2 header for the client 2001:db8::7, port 40000, with a type-length-value field of a
/// custom type.
const V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21\x21\0\x28\
    \x20\x01\x0d\xb8\0\0\0\0\0\0\0\0\0\0\0\x07\x20\x01\x0d\xb8\0\0\0\0\0\0\0\0\0\0\0\x01\x9c\x40\0\x50\
    \xea\0\x01x";
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: hello.localhost\r\nconnection: close\r\n\r\n";

fn trust_loopback_balancers(config: &mut EdgeConfig) {
    config.proxy_protocol_from = vec!["127.0.0.0/8".parse().unwrap()];
}

/// The number of connections that the first node closed with this error code and reason.
fn closed_connections(cluster: &TestCluster, code: &str, reason: &str) -> u64 {
    let metrics = cluster.nodes[0].edge.metrics().text();
    let line = metrics.lines().find(|line| {
        line.starts_with("skein_edge_proxy_header_errors{")
            && line.contains(&format!("code=\"{code}\",reason=\"{reason}\""))
    });
    line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test]
async fn client_address_is_taken_from_the_proxy_header_of_a_balancer() {
    let server = Server::with_handler(|_| text(200, "ok")).await;
    let mut cluster = TestCluster::with(&["iad"], trust_loopback_balancers);
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    for (header, client) in [(V1, "198.51.100.7"), (V2, "2001:db8::7")] {
        let answer = send_raw(edge, &[header, REQUEST].concat()).await;
        assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
        let received = server.requests().pop().unwrap();
        assert_eq!(received.header("fly-client-ip"), Some(client));
        // The public address is the one that this edge listens for, not the one in the header.
        assert_eq!(received.header("x-forwarded-for"), Some(format!("{client}, 203.0.113.1").as_str()));
    }
    // The header arrives byte by byte, and its last byte together with the request.
    let mut slow = TcpStream::connect(edge).await.unwrap();
    slow.set_nodelay(true).unwrap();
    for byte in &V1[..V1.len() - 1] {
        slow.write_u8(*byte).await.unwrap();
        slow.flush().await.unwrap();
        tokio::task::yield_now().await;
    }
    slow.write_all(&[&V1[V1.len() - 1..], REQUEST].concat()).await.unwrap();
    let mut answer = String::new();
    slow.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    assert_eq!(server.requests().pop().unwrap().header("fly-client-ip"), Some("198.51.100.7"));
}

#[tokio::test]
async fn proxy_header_from_a_balancer_is_passed_on_to_the_machine() {
    for (version, with_client, without_client) in [
        ("v1", &b"PROXY TCP4 198.51.100.7 198.51.100.1 40000 7\r\n"[..], &b"PROXY UNKNOWN\r\n"[..]),
        (
            "v2",
            b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc6\x33\x64\x07\xc6\x33\x64\x01\x9c\x40\0\x07",
            b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0",
        ),
    ] {
        let server = Server::with_connections(|mut stream, _| {
            Box::pin(async move {
                let mut bytes = Vec::new();
                stream.read_to_end(&mut bytes).await.unwrap();
                stream.write_all(&bytes).await.unwrap();
            })
        })
        .await;
        let mut cluster = TestCluster::with(&["iad", "lhr"], trust_loopback_balancers);
        let app = cluster.app("hello");
        let service = format!(
            r#"{{"internal_port":7,"ports":[{{"port":7,"handlers":["proxy_proto"],
                "proxy_proto_options":{{"version":"{version}"}}}}]}}"#
        );
        cluster.machine(1, app, server.address, &service);
        let dedicated = cluster.dedicated(app);
        assert_eq!(dedicated.to_string(), "198.51.100.1");
        cluster.publish();
        let edge = cluster.map(0, dedicated, 7).await;
        for (header, expected) in [
            (V1, with_client),
            (&b"PROXY UNKNOWN\r\n"[..], without_client),
            (
                b"\r\n\r\n\0\r\nQUIT\n\x20\x11\0\x0c\x01\x02\x03\x04\x01\x02\x03\x04\0\x01\0\x02",
                without_client,
            ),
        ] {
            let mut client = TcpStream::connect(edge).await.unwrap();
            client.write_all(&[header, b"hello"].concat()).await.unwrap();
            client.shutdown().await.unwrap();
            let mut echoed = Vec::new();
            client.read_to_end(&mut echoed).await.unwrap();
            assert_eq!(echoed, [expected, b"hello"].concat(), "{version}");
        }
    }
}

/// The connection is closed without an answer and counted by code and reason. Other connections
/// continue.
#[tokio::test]
async fn balancer_connection_without_a_valid_proxy_header_is_closed() {
    let server = Server::with_handler(|_| text(200, "ok")).await;
    let mut cluster = TestCluster::with(&["iad"], |config| {
        trust_loopback_balancers(config);
        config.head_timeout = Duration::from_millis(100);
    });
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let mut valid = TcpStream::connect(edge).await.unwrap();
    valid.write_all(&[V1, REQUEST].concat()).await.unwrap();
    let endless = [&b"PROXY UNKNOWN "[..], &[b'x'; 200]].concat();
    let rows: [(&[u8], &str, &str); 6] = [
        (REQUEST, "PT07", "absent"),
        (b"\x16\x03\x01\0\x05hello", "PT07", "absent"),
        (b"PROXY TCP4 198.51.100.7 203.0.113.9 40000 80000\r\n", "PT07", "broken"),
        (b"\r\n\r\n\0\r\nQUIT\n\x21\x21\0\x0c\0\0\0\0\0\0\0\0\0\0\0\0", "PT07", "broken"),
        (&endless, "PT07", "long"),
        (b"PROXY TCP4 198.51", "PT08", "late"),
    ];
    for (bytes, code, reason) in rows {
        let before = closed_connections(&cluster, code, reason);
        let answer = send_raw(edge, bytes).await;
        assert_eq!(answer, "", "{bytes:?}");
        eventually("the error is counted", || closed_connections(&cluster, code, reason) == before + 1).await;
    }
    let disconnect_early = |edge: SocketAddr| async move {
        TcpStream::connect(edge).await.unwrap().write_all(b"PROXY TCP").await.unwrap();
    };
    disconnect_early(edge).await;
    eventually("the disconnected client is counted", || closed_connections(&cluster, "PT07", "ended") == 1)
        .await;
    let mut answer = String::new();
    valid.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn proxy_header_from_an_untrusted_address_is_not_accepted() {
    let server = Server::with_handler(|_| text(200, "ok")).await;
    let mut cluster = TestCluster::with(&["iad"], |config| {
        config.proxy_protocol_from = vec!["192.0.2.0/24".parse().unwrap(), "::1/128".parse().unwrap()];
    });
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    for header in [V1, V2] {
        let answer = send_raw(edge, &[header, REQUEST].concat()).await;
        assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 400 "), "{answer}");
    }
    assert_eq!(server.requests().len(), 0, "no request reaches the Machine");
    assert_eq!(get(edge, "/").await.status, 200);
    assert_eq!(server.requests().pop().unwrap().header("fly-client-ip"), Some("127.0.0.1"));
}
