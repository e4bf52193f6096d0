//! A port of the shared addresses that one app has claimed, where the names of all apps arrive.

use std::net::SocketAddr;

use skein_model::facts::{Command, NEWEST_LEVEL};
use skein_model::service::PublicPort;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::backend::{Server, send_raw, text};
use crate::cluster::TestCluster;

const RAW: &str = r#"{"internal_port":7,"ports":[{"port":8080}]}"#;
const HTTP: &str = r#"{"internal_port":7,"ports":[{"port":8080,"handlers":["http"]}]}"#;

/// `hello` has claimed the port, and `other` has an HTTP service there. Both are at `machine`.
async fn edge_with_claim(machine: SocketAddr, service: &str) -> (TestCluster, SocketAddr) {
    let mut cluster = TestCluster::new(&["iad"]);
    cluster.apply(Command::RaiseLevel { level: NEWEST_LEVEL });
    let [app, other] = ["hello", "other"].map(|name| cluster.app(name));
    cluster.machine(0, app, machine, service);
    cluster.machine(0, other, machine, HTTP);
    cluster.apply(Command::ClaimPorts { app, ports: [PublicPort::Tcp(8080)].into() });
    cluster.publish();
    let edge = cluster.map_shared(0, 8080).await;
    (cluster, edge)
}

fn request(host: &str) -> String {
    format!("GET / HTTP/1.1\r\ncookie: session=1\r\nhost: {host}\r\nconnection: close\r\n\r\n")
}

#[tokio::test]
async fn request_under_the_name_of_another_app_reaches_no_machine() {
    for (service, refusal) in [(RAW, "421"), (HTTP, "404")] {
        let server = Server::with_handler(|_| text(200, "hello")).await;
        let (_cluster, edge) = edge_with_claim(server.address, service).await;
        for host in ["other.localhost:8080", "OTHER.localhost."] {
            let answer = send_raw(edge, request(host).as_bytes()).await;
            let (head, body) = answer.split_once("\r\n\r\n").unwrap();
            assert!(head.starts_with(&format!("HTTP/1.1 {refusal} ")), "{answer}");
            assert!(head.contains(&format!("content-length: {}", body.len())), "{answer}");
        }
        assert!(server.requests().is_empty());
        let answer = send_raw(edge, request("hello.localhost:8080").as_bytes()).await;
        assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    }
}

#[tokio::test]
async fn other_protocols_and_names_pass_in_any_pieces() {
    let server = Server::echoing().await;
    let (_cluster, edge) = edge_with_claim(server.address, RAW).await;
    let conversations: [&[&str]; 3] =
        [&["G", "ET /key", "\r\n"], &["GET / HTTP/1.1\r\nhost: 192.0.2.1\r\n", "\r\n"], &["\0\x01"]];
    for pieces in conversations {
        let mut client = TcpStream::connect(edge).await.unwrap();
        for piece in pieces {
            client.write_all(piece.as_bytes()).await.unwrap();
            let mut echo = vec![0; piece.len()];
            client.read_exact(&mut echo).await.unwrap();
            assert_eq!(echo, piece.as_bytes());
        }
    }
}

#[tokio::test]
async fn server_may_speak_first_but_gives_no_response_before_the_host_is_known() {
    let machine = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (_cluster, edge) = edge_with_claim(machine.local_addr().unwrap(), RAW).await;
    let greet = async |greeting: &str| {
        let client = TcpStream::connect(edge).await.unwrap();
        let (mut server, _) = machine.accept().await.unwrap();
        server.write_all(greeting.as_bytes()).await.unwrap();
        (client, server)
    };
    let (mut client, _server) = greet("220 mail\r\n").await;
    assert_eq!(client.read_u8().await.unwrap(), b'2');

    for (host, status) in [("other.localhost", "HTTP/1.1 421"), ("hello.localhost", "HTTP/1.1 200")] {
        let (mut client, mut server) = greet("HTTP/1.1 200 OK\r\nset-cookie: a=b\r\n\r\n").await;
        let request = request(host);
        let (method, rest) = request.split_at(1);
        client.write_all(method.as_bytes()).await.unwrap();
        // The edge has now had its turn with the response.
        server.read_u8().await.unwrap();
        for byte in rest.bytes() {
            client.write_u8(byte).await.unwrap();
        }
        let mut answer = [0; 12];
        client.read_exact(&mut answer).await.unwrap();
        assert_eq!(answer, status.as_bytes());
    }
}
