//! Compression of responses by the proxy.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_compression::tokio::write::{BrotliDecoder, GzipDecoder, ZlibDecoder, ZstdDecoder};
use bytes::Bytes;
use http::Response;
use http_body::Body as _;
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::backend::{Body, ReceivedResponse, Server, read_head, request, send, text};
use crate::cluster::{HTTP, TestCluster, eventually};
use crate::streaming::channel_body;

const CODINGS: [&str; 4] = ["zstd", "br", "gzip", "deflate"];

/// Decodes a complete compressed body; fails if the body is truncated.
async fn decode(coding: &str, body: &[u8]) -> std::io::Result<Vec<u8>> {
    async fn all<D: AsyncWrite + Unpin>(mut decoder: D, body: &[u8]) -> std::io::Result<D> {
        decoder.write_all(body).await?;
        decoder.shutdown().await?;
        Ok(decoder)
    }
    let out = Vec::new();
    Ok(match coding {
        "zstd" => all(ZstdDecoder::new(out), body).await?.into_inner(),
        "br" => all(BrotliDecoder::new(out), body).await?.into_inner(),
        "gzip" => all(GzipDecoder::new(out), body).await?.into_inner(),
        "deflate" => all(ZlibDecoder::new(out), body).await?.into_inner(),
        _ => panic!("{coding}"),
    })
}

fn request_accepting(method: &str, coding: &str) -> http::Request<Body> {
    let mut request = request(method, "/", "");
    request.headers_mut().insert("accept-encoding", coding.parse().unwrap());
    request
}

fn text_response(kind: &str, length: usize) -> Response<Body> {
    let words = "the quick brown fox jumps over the lazy dog; ".bytes().cycle().take(length);
    let mut response = text(200, words.collect::<Vec<u8>>());
    response.headers_mut().insert("content-type", kind.parse().unwrap());
    response
}

async fn cluster(node: usize, server: &Server, services: &str) -> (TestCluster, SocketAddr) {
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(node, app, server.address, services);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    (cluster, edge)
}

#[tokio::test]
async fn response_is_compressed_with_each_coding_the_client_accepts() {
    let server = Server::with_handler(|_| {
        let mut response = text_response("text/html", 300_000);
        for (name, value) in [("etag", "\"1\""), ("accept-ranges", "bytes"), ("vary", "origin")] {
            response.headers_mut().insert(name, value.parse().unwrap());
        }
        response
    })
    .await;
    for node in [0, 1] {
        let (_cluster, edge) = cluster(node, &server, HTTP).await;
        let plain = send(edge, request("GET", "/", "")).await;
        assert_eq!((plain.body.len(), plain.header("content-length")), (300_000, Some("300000")));
        assert_eq!((plain.header("content-encoding"), plain.header("etag")), (None, Some("\"1\"")));
        assert!(varies_by_encoding(&plain), "other clients get a compressed response");
        for coding in CODINGS {
            let response = send(edge, request_accepting("GET", coding)).await;
            assert_eq!((response.status, response.header("content-encoding")), (200, Some(coding)));
            assert!(response.body.len() < 30_000, "{coding}: {}", response.body.len());
            assert_eq!(decode(coding, &response.body).await.unwrap(), plain.body, "{coding} on node {node}");
            assert_eq!((response.header("content-length"), response.header("accept-ranges")), (None, None));
            assert_eq!(response.header("etag"), Some("W/\"1\""));
            assert!(varies_by_encoding(&response) && response.headers.get_all("vary").iter().count() == 2);
        }
        assert_eq!(server.requests().last().unwrap().header("accept-encoding"), Some("deflate"));
    }
}

fn varies_by_encoding(response: &ReceivedResponse) -> bool {
    response.headers.get_all("vary").iter().any(|name| name == "Accept-Encoding")
}

/// `protocol::encoding` tests the full set of rules. This test covers how the proxy applies them.
#[tokio::test]
async fn responses_that_must_not_be_compressed_are_unchanged() {
    const WITHOUT_COMPRESSION: &str = r#"{"internal_port":8080,"concurrency":{"type":"requests"},
        "ports":[{"port":80,"handlers":["http"],"http_options":{"compress":false}}]}"#;
    let server = Server::with_handler(|received| {
        let short = received.target == "/short";
        let mut response = text_response("text/plain", if short { 1023 } else { 1024 });
        let mut set = |name: &'static str, value: &str| {
            response.headers_mut().insert(name, value.parse().unwrap());
        };
        match &*received.target {
            "/none" => set("content-encoding", "none"),
            "/own" => set("content-encoding", "own"),
            "/image" => set("content-type", "image/png"),
            "/part" => {
                set("content-range", "bytes 0-1023/2000");
                *response.status_mut() = http::StatusCode::PARTIAL_CONTENT;
            }
            _ => {}
        }
        response
    })
    .await;
    let (_cluster, edge) = cluster(0, &server, HTTP).await;
    let fetch = async |method: &str, target: &str| {
        let mut client_request = request_accepting(method, "gzip");
        *client_request.uri_mut() = target.parse().unwrap();
        send(edge, client_request).await
    };
    let response = fetch("GET", "/").await;
    assert_eq!(
        (response.header("content-encoding"), response.header("content-length")),
        (Some("gzip"), None)
    );
    for (target, coding) in
        [("/none", None), ("/own", Some("own")), ("/image", None), ("/part", None), ("/short", None)]
    {
        let response = fetch("GET", target).await;
        assert_eq!(response.header("content-encoding"), coding, "{target}");
        assert!(response.body.starts_with(b"the quick") && response.body.len() >= 1023, "{target}");
        assert!(response.header("content-length").is_some(), "{target}");
        assert_eq!(varies_by_encoding(&response), target == "/part", "{target}");
    }
    let response = fetch("HEAD", "/").await;
    assert_eq!(
        (response.header("content-encoding"), response.header("content-length")),
        (None, Some("1024"))
    );
    let (_cluster, edge) = cluster(0, &server, WITHOUT_COMPRESSION).await;
    let response = send(edge, request_accepting("GET", "gzip")).await;
    assert_eq!(
        (response.header("content-encoding"), response.body.len(), varies_by_encoding(&response)),
        (None, 1024, false)
    );
}

/// The proxy flushes the compressor after each chunk, so that the client can decode the chunk at
/// once.
#[tokio::test]
async fn compressed_stream_delivers_each_chunk_immediately() {
    for node in [0, 1] {
        for coding in CODINGS {
            let (feed, body) = channel_body();
            let body = std::sync::Mutex::new(Some(body));
            let server = Server::with_handler(move |_| {
                let mut response = Response::new(body.lock().unwrap().take().unwrap());
                response.headers_mut().insert("content-type", "application/json".parse().unwrap());
                response
            })
            .await;
            let (_cluster, edge) = cluster(node, &server, HTTP).await;
            let (mut sender, _tasks) = connect_client(edge).await;
            let mut body = sender.send_request(request_accepting("GET", coding)).await.unwrap().into_body();
            let mut arrived = Vec::new();
            for word in ["[1", ",22", ",333"] {
                feed.send(Bytes::from_static(word.as_bytes())).await.unwrap();
                let expected = decode_start(coding, &arrived).await + word;
                while decode_start(coding, &arrived).await != expected {
                    arrived.extend(before_timeout(body.frame()).await.unwrap().unwrap().into_data().unwrap());
                }
            }
            drop(feed);
            arrived.extend(body.collect().await.unwrap().to_bytes());
            assert_eq!(decode(coding, &arrived).await.unwrap(), b"[1,22,333", "{coding} on node {node}");
        }
    }
}

/// Decodes the start of a compressed body that is still incomplete.
async fn decode_start(coding: &str, body: &[u8]) -> String {
    async fn start<D: AsyncWrite + Unpin>(mut decoder: D, body: &[u8]) -> D {
        decoder.write_all(body).await.unwrap();
        decoder.flush().await.unwrap();
        decoder
    }
    let out = Vec::new();
    let bytes = match coding {
        "zstd" => start(ZstdDecoder::new(out), body).await.into_inner(),
        "br" => start(BrotliDecoder::new(out), body).await.into_inner(),
        "gzip" => start(GzipDecoder::new(out), body).await.into_inner(),
        "deflate" => start(ZlibDecoder::new(out), body).await.into_inner(),
        _ => panic!("{coding}"),
    };
    String::from_utf8(bytes).unwrap()
}

/// The client must notice the truncation by the HTTP framing and by the content coding.
#[tokio::test]
async fn truncated_response_stays_truncated_after_compression() {
    for node in [0, 1] {
        for (framing, part) in
            [("content-length: 2000", "hello"), ("transfer-encoding: chunked", "5\r\nhello\r\n")]
        {
            let truncate = Arc::new(Notify::new());
            let truncated = Arc::clone(&truncate);
            let server = Server::with_connections(move |mut stream, _| {
                let truncated = Arc::clone(&truncated);
                Box::pin(async move {
                    if read_head(&mut stream).await.is_some() {
                        let head =
                            format!("HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\n{framing}\r\n\r\n");
                        stream.write_all((head + part).as_bytes()).await.unwrap();
                        truncated.notified().await;
                    }
                })
            })
            .await;
            let (_cluster, edge) = cluster(node, &server, HTTP).await;
            for coding in CODINGS {
                let (mut sender, _tasks) = connect_client(edge).await;
                let mut body =
                    sender.send_request(request_accepting("GET", coding)).await.unwrap().into_body();
                let mut arrived = Vec::new();
                while decode_start(coding, &arrived).await != "hello" {
                    arrived.extend(before_timeout(body.frame()).await.unwrap().unwrap().into_data().unwrap());
                }
                truncate.notify_one();
                let ended = loop {
                    match before_timeout(body.frame()).await {
                        Some(Ok(frame)) => arrived.extend(frame.into_data().unwrap()),
                        ended => break ended,
                    }
                };
                assert!(matches!(ended, Some(Err(_))), "{coding} on node {node}: {ended:?}");
                assert!(decode(coding, &arrived).await.is_err(), "{coding} on node {node}");
            }
        }
    }
}

async fn before_timeout<T>(awaited: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(20), awaited).await.expect("no data arrived within 20 seconds")
}

/// Opens a client connection, and returns it with the task that drives it.
async fn connect_client(edge: SocketAddr) -> (hyper::client::conn::http1::SendRequest<Body>, JoinSet<()>) {
    let stream = TcpStream::connect(edge).await.unwrap();
    let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { drop(connection.await) });
    (sender, tasks)
}

#[tokio::test]
async fn compressed_response_to_http_1_0_ends_with_the_connection() {
    let server = Server::with_handler(|_| text_response("text/plain", 2000)).await;
    let (_cluster, edge) = cluster(0, &server, HTTP).await;
    let client_request =
        b"GET / HTTP/1.0\r\nhost: hello.localhost\r\naccept-encoding: gzip\r\nconnection: keep-alive\r\n\r\n";
    let mut stream = TcpStream::connect(edge).await.unwrap();
    stream.write_all(client_request).await.unwrap();
    let mut answer = Vec::new();
    tokio::io::AsyncReadExt::read_to_end(&mut stream, &mut answer).await.unwrap();
    let end = answer.windows(4).position(|window| window == b"\r\n\r\n").unwrap() + 4;
    let head = String::from_utf8(answer[..end].to_vec()).unwrap();
    assert!(head.contains("content-encoding: gzip") && !head.contains("transfer-encoding"), "{head}");
    assert_eq!(decode("gzip", &answer[end..]).await.unwrap().len(), 2000);
}

#[tokio::test]
async fn trailers_follow_a_compressed_body() {
    let server = Server::with_connections(|mut stream, _| {
        Box::pin(async move {
            while read_head(&mut stream).await.is_some() {
                let answer = "HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ntransfer-encoding: chunked\r\n\
                    trailer: x-sum\r\n\r\n5\r\nhello\r\n0\r\nx-sum: 5\r\n\r\n";
                // The proxy may have closed the connection already.
                let _sent = stream.write_all(answer.as_bytes()).await;
            }
        })
    })
    .await;
    for node in [0, 1] {
        let (_cluster, edge) = cluster(node, &server, HTTP).await;
        let (mut sender, _tasks) = connect_client(edge).await;
        let mut client_request = request_accepting("GET", "gzip");
        client_request.headers_mut().insert("te", "trailers".parse().unwrap());
        let response = sender.send_request(client_request).await.unwrap();
        let body = response.into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["x-sum"], "5", "node {node}");
        assert_eq!(decode("gzip", &body.to_bytes()).await.unwrap(), b"hello");
    }
}

/// The limit bounds the memory for compression. Responses beyond it are sent uncompressed.
#[tokio::test]
async fn response_beyond_the_compression_limit_is_sent_uncompressed() {
    let (feed, body) = channel_body();
    let bodies = std::sync::Mutex::new(vec![text_response("text/plain", 2000).into_body(), body]);
    let server = Server::with_handler(move |_| {
        let body =
            bodies.lock().unwrap().pop().unwrap_or_else(|| text_response("text/plain", 2000).into_body());
        let length = body.size_hint().exact();
        let mut response = text_response("text/plain", 0).map(|_| body);
        if length.is_none() {
            response.headers_mut().remove("content-length");
        }
        response
    })
    .await;
    let mut cluster = TestCluster::with(&["iad"], |config| config.max_compressions = 1);
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { send(edge, request_accepting("GET", "gzip")).await });
    eventually("the first response has begun", || server.requests().len() == 1).await;
    feed.send(Bytes::from_static(b"first")).await.unwrap();
    feed.send(Bytes::from_static(b"second")).await.unwrap();
    feed.send(Bytes::from_static(b"third")).await.unwrap();
    let response = send(edge, request_accepting("GET", "gzip")).await;
    assert_eq!(
        (response.header("content-encoding"), response.header("content-length")),
        (None, Some("2000"))
    );
    assert!(varies_by_encoding(&response) && response.body.starts_with(b"the quick"));
    drop(feed);
    let first = tasks.join_next().await.unwrap().unwrap();
    assert_eq!(decode("gzip", &first.body).await.unwrap(), b"firstsecondthird");
    eventually("no compression is in progress", || cluster.nodes[0].edge.counts().compressions == 0).await;
    let response = send(edge, request_accepting("GET", "gzip")).await;
    assert_eq!(response.header("content-encoding"), Some("gzip"));
}

/// The app compares tags as text. Its tag is strong, so that the proxy weakens it, or weak by itself.
#[tokio::test]
async fn tag_of_a_compressed_response_works_in_preconditions() {
    for own_tag in ["\"v1\"", "W/\"v1\""] {
        let server = Server::with_handler(move |received| {
            let mut response = match (received.header("if-match"), received.header("if-none-match")) {
                (Some(tag), _) => text(if tag == own_tag { 200 } else { 412 }, received.body.clone()),
                (None, Some(_)) => text(304, ""),
                (None, None) => text_response("text/plain", 2000),
            };
            response.headers_mut().insert("etag", own_tag.parse().unwrap());
            response
        })
        .await;
        let (_cluster, edge) = cluster(1, &server, HTTP).await;
        let stored = send(edge, request_accepting("GET", "gzip")).await;
        let send_with = async |method, condition: &'static str, tag: &str| {
            let mut conditional = request_accepting(method, "gzip").map(|_| crate::backend::full("new"));
            conditional.headers_mut().insert(condition, tag.parse().unwrap());
            send(edge, conditional).await
        };
        let tag = stored.header("etag").unwrap();
        let fresh = send_with("GET", "if-none-match", tag).await;
        assert_eq!((fresh.status, fresh.header("etag"), varies_by_encoding(&fresh)), (304, Some(tag), true));
        let written = send_with("PUT", "if-match", tag).await;
        assert_eq!((written.status, written.text()), (200, "new"), "{own_tag}");
        assert_eq!(send_with("PUT", "if-match", "W/\"v0\"").await.status, 412, "{own_tag}");
    }
}
