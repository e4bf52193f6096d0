//! Request and response headers, the app that a host name selects, and the proxy's own responses.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::backend::{Server, get, read_head, request, send, send_raw, text};
use crate::cluster::{HTTP, TestCluster};

/// A cluster with a node in each region, and an app with one Machine on the node with index `node`.
async fn cluster_with_hello_app(regions: &[&str], node: usize) -> (TestCluster, Server) {
    let server = Server::with_handler(|_| text(200, "hello")).await;
    let mut cluster = TestCluster::new(regions);
    let app = cluster.app("hello");
    cluster.machine(node, app, server.address, HTTP);
    cluster.publish();
    (cluster, server)
}

/// The Machine is on the edge's node or on another one.
#[tokio::test]
async fn proxy_headers_are_added_for_the_machine_and_the_client() {
    for node in [0, 1] {
        let (cluster, server) = cluster_with_hello_app(&["iad", "lhr"], node).await;
        let edge = cluster.map_shared(0, 80).await;
        let mut client_request = request("GET", "/a/b?c=d", "");
        for (name, value) in [
            ("x-mine", "1"),
            ("fly-client-ip", "6.6.6.6"),
            ("fly-replay-src", "instance=forged"),
            ("connection", "x-secret"),
            ("x-secret", "2"),
            ("x-forwarded-for", "192.0.2.7"),
        ] {
            client_request.headers_mut().insert(name, value.parse().unwrap());
        }
        let response = send(edge, client_request).await;
        assert_eq!((response.status, response.text()), (200, "hello"));
        let received = &server.requests()[0];
        assert_eq!(received.target, "/a/b?c=d");
        assert_eq!(received.header("host"), Some("hello.localhost"));
        assert_eq!(received.header("fly-client-ip"), Some("127.0.0.1"));
        assert_eq!(received.header("fly-forwarded-port"), Some("80"));
        assert_eq!(received.header("fly-region"), Some("iad"));
        assert_eq!(received.header("x-forwarded-for"), Some("192.0.2.7, 127.0.0.1, 203.0.113.1"));
        assert_eq!(received.header("x-forwarded-proto"), Some("http"));
        assert_eq!(received.header("via"), Some("1.1 skein"));
        assert_eq!(received.header("x-mine"), Some("1"));
        assert!(received.header("x-request-start").unwrap().starts_with("t="));
        for removed in ["traceparent", "fly-replay-src", "x-secret", "connection", "transfer-encoding"] {
            assert_eq!(received.header(removed), None, "{removed}");
        }
        let id = response.header("fly-request-id").unwrap();
        assert!(id.ends_with("-iad"));
        assert_eq!(received.header("fly-request-id"), Some(id));
        assert!(response.header("server").unwrap().starts_with("Skein/"));
        assert_eq!(response.header("via"), Some("1.1 skein"));
    }
}

/// The test `test_traceparent_duplicated` of W3C Trace Context.
#[tokio::test]
async fn machine_gets_no_trace_context_if_the_client_sends_two() {
    for node in [0, 1] {
        let (cluster, server) = cluster_with_hello_app(&["iad", "lhr"], node).await;
        let mut client_request = request("GET", "/", "");
        for trace in ["12345678901234567890123456789011", "12345678901234567890123456789012"] {
            let context = format!("00-{trace}-1234567890123456-01");
            client_request.headers_mut().append("traceparent", context.parse().unwrap());
        }
        client_request.headers_mut().insert("tracestate", "foo=1".parse().unwrap());
        assert_eq!(send(cluster.map_shared(0, 80).await, client_request).await.status, 200);
        let received = &server.requests()[0];
        assert_eq!(received.header("traceparent"), None, "on node {node}");
        assert_eq!(received.header("tracestate"), None);
    }
}

#[tokio::test]
async fn unknown_host_is_404_on_the_shared_address_but_not_on_a_dedicated_one() {
    let (mut cluster, server) = cluster_with_hello_app(&["iad"], 0).await;
    let app = cluster.app("other");
    cluster.machine(0, app, server.address, HTTP);
    let dedicated = cluster.dedicated(app);
    cluster.publish();
    let shared = cluster.map_shared(0, 80).await;
    for host in ["nothing.localhost", "hello.example.com", "localhost", "hello.localhost.evil"] {
        let mut client_request = request("GET", "/", "");
        client_request.headers_mut().insert("host", host.parse().unwrap());
        let response = send(shared, client_request).await;
        assert_eq!((response.status, response.header("skein-error")), (404, Some("unknown-host")), "{host}");
        assert!(response.text().contains("skein apps list"), "{}", response.text());
    }
    let mut client_request = request("GET", "/", "");
    client_request.headers_mut().insert("host", "www.example.com".parse().unwrap());
    let response = send(cluster.map(0, dedicated, 80).await, client_request).await;
    assert_eq!(response.status, 200);
}

#[tokio::test]
async fn port_without_a_service_is_closed_or_404_if_another_app_uses_it() {
    let (mut cluster, server) = cluster_with_hello_app(&["iad"], 0).await;
    let get = b"GET / HTTP/1.1\r\nhost: hello.localhost\r\nconnection: close\r\n\r\n";
    assert_eq!(send_raw(cluster.map_shared(0, 81).await, get).await, "");
    assert!(send_raw(cluster.map_shared(0, 80).await, get).await.starts_with("HTTP/1.1 200"));
    // Another app serves this port, but the app named by the host has no service on it.
    let tls = r#"{"internal_port":1,"ports":[{"port":443,"handlers":["http","tls"]}]}"#;
    let app = cluster.app("secure");
    cluster.machine(0, app, server.address, tls);
    cluster.publish();
    let answer = send_raw(cluster.map_shared(0, 443).await, get).await;
    assert!(answer.starts_with("HTTP/1.1 404") && answer.contains("skein-error: no-service"), "{answer}");
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn stopped_machine_is_pr01_with_retry_after_as_text_or_json() {
    let (mut cluster, server) = cluster_with_hello_app(&["iad"], 0).await;
    let edge = cluster.map_shared(0, 80).await;
    assert_eq!(get(edge, "/").await.status, 200);
    cluster.change(skein_model::MachineId::from_bits(1), |machine| {
        machine.state = skein_model::machine::MachineState::Stopped;
    });
    cluster.publish();
    let response = get(edge, "/").await;
    assert_eq!((response.status, response.header("skein-error")), (503, Some("PR01")));
    assert_eq!(response.header("retry-after"), Some("1"));
    assert!(response.text().contains(response.header("fly-request-id").unwrap()));
    let mut client_request = request("GET", "/", "");
    client_request.headers_mut().insert("accept", "application/json".parse().unwrap());
    let response = send(edge, client_request).await;
    let json: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
    assert_eq!(json["error"], "PR01");
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn malformed_request_heads_are_refused() {
    let (cluster, server) = cluster_with_hello_app(&["iad"], 0).await;
    let edge = cluster.map_shared(0, 80).await;
    let head = "POST / HTTP/1.1\r\nhost: hello.localhost\r\n";
    for bad in [
        format!("{head}content-length: 3\r\ncontent-length: 4\r\n\r\nabcd"),
        format!("{head}content-length: +3\r\n\r\nabc"),
        format!("{head}x: a\r\n b\r\n\r\n"),
        format!("{head}x: a\0b\r\n\r\n"),
        format!("{head}x: {}\r\n\r\n", "a".repeat(100_000)),
        "GET / HTTP/1.1\r\nhost: hello.localhost\r\nhost: hello.localhost\r\n\r\n".to_owned(),
        "GET / HTTP/1.1\r\n\r\n".to_owned(),
        "CONNECT hello.localhost:80 HTTP/1.1\r\nhost: hello.localhost\r\n\r\n".to_owned(),
        "garbage HTTP/1.1\r\n\r\n".to_owned(),
    ] {
        let answer = send_raw(edge, bad.as_bytes()).await;
        let refused =
            ["HTTP/1.1 400", "HTTP/1.1 405", "HTTP/1.1 431"].iter().any(|status| answer.starts_with(status));
        let start: String = bad.chars().take(120).collect();
        assert!(refused, "{start:?} got {answer:?}");
    }
    assert!(server.requests().is_empty(), "{:?}", server.requests());
    assert_eq!(get(edge, "/").await.status, 200);
}

#[tokio::test]
async fn http_1_1_keeps_the_connection_open_and_http_1_0_closes_it() {
    let (cluster, server) = cluster_with_hello_app(&["iad"], 0).await;
    let edge = cluster.map_shared(0, 80).await;
    let pipelined_requests = b"GET /1 HTTP/1.1\r\nhost: hello.localhost\r\n\r\nGET /2 HTTP/1.1\r\nhost: hello.localhost\r\nconnection: close\r\n\r\n";
    let answer = send_raw(edge, pipelined_requests).await;
    assert_eq!(answer.matches("HTTP/1.1 200").count(), 2, "{answer}");
    let answer = send_raw(edge, b"GET /3 HTTP/1.0\r\nhost: hello.localhost\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.0 200") || answer.starts_with("HTTP/1.1 200"), "{answer}");
    assert!(answer.contains("via: 1.0 skein"), "{answer}");
    assert_eq!(server.requests().len(), 3);
}

/// An app that ignores `Expect` waits for the body, so the edge sends `100 Continue` after a second.
#[tokio::test]
async fn client_gets_100_continue_only_if_a_machine_waits_for_the_body() {
    for node in [0, 1] {
        let (cluster, server) = cluster_with_hello_app(&["iad", "lhr"], node).await;
        let edge = cluster.map_shared(0, 80).await;
        let head = |host: &str| {
            format!(
                "POST / HTTP/1.1\r\nhost: {host}\r\nexpect: 100-continue\r\nconnection: close\r\ncontent-length: 5\r\n\r\n"
            )
        };
        let mut client = TcpStream::connect(edge).await.unwrap();
        client.write_all(head("hello.localhost").as_bytes()).await.unwrap();
        assert_eq!(read_head(&mut client).await.unwrap(), "HTTP/1.1 100 Continue\r\n\r\n", "node {node}");
        client.write_all(b"later").await.unwrap();
        assert!(read_head(&mut client).await.unwrap().starts_with("HTTP/1.1 200"));
        let received = &server.requests()[0];
        assert_eq!((&received.body[..], received.header("expect")), (&b"later"[..], Some("100-continue")));
        let answer = send_raw(edge, head("nobody.localhost").as_bytes()).await;
        assert!(answer.starts_with("HTTP/1.1 404"), "{answer}");
        assert_eq!(server.requests().len(), 1);
    }
}

/// RFC 9110 section 10.1.1: the client sends the body after `100 Continue`, and not after a final status.
#[tokio::test]
async fn app_decides_about_100_continue() {
    for node in [0, 1] {
        let server = Server::with_connections(|mut stream, _| {
            Box::pin(async move {
                while let Some(head) = read_head(&mut stream).await {
                    if head.contains("authorization: yes") {
                        stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await.unwrap();
                        let mut body = [0; 5];
                        stream.read_exact(&mut body).await.unwrap();
                        assert_eq!(&body, b"later");
                        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
                    } else {
                        stream.write_all(b"HTTP/1.1 401 No\r\ncontent-length: 2\r\n\r\nno").await.unwrap();
                    }
                }
            })
        })
        .await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, server.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        for (word, first) in [("yes", "HTTP/1.1 100"), ("no", "HTTP/1.1 401")] {
            let mut client = TcpStream::connect(edge).await.unwrap();
            let head = format!(
                "POST / HTTP/1.1\r\nhost: hello.localhost\r\nauthorization: {word}\r\nexpect: 100-Continue\r\n\
                 content-length: 5\r\n\r\n"
            );
            client.write_all(head.as_bytes()).await.unwrap();
            assert!(read_head(&mut client).await.unwrap().starts_with(first), "node {node}, {word}");
            if word == "yes" {
                client.write_all(b"later").await.unwrap();
                assert!(read_head(&mut client).await.unwrap().starts_with("HTTP/1.1 200"));
            }
        }
    }
}

#[tokio::test]
async fn force_https_redirects_to_the_same_host_and_path() {
    let server = Server::with_handler(|_| text(200, "")).await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    let services = r#"{"internal_port":1,"ports":[{"port":80,"handlers":["http"],"force_https":true}]}"#;
    cluster.machine(0, app, server.address, services);
    cluster.publish();
    let response = get(cluster.map_shared(0, 80).await, "/x?y=z").await;
    assert_eq!((response.status, response.header("location")), (301, Some("https://hello.localhost/x?y=z")));
    assert!(server.requests().is_empty());
}

/// The options belong to the port that the client connected to.
#[tokio::test]
async fn response_options_change_headers_and_pristine_keeps_those_of_the_app() {
    const SERVICES: &str = r#"{"internal_port":8080,"concurrency":{"type":"requests"},"ports":[
        {"port":80,"handlers":["http"],"http_options":{"response":{"headers":
            {"x-one":"1","x-list":["2","3"],"x-gone":false,"x-both":"added","server":false}}}},
        {"port":81,"handlers":["http"],"http_options":{"response":{"pristine":true}}}]}"#;
    let server = Server::with_handler(|_| {
        let mut response = text(200, "hello");
        for (name, value) in [
            ("server", "mine"),
            ("via", "1.1 mine"),
            ("fly-request-id", "mine"),
            ("fly-cache-status", "MISS"),
            ("x-gone", "here"),
            ("x-both", "app"),
            ("fly-replay-cache", "/x"),
        ] {
            response.headers_mut().insert(name, value.parse().unwrap());
        }
        response
    })
    .await;
    for node in [0, 1] {
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, server.address, SERVICES);
        cluster.publish();
        let response = get(cluster.map_shared(0, 80).await, "/").await;
        let all = |name: &str| {
            let values = response.headers.get_all(name).iter().map(|value| value.to_str().unwrap());
            values.collect::<Vec<_>>().join("|")
        };
        assert_eq!(
            (all("x-one"), all("x-list"), all("x-both")),
            ("1".into(), "2|3".into(), "app|added".into())
        );
        assert_eq!((all("x-gone"), all("server")), (String::new(), String::new()));
        assert_eq!(all("via"), "1.1 mine|1.1 skein");
        assert!(all("fly-request-id").ends_with("-iad"));
        let response = get(cluster.map_shared(0, 81).await, "/").await;
        for (name, value) in [
            ("server", "mine"),
            ("via", "1.1 mine"),
            ("fly-request-id", "mine"),
            ("fly-cache-status", "MISS"),
        ] {
            let values: Vec<_> = response.headers.get_all(name).iter().collect();
            assert_eq!(values, [value], "{name} on node {node}");
        }
        assert!(response.header("x-gone").is_some());
        // `fly-replay-cache` is an instruction to the proxy, so clients never get it.
        assert_eq!(response.header("fly-replay-cache"), None);
    }
}

/// A loop exists when an app sends a request to itself through the proxy. Each pass adds an entry
/// to `Via`.
#[tokio::test]
async fn request_that_passed_the_proxy_four_times_is_508() {
    let (cluster, server) = cluster_with_hello_app(&["iad"], 0).await;
    let edge = cluster.map_shared(0, 80).await;
    for (via, status) in [
        ("1.1 skein, 1.1 skein, 2 skein", 200),
        ("1.1 skein, 1.1 skein, 1.1 skein, 1.1 skein", 508),
        ("1.1 skein, 1.1 other, 1.1 other, 1.1 other, 1.1 other", 200),
    ] {
        let mut request = request("GET", "/", "");
        request.headers_mut().insert("via", via.parse().unwrap());
        let response = send(edge, request).await;
        assert_eq!(
            (response.status, response.header("skein-error")),
            (status, (status == 508).then_some("loop")),
            "{via}"
        );
    }
    assert_eq!(server.requests().len(), 2);
}

#[tokio::test]
async fn metrics_count_responses_and_connections_per_app() {
    let (cluster, _server) = cluster_with_hello_app(&["iad"], 0).await;
    let edge = cluster.map_shared(0, 80).await;
    get(edge, "/").await;
    let metrics = cluster.nodes[0].edge.metrics().text();
    let labels = "app=\"hello\",region=\"iad\",host=\"iad-1\"";
    for line in [
        format!("fly_edge_http_responses_count{{{labels},status=\"200\"}} 1"),
        format!("fly_edge_http_response_time_seconds_count{{{labels},status=\"200\"}} 1"),
        format!("fly_edge_tcp_connects_count{{{labels}}} 1"),
        format!("fly_app_concurrency{{{labels},instance=\"00000000000001\"}} 0"),
        format!("fly_app_http_responses_count{{{labels},instance=\"00000000000001\",status=\"200\"}} 1"),
        format!(
            "fly_app_http_response_time_seconds_count{{{labels},instance=\"00000000000001\",status=\"200\"}} 1"
        ),
        format!("fly_app_connect_time_seconds_count{{{labels},instance=\"00000000000001\"}} 1"),
        format!("fly_app_tcp_connects_count{{{labels},instance=\"00000000000001\"}} 1"),
        format!("fly_app_tcp_disconnects_count{{{labels},instance=\"00000000000001\"}} 0"),
        format!("fly_instance_up{{{labels},instance=\"00000000000001\"}} 1"),
    ] {
        assert!(metrics.contains(&line), "{line} is missing in\n{metrics}");
    }
}
