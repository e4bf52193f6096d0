//! The app that a public address and port lead to.

use std::net::SocketAddr;

use skein_model::facts::Command;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::backend::{Server, get, send_raw, text};
use crate::cluster::{HTTP, TestCluster};
use crate::tls::{TLS_1_2_AND_1_3, cluster_with_certificates, connect_tls};

fn service(port: u16, handlers: &str) -> String {
    format!(r#"{{"internal_port":8080,"ports":[{{"port":{port},"handlers":[{handlers}]}}]}}"#)
}

fn request(host: &str) -> Vec<u8> {
    format!("GET / HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n").into_bytes()
}

/// Clients connect to an address of the node itself, or to an address to which a router forwards a
/// public one.
#[tokio::test]
async fn address_outside_the_pools_is_treated_as_the_shared_address() {
    let server =
        Server::with_handler(|request| text(200, request.header("x-forwarded-for").unwrap().to_owned()))
            .await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("web");
    let port = skein_testing::unused_address().port();
    cluster.machine(0, app, server.address, &service(port, r#""http""#));
    cluster.publish();
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let edge = &cluster.nodes[0].edge;
    assert_eq!(edge.listening(port).await, None);
    edge.listen(address).await.unwrap();
    assert_eq!(edge.listening(port).await, Some(address));
    edge.listen(address).await.expect("listening on an address twice is allowed");
    let response = send_raw(address, &request("web.localhost")).await;
    assert!(response.contains("200 OK") && response.ends_with("127.0.0.1, 203.0.113.1"), "{response}");
    assert!(
        send_raw(address, &request("nobody.localhost")).await.contains(" 404 "),
        "the host name selects the app"
    );
}

/// On the shared address, the host name selects the app, regardless of the order in which the apps
/// were created.
#[tokio::test]
async fn http_and_tls_apps_share_a_port_of_the_shared_address() {
    let clear = Server::with_handler(|_| text(200, "clear")).await;
    let secure = Server::with_handler(|_| text(200, "secure")).await;
    let bytes = Server::echoing().await;
    for order in [[0, 1, 2], [1, 2, 0], [2, 0, 1]] {
        let (mut cluster, authority) = cluster_with_certificates(&["iad"], |_| {});
        let apps = [
            ("clear", clear.address, service(8443, r#""http""#)),
            ("secure", secure.address, service(8443, r#""tls","http""#)),
            ("bytes", bytes.address, service(8443, "")),
        ];
        for (name, address, service) in order.map(|index| &apps[index]) {
            let app = cluster.app(name);
            cluster.machine(0, app, *address, service);
        }
        cluster.publish();
        let edge = cluster.map_shared(0, 8443).await;
        let answer = send_raw(edge, &request("clear.localhost")).await;
        assert!(answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("clear"), "{answer}");
        for (other, reason) in [("secure.localhost", "not-https"), ("bytes.localhost", "no-service")] {
            let answer = send_raw(edge, &request(other)).await;
            assert!(answer.contains(&format!("skein-error: {reason}")), "{other}: {answer}");
        }
        let mut stream =
            connect_tls(edge, "secure.localhost", authority.client(&[], TLS_1_2_AND_1_3)).await.unwrap();
        stream.write_all(&request("secure.localhost")).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("secure"), "{answer}");
        for other in ["clear.localhost", "bytes.localhost"] {
            let refused = connect_tls(edge, other, authority.client(&[], TLS_1_2_AND_1_3)).await.unwrap_err();
            assert!(refused.to_string().contains("UnrecognisedName"), "{other}: {refused}");
        }
        // A client that closes its connection without sending anything.
        TcpStream::connect(edge).await.unwrap().shutdown().await.unwrap();
    }
}

async fn is_closed_at_once(edge: SocketAddr) -> bool {
    let mut client = TcpStream::connect(edge).await.unwrap();
    // The connection is closed or reset.
    !matches!(client.read(&mut [0; 8]).await, Ok(1..))
}

#[tokio::test]
async fn machine_is_reachable_only_through_the_ports_of_its_services() {
    let server = Server::with_handler(|_| text(200, "ok")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(1, app, server.address, HTTP);
    let dedicated = cluster.dedicated(app);
    cluster.publish();
    for node in [0, 1] {
        assert_eq!(get(cluster.map(node, dedicated, 80).await, "/").await.status, 200);
        for port in [8080, 81, 65535] {
            assert!(is_closed_at_once(cluster.map(node, dedicated, port).await).await, "{port}");
            assert!(is_closed_at_once(cluster.map_shared(node, port).await).await, "{port}");
        }
        // An address of the pool that is not allocated.
        assert!(is_closed_at_once(cluster.map(node, "198.51.100.200".parse().unwrap(), 80).await).await);
    }
    assert_eq!(server.requests().len(), 2);
}

#[tokio::test]
async fn released_address_leads_to_no_app_even_on_open_connections() {
    let server = Server::with_handler(|_| text(200, "ok")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, HTTP);
    let dedicated = cluster.dedicated(app);
    cluster.publish();
    let edges = [cluster.map(0, dedicated, 80).await, cluster.map(1, dedicated, 80).await];
    let mut open = TcpStream::connect(edges[1]).await.unwrap();
    let keep_alive_request = b"GET / HTTP/1.1\r\nhost: hello.localhost\r\n\r\n";
    open.write_all(keep_alive_request).await.unwrap();
    let mut answer = vec![0; 12];
    open.read_exact(&mut answer).await.unwrap();
    assert_eq!(answer, b"HTTP/1.1 200");
    cluster.apply(Command::Release { app, ip: dedicated });
    cluster.publish();
    for edge in edges {
        assert!(is_closed_at_once(edge).await);
    }
    open.write_all(&request("hello.localhost")).await.unwrap();
    let mut response = String::new();
    open.read_to_string(&mut response).await.unwrap();
    assert!(
        response.contains("HTTP/1.1 404 ") && response.contains("skein-error: unknown-host"),
        "{response}"
    );
    // The app's shared address continues to work.
    assert_eq!(get(cluster.map_shared(1, 80).await, "/").await.status, 200);
    // The next app that gets the address also gets its clients.
    let next = cluster.app("next");
    let other = Server::with_handler(|_| text(200, "next")).await;
    cluster.machine(0, next, other.address, HTTP);
    assert_eq!(cluster.dedicated(next), dedicated);
    cluster.publish();
    assert_eq!(get(edges[0], "/").await.text(), "next");
}
