//! TLS connections without HTTP inside: the bytes that the Machine receives, and the port's options
//! and limits.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use skein_model::machine::MachineState;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::backend::{Server, text};
use crate::cluster::eventually;
use crate::queue::waiting;
use crate::tls::{TLS_1_2_AND_1_3, TestAuthority, cluster_with_certificates, connect_tls};

/// A port with TLS whose content the edge forwards without interpreting it.
fn service(more: &str, options: &str) -> String {
    format!(
        r#"{{"internal_port":8883,{more}"ports":[{{"port":8883,"handlers":["tls"],"tls_options":{{{options}}}}}]}}"#
    )
}

async fn connect_with_alpn(
    edge: SocketAddr,
    name: &str,
    authority: &TestAuthority,
    alpn: &[&str],
) -> TlsStream<TcpStream> {
    connect_tls(edge, name, authority.client(alpn, TLS_1_2_AND_1_3)).await.unwrap()
}

async fn echoes(stream: &mut TlsStream<TcpStream>, byte: u8) -> bool {
    stream.write_u8(byte).await.unwrap();
    stream.read_u8().await.unwrap() == byte
}

/// The server answers only after the client has closed its sending side, so the edge has to forward
/// the client's `close_notify`. The client then reads until the edge sends `close_notify`.
#[tokio::test]
async fn tls_forwards_bytes_and_half_close_unchanged() {
    for node in [0, 1] {
        let server = Server::reversing().await;
        let (mut cluster, authority) = cluster_with_certificates(&["iad", "lhr"], |_| {});
        let app = cluster.app("hello");
        let machine = cluster.machine(node, app, server.address, &service("", ""));
        let dedicated = cluster.dedicated(app);
        cluster.publish();
        // The shared address works too, because the TLS server name selects the app.
        for edge in [cluster.map(0, dedicated, 8883).await, cluster.map_shared(0, 8883).await] {
            let mut client = connect_with_alpn(edge, "hello.localhost", &authority, &[]).await;
            let sent: Vec<u8> = (0..200_000u32).map(|n| (n / 251) as u8).collect();
            client.write_all(&sent).await.unwrap();
            client.shutdown().await.unwrap();
            let mut answer = Vec::new();
            client.read_to_end(&mut answer).await.unwrap();
            assert!(answer.iter().eq(sent.iter().rev()), "node {node}: {} bytes", answer.len());
            eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
        }
        let data = "fly_edge_data_in{app=\"hello\",region=\"iad\",host=\"iad-1\"} 400000\n";
        let metrics = || cluster.nodes[0].edge.metrics().text();
        eventually("the decrypted bytes are counted", || metrics().contains(data)).await;
    }
}

#[tokio::test]
async fn client_that_closes_without_close_notify_frees_its_slot() {
    let server = Server::echoing().await;
    let (mut cluster, authority) = cluster_with_certificates(&["iad"], |_| {});
    let app = cluster.app("hello");
    let machine = cluster.machine(0, app, server.address, &service("", ""));
    cluster.publish();
    let edge = cluster.map_shared(0, 8883).await;
    let mut client = connect_with_alpn(edge, "hello.localhost", &authority, &[]).await;
    assert!(echoes(&mut client, 1).await);
    assert_eq!(cluster.in_flight(machine), 1);
    client.get_mut().0.shutdown().await.unwrap();
    eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
}

#[tokio::test]
async fn alpn_is_negotiated_per_port_and_ignored_without_the_option() {
    let server = Server::echoing().await;
    let (mut cluster, authority) = cluster_with_certificates(&["iad"], |_| {});
    for (name, options) in [("mqtt", r#""alpn":["mqtt"]"#), ("any", "")] {
        let app = cluster.app(name);
        cluster.machine(0, app, server.address, &service("", options));
    }
    cluster.publish();
    let edge = cluster.map_shared(0, 8883).await;
    let agreed = |stream: &TlsStream<TcpStream>| stream.get_ref().1.alpn_protocol().map(<[u8]>::to_vec);
    let mut stream = connect_with_alpn(edge, "mqtt.localhost", &authority, &["x-amzn-mqtt-ca", "mqtt"]).await;
    assert_eq!(agreed(&stream).unwrap(), b"mqtt");
    assert!(echoes(&mut stream, 1).await);
    let refused =
        connect_tls(edge, "mqtt.localhost", authority.client(&["h2"], TLS_1_2_AND_1_3)).await.unwrap_err();
    assert!(refused.to_string().contains("NoApplicationProtocol"), "{refused}");
    let mut stream = connect_with_alpn(edge, "any.localhost", &authority, &["h2", "mqtt"]).await;
    assert_eq!(agreed(&stream), None);
    assert!(echoes(&mut stream, 2).await);
}

/// The TLS server name selects the app, and with it the protocol inside TLS.
#[tokio::test]
async fn apps_with_and_without_http_share_a_tls_port_of_the_shared_address() {
    let http = Server::with_handler(|_| text(200, "hello")).await;
    let bytes = Server::echoing().await;
    for http_first in [true, false] {
        let (mut cluster, authority) = cluster_with_certificates(&["iad"], |_| {});
        let web = service("", "").replace(r#"["tls"]"#, r#"["tls","http"]"#);
        let apps = [("web", http.address, web), ("bytes", bytes.address, service("", ""))];
        let apps: Vec<_> = if http_first { apps.into() } else { apps.into_iter().rev().collect() };
        for (name, address, service) in apps {
            let app = cluster.app(name);
            cluster.machine(0, app, address, &service);
        }
        cluster.publish();
        let edge = cluster.map_shared(0, 8883).await;
        let mut stream = connect_with_alpn(edge, "bytes.localhost", &authority, &[]).await;
        assert!(echoes(&mut stream, b'G').await);
        let mut stream = connect_with_alpn(edge, "web.localhost", &authority, &[]).await;
        let head = b"GET / HTTP/1.1\r\nhost: web.localhost\r\nconnection: close\r\n\r\n";
        stream.write_all(head).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
    }
}

/// Connections above the concurrency limit wait in the queue, as for raw TCP.
#[tokio::test]
async fn tls_connection_above_the_hard_limit_waits_until_another_one_ends() {
    let one = r#""concurrency":{"type":"connections","hard_limit":1},"#;
    for node in [0, 1] {
        let server = Server::echoing().await;
        let (mut cluster, authority) = cluster_with_certificates(&["iad", "lhr"], |_| {});
        let app = cluster.app("hello");
        let machine = cluster.machine(node, app, server.address, &service(one, ""));
        cluster.publish();
        let edge = cluster.map_shared(0, 8883).await;
        let mut first = connect_with_alpn(edge, "hello.localhost", &authority, &[]).await;
        assert!(echoes(&mut first, 1).await);
        let mut second = connect_with_alpn(edge, "hello.localhost", &authority, &[]).await;
        second.write_u8(2).await.unwrap();
        eventually("the second connection is queued", || waiting(&cluster, 0) == 1).await;
        assert_eq!(cluster.in_flight(machine), 1);
        drop(first);
        assert_eq!(second.read_u8().await.unwrap(), 2, "node {node}");
    }
}

#[tokio::test]
async fn drain_waits_for_tls_connections_and_closes_them_at_its_deadline() {
    let server = Server::echoing().await;
    let (mut cluster, authority) = cluster_with_certificates(&["iad", "lhr"], |_| {});
    let app = cluster.app("hello");
    let machine = cluster.machine(1, app, server.address, &service("", ""));
    cluster.publish();
    let edge = cluster.map_shared(0, 8883).await;
    let mut client = connect_with_alpn(edge, "hello.localhost", &authority, &[]).await;
    assert!(echoes(&mut client, 1).await);
    let near = cluster.nodes[0].edge.clone();
    let mut drain = pin!(near.drain(Duration::from_secs(2)));
    tokio::select! {
        biased;
        left = &mut drain => panic!("the drain ended at once with {left} open connections"),
        echoed = echoes(&mut client, 2) => assert!(echoed),
    }
    assert_eq!(drain.await, 1);
    assert!(!matches!(client.read(&mut [0; 1]).await, Ok(1..)));
    eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
}

/// A connection that remained open after the Machine is suspended would hang, as for raw TCP.
#[tokio::test]
async fn tls_connection_closes_when_its_machine_is_suspended() {
    let server = Server::echoing().await;
    let (mut cluster, authority) = cluster_with_certificates(&["iad"], |_| {});
    let app = cluster.app("hello");
    let machine = cluster.machine(0, app, server.address, &service("", ""));
    cluster.publish();
    let mut client =
        connect_with_alpn(cluster.map_shared(0, 8883).await, "hello.localhost", &authority, &[]).await;
    assert!(echoes(&mut client, 1).await);
    cluster.change(machine, |machine| machine.state = MachineState::Suspended);
    cluster.publish_local();
    assert!(!matches!(client.read(&mut [0; 1]).await, Ok(1..)));
    eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
}
