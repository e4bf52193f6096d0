//! Streaming of request and response bodies, and flow control in both directions.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Response;
use http_body::Frame;
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::backend::{Body, Server, request};
use crate::cluster::{HTTP, TestCluster, eventually};

/// A body, and the channel that supplies its data.
pub fn channel_body() -> (mpsc::Sender<Bytes>, Body) {
    let (sender, mut receiver) = mpsc::channel::<Bytes>(1);
    (sender, ChannelBody(std::future::poll_fn(move |cx| receiver.poll_recv(cx))).boxed())
}

struct ChannelBody<F>(F);

impl<F> http_body::Body for ChannelBody<F>
where
    F: Future<Output = Option<Bytes>> + Unpin,
{
    type Data = Bytes;
    type Error = std::io::Error;
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, std::io::Error>>> {
        Pin::new(&mut self.0).poll(cx).map(|bytes| bytes.map(|bytes| Ok(Frame::data(bytes))))
    }
}

/// A server that echoes each chunk of the request body immediately.
async fn echo() -> Server {
    Server::with_service(|request| {
        Box::pin(async move { Response::new(request.into_body().map_err(std::io::Error::other).boxed()) })
    })
    .await
}

#[tokio::test]
async fn each_chunk_is_forwarded_before_the_next_one_is_sent() {
    for node in [0, 1] {
        let server = echo().await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, server.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let stream = TcpStream::connect(edge).await.unwrap();
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { drop(connection.await) });
        let (feed, body) = channel_body();
        let request = request("POST", "/", "").map(|_| body);
        feed.send(Bytes::from_static(b"first")).await.unwrap();
        let response = sender.send_request(request).await.unwrap();
        assert_eq!(response.status(), 200);
        let mut body = response.into_body();
        let mut next = async || body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(next().await, "first");
        for word in ["second", "third"] {
            feed.send(Bytes::from_static(word.as_bytes())).await.unwrap();
            assert_eq!(next().await, word, "node {node}");
        }
        drop(feed);
        assert!(body.frame().await.is_none());
    }
}

/// More bytes than all windows and buffers between the client and the Machine can hold.
const LARGE: u64 = 64 << 20;

#[tokio::test]
async fn client_that_stops_reading_stops_the_machine_from_sending() {
    for node in [0, 1] {
        let produced = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&produced);
        let server = Server::with_service(move |_| {
            let count = Arc::clone(&count);
            Box::pin(async move {
                let chunk = Bytes::from(vec![b'q'; 64 << 10]);
                let stream = ChannelBody(std::future::poll_fn(move |_| {
                    let before = count.fetch_add(chunk.len() as u64, Ordering::SeqCst);
                    Poll::Ready((before < LARGE).then(|| chunk.clone()))
                }));
                Response::new(stream.boxed())
            })
        })
        .await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, server.address, HTTP);
        cluster.publish();
        let mut client = TcpStream::connect(cluster.map_shared(0, 80).await).await.unwrap();
        client
            .write_all(b"GET / HTTP/1.1\r\nhost: hello.localhost\r\nconnection: close\r\n\r\n")
            .await
            .unwrap();
        // The Machine has stopped if 100 successive checks find no new bytes.
        let mut last = 0;
        let mut unchanged_checks = 0;
        eventually("the Machine stops sending", || {
            let now = produced.load(Ordering::SeqCst);
            unchanged_checks = if now == last && now > 0 { unchanged_checks + 1 } else { 0 };
            last = now;
            unchanged_checks > 100
        })
        .await;
        assert!(
            last < LARGE / 2,
            "node {node}: the Machine sent {last} bytes to a client that reads nothing"
        );
        let mut read = 0;
        let mut buffer = vec![0; 64 << 10];
        loop {
            match client.read(&mut buffer).await.unwrap() {
                0 => break,
                bytes => read += bytes as u64,
            }
        }
        assert!(read > LARGE, "node {node}: {read}");
    }
}

#[tokio::test]
async fn machine_that_stops_reading_stops_the_client_from_sending() {
    for node in [0, 1] {
        let server = Server::with_service(|request| {
            Box::pin(async move {
                let _unread = request;
                std::future::pending().await
            })
        })
        .await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, server.address, HTTP);
        cluster.publish();
        let client = TcpStream::connect(cluster.map_shared(0, 80).await).await.unwrap();
        let sent = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&sent);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut client = client;
            let head = format!("POST / HTTP/1.1\r\nhost: hello.localhost\r\ncontent-length: {LARGE}\r\n\r\n");
            client.write_all(head.as_bytes()).await.unwrap();
            let chunk = vec![b'q'; 64 << 10];
            while count.load(Ordering::SeqCst) < LARGE {
                client.write_all(&chunk).await.unwrap();
                count.fetch_add(chunk.len() as u64, Ordering::SeqCst);
            }
        });
        let mut last = 0;
        let mut unchanged_checks = 0;
        eventually("the client stops sending", || {
            let now = sent.load(Ordering::SeqCst);
            unchanged_checks = if now == last && now > 0 { unchanged_checks + 1 } else { 0 };
            last = now;
            unchanged_checks > 100
        })
        .await;
        assert!(
            last < LARGE / 2,
            "node {node}: the edge accepted {last} bytes for a Machine that reads nothing"
        );
    }
}

#[tokio::test]
async fn large_body_is_forwarded_unchanged_in_both_directions() {
    for node in [0, 1] {
        let server = echo().await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, server.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let body: Bytes = (0..8u32 << 20).map(|index| (index / 7) as u8).collect::<Vec<_>>().into();
        let response = crate::backend::send(edge, request("POST", "/", body.clone())).await;
        assert_eq!(response.status, 200);
        assert!(response.body == body, "node {node}");
    }
}
