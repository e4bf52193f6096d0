//! PROXY protocol headers that the proxy sends to Machines (`proxy_proto` handler).

use std::net::{IpAddr, SocketAddr};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::backend::Server;
use crate::cluster::TestCluster;
use crate::tls::{TLS_1_2_AND_1_3, cluster_with_certificates, connect_tls};

fn service_with_proxy_header(options: &str) -> String {
    format!(
        r#"{{"internal_port":7,"ports":[{{"start_port":5000,"end_port":5009,"handlers":["proxy_proto"]{options}}}]}}"#
    )
}

/// A server that returns all bytes it received after the client has closed its sending side.
async fn returning_server() -> Server {
    Server::with_connections(|mut stream, _| {
        Box::pin(async move {
            let mut bytes = Vec::new();
            stream.read_to_end(&mut bytes).await.unwrap();
            stream.write_all(&bytes).await.unwrap();
        })
    })
    .await
}

/// Sends "hello" and returns the bytes that the Machine received, with the client's own address.
async fn send_hello(edge: SocketAddr) -> (Vec<u8>, SocketAddr) {
    let mut client = TcpStream::connect(edge).await.unwrap();
    client.write_all(b"hello").await.unwrap();
    client.shutdown().await.unwrap();
    let mut bytes = Vec::new();
    client.read_to_end(&mut bytes).await.unwrap();
    (bytes, client.local_addr().unwrap())
}

#[tokio::test]
async fn proxy_header_names_the_client_and_the_public_address() {
    for node in [0, 1] {
        let server = returning_server().await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        // This Machine refuses connections. The retry must still send each byte exactly once.
        cluster.machine(0, app, skein_testing::unused_address(), &service_with_proxy_header(""));
        cluster.machine(node, app, server.address, &service_with_proxy_header(""));
        let dedicated = cluster.dedicated(app);
        let IpAddr::V6(v6) = cluster.dedicated_v6(app) else { panic!("an IPv6 address was expected") };
        cluster.publish();
        let (all, client) = send_hello(cluster.map(0, dedicated, 5003).await).await;
        let expected = format!("PROXY TCP4 127.0.0.1 {dedicated} {} 5003\r\nhello", client.port());
        assert_eq!(String::from_utf8_lossy(&all), expected, "node {node}");
        let (all, client) = send_hello(cluster.map(0, v6.into(), 5009).await).await;
        // On a host without IPv6, the edge's IPv6 addresses are mapped to an IPv4 listener.
        let mapped = if client.is_ipv4() { "::ffff:" } else { "" };
        let source = format!("{mapped}{}", client.ip());
        let expected = format!("PROXY TCP6 {source} {v6} {} 5009\r\nhello", client.port());
        assert_eq!(String::from_utf8_lossy(&all), expected, "node {node}");
    }
}

#[tokio::test]
async fn proxy_header_version_is_chosen_by_the_configuration_of_the_machine() {
    for node in [0, 1] {
        let server = returning_server().await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        let v2 = service_with_proxy_header(r#","proxy_proto_options":{"version":"v2"}"#);
        let machine = cluster.machine(node, app, server.address, &v2);
        let plain = service_with_proxy_header("").replace(r#","handlers":["proxy_proto"]"#, "");
        let next = cluster.machine(node, app, server.address, &plain);
        cluster.change(next, |next| next.cordoned = true);
        let dedicated = cluster.dedicated(app);
        cluster.publish();
        let edge = cluster.map(0, dedicated, 5000).await;
        let (all, client) = send_hello(edge).await;
        let IpAddr::V4(public) = dedicated else { panic!("an IPv4 address was expected") };
        let mut expected = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x7f\0\0\x01".to_vec();
        expected.extend(public.octets());
        expected.extend(client.port().to_be_bytes());
        expected.extend(5000u16.to_be_bytes());
        expected.extend(b"hello");
        assert_eq!(all, expected, "node {node}");
        // As during a deployment: the next Machine has no `proxy_proto` handler.
        cluster.change(machine, |machine| machine.cordoned = true);
        cluster.change(next, |next| next.cordoned = false);
        cluster.publish();
        assert_eq!(send_hello(edge).await.0, b"hello", "node {node}");
    }
}

#[tokio::test]
async fn proxy_header_precedes_the_decrypted_bytes_of_a_tls_connection() {
    for node in [0, 1] {
        let server = returning_server().await;
        let (mut cluster, authority) = cluster_with_certificates(&["iad", "lhr"], |_| {});
        let app = cluster.app("hello");
        let service = service_with_proxy_header("").replace(r#"["proxy_proto"]"#, r#"["tls","proxy_proto"]"#);
        cluster.machine(node, app, server.address, &service);
        let dedicated = cluster.dedicated(app);
        cluster.publish();
        for (edge, public) in [
            (cluster.map(0, dedicated, 5000).await, dedicated.to_string()),
            (cluster.map_shared(0, 5000).await, "203.0.113.1".to_owned()),
        ] {
            let mut stream =
                connect_tls(edge, "hello.localhost", authority.client(&[], TLS_1_2_AND_1_3)).await.unwrap();
            let client = stream.get_ref().0.local_addr().unwrap();
            stream.write_all(b"hello").await.unwrap();
            stream.shutdown().await.unwrap();
            let mut all = String::new();
            stream.read_to_string(&mut all).await.unwrap();
            assert_eq!(all, format!("PROXY TCP4 127.0.0.1 {public} {} 5000\r\nhello", client.port()));
        }
    }
}
