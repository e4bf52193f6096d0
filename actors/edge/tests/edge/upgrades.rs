//! WebSocket connections and other HTTP/1.1 upgrades through the proxy.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use skein_edge::protocol::websocket::{GOING_AWAY, SERVICE_RESTART, close_frame};
use skein_model::MachineId;
use skein_model::machine::MachineState;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::backend::{Server, get, read_head, replay, text};
use crate::cluster::{HTTP, TestCluster, eventually};
use crate::drain::start_drain;
use crate::grpc::H2C;

const UPGRADE_REQUEST: &str = "GET /chat HTTP/1.1\r\nhost: hello.localhost\r\nconnection: keep-alive, Upgrade\r\nupgrade: websocket\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
const UPGRADE_RESPONSE: &str = "HTTP/1.1 101 Switching Protocols\r\nconnection: Upgrade\r\nupgrade: websocket\r\nsec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";

/// A WebSocket frame that the Machine sends together with its 101 response.
const FIRST_FRAME: &[u8] = b"\x81\x05hello";

/// A server that accepts upgrades, echoes all bytes, and sends "bye" after the client has closed
/// its sending side. Requests without an upgrade get status 200.
async fn echo() -> Server {
    Server::with_connections(|mut stream, _| {
        Box::pin(async move {
            while let Some(head) = read_head(&mut stream).await {
                if !head.contains("upgrade: ") {
                    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nplain").await.unwrap();
                    continue;
                }
                assert!(
                    head.contains("connection: upgrade\r\n") && head.contains("upgrade: websocket\r\n"),
                    "{head}"
                );
                assert!(head.contains("fly-request-id: "), "{head}");
                stream.write_all(&[UPGRADE_RESPONSE.as_bytes(), FIRST_FRAME].concat()).await.unwrap();
                let (mut reader, mut writer) = stream.split();
                // A connection that the proxy aborts fails in both directions.
                let _cut_off = tokio::io::copy(&mut reader, &mut writer).await;
                let _gone = writer.write_all(b"bye").await;
                return;
            }
        })
    })
    .await
}

async fn cluster(
    regions: &[&str],
    node: usize,
    server: SocketAddr,
    services: &str,
) -> (TestCluster, SocketAddr, MachineId) {
    let mut cluster = TestCluster::new(regions);
    let app = cluster.app("hello");
    let machine = cluster.machine(node, app, server, services);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    (cluster, edge, machine)
}

async fn expect_bytes(stream: &mut TcpStream, bytes: &[u8]) {
    let mut read = vec![0; bytes.len()];
    let reading = tokio::time::timeout(Duration::from_secs(20), stream.read_exact(&mut read)).await;
    reading.expect("no data arrived within 20 seconds").unwrap();
    assert_eq!(String::from_utf8_lossy(&read), String::from_utf8_lossy(bytes));
}

async fn read_rest(stream: &mut TcpStream) -> Vec<u8> {
    let mut rest = Vec::new();
    let reading = tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut rest)).await;
    reading.expect("the connection stays open").unwrap();
    rest
}

/// Opens an upgraded connection and reads the frame that came with the 101 response.
async fn open_upgraded(edge: SocketAddr) -> TcpStream {
    let mut client = TcpStream::connect(edge).await.unwrap();
    client.write_all(UPGRADE_REQUEST.as_bytes()).await.unwrap();
    let head = read_head(&mut client).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
    expect_bytes(&mut client, FIRST_FRAME).await;
    client
}

#[tokio::test]
async fn upgraded_connection_is_proxied_without_loss_and_can_be_half_closed() {
    for node in [0, 1] {
        let server = echo().await;
        let (cluster, edge, machine) = cluster(&["iad", "lhr"], node, server.address, HTTP).await;
        let mut client = TcpStream::connect(edge).await.unwrap();
        // The client sends data before the 101 response.
        client.write_all(format!("{UPGRADE_REQUEST}early").as_bytes()).await.unwrap();
        let head = read_head(&mut client).await.unwrap();
        assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
        for header in [
            "connection: upgrade\r\n",
            "upgrade: websocket\r\n",
            "sec-websocket-accept: ",
            "via: 1.1 skein\r\n",
        ] {
            assert!(head.contains(header), "{header} is missing in {head}");
        }
        assert!(!head.contains("content-length") && !head.contains("transfer-encoding"), "{head}");
        expect_bytes(&mut client, &[FIRST_FRAME, b"early"].concat()).await;
        let large = vec![b'x'; 300_000];
        let (mut reader, mut writer) = client.split();
        let mut back = vec![0; large.len()];
        let (sent, read) = tokio::join!(writer.write_all(&large), reader.read_exact(&mut back));
        sent.unwrap();
        read.unwrap();
        assert!(back == large);
        assert_eq!(cluster.in_flight(machine), 1, "an upgraded connection holds its slot");
        let open = if node == 0 { 1 } else { 2 };
        let all: usize = cluster.nodes.iter().map(|node| node.edge.counts().open).sum();
        assert_eq!(all, open, "the connection is counted at each node that it passes");
        client.shutdown().await.unwrap();
        assert_eq!(read_rest(&mut client).await, b"bye");
        eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
        eventually("all connections are closed", || {
            cluster.nodes.iter().all(|node| node.edge.counts().open == 0)
        })
        .await;
        let metrics = cluster.nodes[0].edge.metrics().text();
        assert!(metrics.contains("skein_edge_cut_off_count{region=\"iad\",host=\"iad-1\"} 0"), "{metrics}");
    }
}

const TWO_LENGTHS: &str =
    "POST / HTTP/1.1\r\nhost: hello.localhost\r\ncontent-length: 3\r\ncontent-length: 3\r\n\r\nabc";

/// The check for repeated `Content-Length` fields applies only to HTTP requests, not to the bytes
/// of an upgraded connection.
#[tokio::test]
async fn repeated_content_length_is_allowed_only_after_an_upgrade() {
    let server = echo().await;
    let (_cluster, edge, _) = cluster(&["iad"], 0, server.address, HTTP).await;
    let mut stream = open_upgraded(edge).await;
    stream.write_all(TWO_LENGTHS.as_bytes()).await.unwrap();
    expect_bytes(&mut stream, TWO_LENGTHS.as_bytes()).await;
    // A client that sends data before the 101 response gets all bytes through unchanged, or none of
    // them.
    let mut stream = TcpStream::connect(edge).await.unwrap();
    stream.write_all(&[UPGRADE_REQUEST, TWO_LENGTHS].concat().into_bytes()).await.unwrap();
    let answer = String::from_utf8(read_rest(&mut stream).await).unwrap();
    assert!(!answer.contains("content-length") && !answer.contains(" 400 "), "{answer}");
    // When the server declines the upgrade, the connection continues with HTTP and its checks.
    let mut stream = TcpStream::connect(edge).await.unwrap();
    let h2c_request =
        "GET / HTTP/1.1\r\nhost: hello.localhost\r\nconnection: upgrade\r\nupgrade: h2c\r\n\r\n";
    stream.write_all(h2c_request.as_bytes()).await.unwrap();
    let head = read_head(&mut stream).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    expect_bytes(&mut stream, b"plain").await;
    stream.write_all(TWO_LENGTHS.as_bytes()).await.unwrap();
    let answer = String::from_utf8(read_rest(&mut stream).await).unwrap();
    assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
}

#[tokio::test]
async fn upgrade_request_is_replayed() {
    for target in [0, 1] {
        let first = Server::with_handler(|_| replay("instance=00000000000002")).await;
        let second = echo().await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(1 - target, app, first.address, HTTP);
        cluster.machine(target, app, second.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(1 - target, 80).await;
        let mut client = open_upgraded(edge).await;
        client.write_all(b"after a replay").await.unwrap();
        expect_bytes(&mut client, b"after a replay").await;
        let received = first.requests();
        assert_eq!((received.len(), received[0].header("upgrade")), (1, Some("websocket")));
    }
}

/// Published apps send a WebSocket to another Machine with a bare 101, which need not be a valid handshake.
#[tokio::test]
async fn replay_instruction_in_a_101_response_is_followed() {
    for (node, handshake) in [(0, ""), (1, ""), (0, "connection: upgrade\r\nupgrade: websocket\r\n")] {
        let first = Server::with_connections(move |mut stream, _| {
            Box::pin(async move {
                read_head(&mut stream).await.unwrap();
                let answer = format!(
                    "HTTP/1.1 101 Switching Protocols\r\n{handshake}fly-replay: region=nrt\r\n\r\nlost"
                );
                stream.write_all(answer.as_bytes()).await.unwrap();
            })
        })
        .await;
        let second = echo().await;
        let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
        let app = cluster.app("hello");
        let source = cluster.machine(node, app, first.address, HTTP);
        cluster.machine(2, app, second.address, HTTP);
        cluster.publish();
        let mut client = open_upgraded(cluster.map_shared(node, 80).await).await;
        client.write_all(b"and on").await.unwrap();
        expect_bytes(&mut client, b"and on").await;
        let mut client = TcpStream::connect(cluster.map_shared(1 - node, 80).await).await.unwrap();
        let via_other_edge =
            UPGRADE_REQUEST.replace("host: ", &format!("fly-force-instance-id: {source}\r\nhost: "));
        client.write_all(via_other_edge.as_bytes()).await.unwrap();
        assert!(read_head(&mut client).await.unwrap().contains("sec-websocket-accept"));
        expect_bytes(&mut client, FIRST_FRAME).await;
        assert_eq!(first.connections(), 2);
        eventually("the slots of the first Machine are free", || cluster.in_flight(source) == 0).await;
    }
}

/// Fly.io's documentation says: "the application or instance receiving the requests should handle
/// the upgrade". This also holds for an instruction in a JSON body.
#[tokio::test]
async fn upgrade_is_replayed_by_json_and_by_fallback_to_the_source() {
    let first =
        Server::with_handler(|_| crate::replays::json::json(r#"{"instance": "00000000000002"}"#)).await;
    let second = echo().await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, first.address, HTTP);
    cluster.machine(1, app, second.address, HTTP);
    cluster.publish();
    let mut client = open_upgraded(cluster.map_shared(0, 80).await).await;
    client.write_all(b"over there").await.unwrap();
    expect_bytes(&mut client, b"over there").await;

    // This server replays the request, and accepts the upgrade itself after the replay has failed.
    let both = Server::with_connections(|mut stream, _| {
        Box::pin(async move {
            while let Some(head) = read_head(&mut stream).await {
                if head.contains("fly-replay-failed: ") {
                    stream.write_all(&[UPGRADE_RESPONSE.as_bytes(), FIRST_FRAME].concat()).await.unwrap();
                    let (mut reader, mut writer) = stream.split();
                    let _cut_off = tokio::io::copy(&mut reader, &mut writer).await;
                    return;
                }
                let answer = "HTTP/1.1 409 Conflict\r\nfly-replay: region=nrt;fallback=force_self\r\ncontent-length: 0\r\n\r\n";
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        })
    })
    .await;
    let (_cluster, edge, _) = self::cluster(&["iad"], 0, both.address, HTTP).await;
    let mut client = open_upgraded(edge).await;
    client.write_all(b"back here").await.unwrap();
    expect_bytes(&mut client, b"back here").await;
}

#[tokio::test]
async fn declined_upgrade_gets_a_normal_response_and_h2c_is_not_forwarded() {
    for node in [0, 1] {
        let server = Server::with_handler(|received| {
            text(200, if received.headers.contains_key("upgrade") { "asked" } else { "not asked" })
        })
        .await;
        let (_cluster, edge, _) = cluster(&["iad", "lhr"], node, server.address, HTTP).await;
        let mut client = TcpStream::connect(edge).await.unwrap();
        for (client_request, answer) in [
            (UPGRADE_REQUEST.to_owned(), "asked"),
            (UPGRADE_REQUEST.replace("websocket\r\n", "h2c\r\nhttp2-settings: AAA\r\n"), "not asked"),
            (UPGRADE_REQUEST.replace("Upgrade\r\n", "close-not\r\n"), "not asked"),
        ] {
            client.write_all(client_request.as_bytes()).await.unwrap();
            let head = read_head(&mut client).await.unwrap();
            assert!(head.starts_with("HTTP/1.1 200 ") && !head.contains("upgrade"), "{head}");
            expect_bytes(&mut client, answer.as_bytes()).await;
        }
    }
}

#[tokio::test]
async fn unrequested_101_response_is_pu02() {
    for node in [0, 1] {
        let server = Server::with_connections(|mut stream, _| {
            Box::pin(async move {
                read_head(&mut stream).await;
                stream.write_all(UPGRADE_RESPONSE.as_bytes()).await.unwrap();
                read_head(&mut stream).await;
            })
        })
        .await;
        let (_cluster, edge, _) = cluster(&["iad", "lhr"], node, server.address, HTTP).await;
        let response = get(edge, "/").await;
        assert_eq!((response.status, response.header("skein-error")), (502, Some("PU02")), "node {node}");
    }
}

/// A WebSocket server, and the close frame that it received on each connection; empty if there was none.
async fn websocket() -> (Server, tokio::sync::mpsc::Receiver<Vec<u8>>) {
    let (sender, received) = tokio::sync::mpsc::channel(100);
    let server = Server::with_connections(move |mut stream, _| {
        let sender = sender.clone();
        Box::pin(async move {
            if read_head(&mut stream).await.is_none() {
                return;
            }
            // The 101 response, a complete frame, and the first 4 bytes of a frame of 7 bytes.
            stream
                .write_all(&[UPGRADE_RESPONSE.as_bytes(), FIRST_FRAME, &[0x81, 5, b'f', b'i']].concat())
                .await
                .unwrap();
            let mut close = vec![0; 8];
            if stream.read_exact(&mut close).await.is_err() {
                close = Vec::new();
            }
            // The rest of this frame, and another frame that comes too late.
            let _gone = stream
                .write_all(&[&b"rst"[..], &[0x81, 1, b'x'], &close_frame(SERVICE_RESTART, None)].concat())
                .await;
            sender.send(close).await.unwrap();
        })
    })
    .await;
    (server, received)
}

async fn next_close_frame(received: &mut tokio::sync::mpsc::Receiver<Vec<u8>>) -> Vec<u8> {
    let frame = tokio::time::timeout(Duration::from_secs(20), received.recv()).await;
    frame.expect("the Machine received nothing").unwrap()
}

/// Asserts that `frame` is a masked close frame with this code. Frames from a client must be masked
/// (RFC 6455 section 5.1).
fn assert_close(frame: &[u8], code: u16) {
    assert!(frame.len() == 8, "{frame:?}");
    let mask = [frame[2], frame[3], frame[4], frame[5]];
    assert_eq!(frame, close_frame(code, Some(mask)));
}

#[tokio::test]
async fn websockets_are_closed_with_1012_when_the_machine_stops_or_suspends() {
    for (node, state) in
        [(0, MachineState::Stopping), (1, MachineState::Stopping), (0, MachineState::Suspending)]
    {
        let (server, mut received) = websocket().await;
        let (mut cluster, edge, machine) = cluster(&["iad", "lhr"], node, server.address, HTTP).await;
        let mut client = open_upgraded(edge).await;
        expect_bytes(&mut client, &[0x81, 5, b'f', b'i']).await;
        cluster.change(machine, |machine| machine.cordoned = true);
        cluster.publish_local();
        cluster.change(machine, |machine| machine.state = state);
        cluster.publish_local();
        assert_close(&next_close_frame(&mut received).await, SERVICE_RESTART);
        // The incomplete frame is completed, then the close frame follows. The later frame is
        // dropped.
        expect_bytes(&mut client, b"rst").await;
        expect_bytes(&mut client, &close_frame(SERVICE_RESTART, None)).await;
        client.write_all(&close_frame(SERVICE_RESTART, Some([1, 2, 3, 4]))).await.unwrap();
        assert_eq!(read_rest(&mut client).await, b"");
        eventually("the slot is free for the stop", || cluster.in_flight(machine) == 0).await;
    }
}

#[tokio::test]
async fn cordon_keeps_websockets_open_and_drain_closes_them_with_1012() {
    // The drained node is the client's edge or the node of the Machine.
    for (node, drained) in [(0, 0), (1, 0), (1, 1)] {
        let (server, mut received) = websocket().await;
        let (mut cluster, edge, machine) = cluster(&["iad", "lhr"], node, server.address, HTTP).await;
        let mut client = open_upgraded(edge).await;
        expect_bytes(&mut client, &[0x81, 5, b'f', b'i']).await;
        cluster.change(machine, |machine| machine.cordoned = true);
        cluster.publish();
        let edge = cluster.nodes[drained].edge.clone();
        let mut draining = tokio::task::JoinSet::new();
        draining.spawn(async move { edge.drain(Duration::from_secs(30)).await });
        assert_close(&next_close_frame(&mut received).await, SERVICE_RESTART);
        expect_bytes(&mut client, b"rst").await;
        expect_bytes(&mut client, &close_frame(SERVICE_RESTART, None)).await;
        client.write_all(&close_frame(SERVICE_RESTART, Some([1, 2, 3, 4]))).await.unwrap();
        assert_eq!(read_rest(&mut client).await, b"");
        assert_eq!(draining.join_next().await.unwrap().unwrap(), 0, "the drain aborted no connection");
    }
}

#[tokio::test]
async fn websocket_gets_1012_if_its_connection_was_opened_before_the_drain_and_used_after_it_began() {
    let server = echo().await;
    let (cluster, address, _) = cluster(&["iad", "lhr"], 1, server.address, HTTP).await;
    let edge = &cluster.nodes[0].edge;
    let mut client = TcpStream::connect(address).await.unwrap();
    eventually("the connection is open", || edge.counts().open == 1).await;
    let mut drain = pin!(edge.drain(Duration::from_secs(30)));
    start_drain(&mut drain).await;
    client.write_all(UPGRADE_REQUEST.as_bytes()).await.unwrap();
    let head = read_head(&mut client).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
    let received = read_rest(&mut client).await;
    assert!(received.ends_with(&close_frame(SERVICE_RESTART, None)), "{received:?}");
    assert_eq!(drain.await, 0, "the drain aborted no connection");
}

#[tokio::test]
async fn websocket_opened_during_a_drain_is_closed_by_the_next_drain() {
    const FRAME: &[u8] = &[0x81, 0x81, 0, 0, 0, 0, b'x'];
    let server = echo().await;
    let (cluster, address, _) = cluster(&["iad", "lhr"], 1, server.address, HTTP).await;
    let edge = &cluster.nodes[0].edge;
    assert_eq!(edge.drain(Duration::from_secs(30)).await, 0);
    let mut client = open_upgraded(address).await;
    edge.undrain();
    client.write_all(FRAME).await.unwrap();
    expect_bytes(&mut client, FRAME).await;
    let mut drain = pin!(edge.drain(Duration::from_secs(30)));
    start_drain(&mut drain).await;
    assert_eq!(read_rest(&mut client).await, close_frame(SERVICE_RESTART, None));
    assert_eq!(drain.await, 0, "the drain aborted no connection");
}

const ONE_SECOND_IDLE_TIMEOUT: &str = r#"{"internal_port":8080,"concurrency":{"type":"requests"},
    "ports":[{"port":80,"handlers":["http"],"http_options":{"idle_timeout":1}},
             {"port":7,"http_options":{"idle_timeout":1}}]}"#;

#[tokio::test]
async fn idle_timeout_closes_upgraded_raw_and_keep_alive_connections() {
    for node in [0, 1] {
        let server = echo().await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        let machine = cluster.machine(node, app, server.address, ONE_SECOND_IDLE_TIMEOUT);
        let dedicated = cluster.dedicated(app);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let mut socket = open_upgraded(edge).await;
        let mut raw = TcpStream::connect(cluster.map(0, dedicated, 7).await).await.unwrap();
        let mut unused = TcpStream::connect(edge).await.unwrap();
        unused.write_all(b"GET / HTTP/1.1\r\nhost: hello.localhost\r\n\r\n").await.unwrap();
        read_head(&mut unused).await.unwrap();
        expect_bytes(&mut unused, b"plain").await;
        assert_eq!(read_rest(&mut socket).await, close_frame(GOING_AWAY, None));
        assert_eq!(read_rest(&mut raw).await, b"");
        assert_eq!(read_rest(&mut unused).await, b"");
        eventually("the slots are free", || cluster.in_flight(machine) == 0).await;
        let metrics = cluster.nodes[0].edge.metrics().text();
        assert!(metrics.contains("skein_edge_idle_count{region=\"iad\",host=\"iad-1\"} 2"), "{metrics}");
    }
}

#[tokio::test]
async fn upgraded_connection_is_exempt_from_http_timeouts() {
    let server = echo().await;
    let mut cluster = TestCluster::with(&["iad"], |config| {
        config.keep_alive = Duration::from_millis(100);
        config.head_timeout = Duration::from_millis(100);
    });
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let mut socket = open_upgraded(edge).await;
    for _ in 0..3 {
        // The edge closes a connection without a request after `keep_alive`, which shows that this
        // time has passed.
        assert_eq!(read_rest(&mut TcpStream::connect(edge).await.unwrap()).await, b"");
    }
    socket.write_all(b"still there").await.unwrap();
    expect_bytes(&mut socket, b"still there").await;
}

/// An idle connection to an HTTP/1.0 server must not be reused for an upgrade.
#[tokio::test]
async fn upgrade_never_reuses_the_connection_of_an_http_1_0_response() {
    let server = Server::with_connections(|mut stream, _| {
        Box::pin(async move {
            let mut answered = false;
            while let Some(head) = read_head(&mut stream).await {
                // An HTTP/1.0 server that keeps its connection open rejects an upgrade on it.
                if answered {
                    stream.write_all(b"HTTP/1.0 400 Bad Request\r\n\r\n").await.unwrap();
                    return;
                }
                if head.contains("upgrade: ") {
                    stream.write_all(&[UPGRADE_RESPONSE.as_bytes(), FIRST_FRAME].concat()).await.unwrap();
                    let (mut reader, mut writer) = stream.split();
                    let _cut_off = tokio::io::copy(&mut reader, &mut writer).await;
                    return;
                }
                let answer = b"HTTP/1.0 200 OK\r\nconnection: keep-alive\r\ncontent-length: 5\r\n\r\nplain";
                stream.write_all(answer).await.unwrap();
                answered = true;
            }
        })
    })
    .await;
    let (_cluster, edge, _) = cluster(&["iad"], 0, server.address, HTTP).await;
    for turn in 0..2000 {
        assert_eq!(get(edge, "/").await.text(), "plain", "turn {turn}");
        let mut socket = open_upgraded(edge).await;
        socket.write_all(b"x").await.unwrap();
        expect_bytes(&mut socket, b"x").await;
    }
}

/// A server of HTTP/2 only. It echoes the WebSockets of RFC 8441 if it offers them, and answers other requests with 426.
async fn http2_echo(offers_websockets: bool) -> Server {
    let answer = async |request: http::Request<h2::RecvStream>, mut respond: h2::server::SendResponse<_>| {
        if request.extensions().get::<h2::ext::Protocol>().is_none() {
            respond.send_response(http::Response::builder().status(426).body(()).unwrap(), true).unwrap();
            return;
        }
        assert_eq!(request.uri(), "http://hello.localhost/chat");
        let mut sender = respond.send_response(http::Response::new(()), false).unwrap();
        sender.send_data(FIRST_FRAME.into(), false).unwrap();
        let mut receiver = request.into_body();
        while let Some(Ok(bytes)) = receiver.data().await {
            sender.send_data(bytes, false).unwrap();
        }
    };
    Server::with_connections(move |stream, _| {
        Box::pin(async move {
            let mut builder = h2::server::Builder::new();
            if offers_websockets {
                builder.enable_connect_protocol();
            }
            let Ok(mut connection) = builder.handshake(stream).await else { return };
            let mut streams = tokio::task::JoinSet::new();
            while let Some(Ok((request, respond))) = connection.accept().await {
                streams.spawn(answer(request, respond));
            }
        })
    })
    .await
}

#[tokio::test]
async fn websocket_reaches_an_h2_backend_by_either_version_of_http() {
    for server in [echo().await, http2_echo(true).await] {
        for node in [0, 1] {
            let (cluster, edge, machine) = cluster(&["iad", "lhr"], node, server.address, H2C).await;
            let mut stream = TcpStream::connect(edge).await.unwrap();
            stream.write_all(UPGRADE_REQUEST.as_bytes()).await.unwrap();
            let head = read_head(&mut stream).await.unwrap().to_lowercase();
            for line in UPGRADE_RESPONSE.to_lowercase().lines() {
                assert!(head.contains(line), "{head}");
            }
            expect_bytes(&mut stream, FIRST_FRAME).await;
            stream.write_all(b"\x81\x02hi").await.unwrap();
            expect_bytes(&mut stream, b"\x81\x02hi").await;
            assert_eq!(cluster.in_flight(machine), 1);
            drop(stream);
            eventually("the WebSocket has ended", || cluster.in_flight(machine) == 0).await;
        }
    }
}

#[tokio::test]
async fn h2_backend_that_takes_no_upgrade_gets_an_ordinary_request() {
    let server = http2_echo(false).await;
    let (_cluster, edge, _) = cluster(&["iad"], 0, server.address, H2C).await;
    let mut stream = TcpStream::connect(edge).await.unwrap();
    stream.write_all(UPGRADE_REQUEST.as_bytes()).await.unwrap();
    assert!(read_head(&mut stream).await.unwrap().contains(" 426 "));
}
