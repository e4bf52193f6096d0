//! Queries, streams of frames, and gossip.

use skein_model::Random as _;
use skein_model::random::Seed;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::super::*;
use super::setup::*;

#[tokio::test]
async fn query_returns_the_answer_or_the_error_of_the_peer() {
    let (_cluster, [a, b]) = Cluster::start_nodes();
    assert_eq!(a.echo(2, "hello").await.unwrap(), "\u{1}hello");
    assert_eq!(b.echo(1, "hello").await.unwrap(), "\u{2}hello");
    assert_eq!(a.backhaul.ask(number(2), Query::Ping, DEADLINE).await.unwrap(), "");
    let refused = a.backhaul.ask(number(2), Query::Barrier(vec![]), DEADLINE).await.unwrap_err();
    assert_eq!(refused, AskError::Refused { node: label(2), reason: "no such thing".into() });
    let unknown = a.echo(9, "x").await.unwrap_err();
    assert_eq!(unknown, AskError::Open(OpenError::Unknown(number(9))));
    let late = a.backhaul.ask(number(2), Query::Version, Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(late, AskError::Timeout(label(2)));
    assert!(!a.report(2).suspect, "a slow answer does not make a peer suspect");
}

#[tokio::test]
async fn request_streams_in_both_directions() {
    let (_cluster, [a, mut b]) = Cluster::start_nodes();
    let head = Frame::RequestHead(skein_model::wire::RequestHead {
        method: http::Method::POST,
        target: http::Uri::from_static("/echo"),
        headers: [(http::HeaderName::from_static("x"), http::HeaderValue::from_static("y"))]
            .into_iter()
            .collect(),
    });
    let mut outgoing = a.backhaul.open_with(number(2), preamble(), [head.clone()]).await.unwrap();
    let (from, received, mut incoming) = b.received.requests.recv().await.unwrap();
    assert_eq!((from, received), (number(1), preamble()));
    assert_eq!(incoming.recv.next().await.unwrap(), Some(head));

    // Longer than the maximum frame, so it is split into several frames.
    let body = Bytes::from(vec![7; 3 * skein_model::wire::MAX_DATA + 5]);
    outgoing.send.send_all([Frame::Data(body.clone()), Frame::Trailers(vec![])]).await.unwrap();
    outgoing.send.finish().unwrap();
    let mut received_body = Vec::new();
    while let Some(frame) = incoming.recv.next().await.unwrap() {
        if let Frame::Data(data) = &frame {
            received_body.extend_from_slice(data);
        } else {
            assert_eq!(frame, Frame::Trailers(vec![]));
        }
    }
    assert_eq!(received_body, body);
    assert_eq!(incoming.recv.next().await, Ok(None), "the stream stays ended");
    let (mut send, _) = incoming.split();
    send.send(Frame::Trailers(vec![("t".into(), "v".into())])).await.unwrap();
    send.finish().unwrap();
    assert_eq!(outgoing.recv.next().await.unwrap(), Some(Frame::Trailers(vec![("t".into(), "v".into())])));
    assert_eq!(outgoing.recv.next().await, Ok(None));
    assert_eq!(send.send(Frame::Upgraded).await, Err(StreamError::Closed));
}

#[tokio::test]
async fn stalled_reader_blocks_only_its_own_stream() {
    let (_cluster, [a, mut b]) = Cluster::start_nodes();
    let mut outgoing = a.backhaul.open(number(2), preamble()).await.unwrap();
    let (_, _, mut incoming) = b.received.requests.recv().await.unwrap();
    let megabyte = Bytes::from(vec![1; 1 << 20]);
    let mut sent = 0;
    // The window of a stream is one megabyte, so most of the eight megabytes must wait.
    let sending = async {
        while sent < 8 {
            outgoing.send.send(Frame::Data(megabyte.clone())).await.unwrap();
            sent += 1;
        }
        outgoing.send.send(Frame::Trailers(vec![])).await.unwrap();
        outgoing.send.finish().unwrap();
    };
    tokio::pin!(sending);
    let other = async {
        for _ in 0..100 {
            a.echo(2, "still here").await.unwrap();
        }
    };
    tokio::select! {
        () = &mut sending => panic!("all data was sent although the peer reads nothing"),
        () = other => {}
    }
    let mut received = 0;
    let receiving = async {
        while let Some(frame) = incoming.recv.next().await.unwrap() {
            if let Frame::Data(data) = frame {
                received += data.len();
            }
        }
    };
    tokio::join!(sending, receiving);
    assert_eq!(received, 8 << 20);
}

#[tokio::test]
async fn incomplete_and_dropped_streams_are_reported_as_errors() {
    let (_cluster, [a, mut b]) = Cluster::start_nodes();
    let mut outgoing = a.backhaul.open(number(2), preamble()).await.unwrap();
    let (_, _, mut incoming) = b.received.requests.recv().await.unwrap();
    outgoing.send.send(Frame::Data("half".into())).await.unwrap();
    outgoing.send.finish().unwrap();
    assert_eq!(incoming.recv.next().await, Ok(Some(Frame::Data("half".into()))));
    assert_eq!(incoming.recv.next().await, Err(StreamError::Truncated));
    assert_eq!(incoming.recv.next().await, Err(StreamError::Truncated));

    let outgoing = a.backhaul.open(number(2), preamble()).await.unwrap();
    let (_, _, mut incoming) = b.received.requests.recv().await.unwrap();
    let (send, mut recv) = outgoing.split();
    drop(send);
    assert_eq!(incoming.recv.next().await, Err(StreamError::Reset(0x10)));
    drop(incoming);
    assert_eq!(recv.next().await, Err(StreamError::Reset(0x10)));

    let mut outgoing = a.backhaul.open(number(2), preamble()).await.unwrap();
    let (_, _, mut incoming) = b.received.requests.recv().await.unwrap();
    incoming.recv.cancel();
    assert_eq!(outgoing.send.stopped().await, StreamError::Reset(0x10));
    assert_eq!(incoming.recv.next().await, Err(StreamError::Closed));
}

/// Nodes of older versions reset a stream in this way if they do not know its purpose.
#[tokio::test]
async fn stream_is_reset_with_a_distinct_code_when_its_first_frame_is_not_valid() {
    let (_cluster, [a, _b]) = Cluster::start_nodes();
    let mut stream =
        a.backhaul.open_stream(number(2), DEADLINE, Priority::Small, None, [Frame::Continue]).await.unwrap();
    let error = stream.recv.next().await.unwrap_err();
    assert!(error.is_unknown_frame(), "{error}");
    assert!(!StreamError::Reset(0x10).is_unknown_frame());
}

#[tokio::test]
async fn raw_bytes_flow_in_both_directions_after_an_upgrade() {
    let (_cluster, [a, mut b]) = Cluster::start_nodes();
    let mut outgoing = a.backhaul.open(number(2), preamble()).await.unwrap();
    let (_, _, mut incoming) = b.received.requests.recv().await.unwrap();
    outgoing.send.send(Frame::Upgraded).await.unwrap();
    let mut writer = outgoing.send.into_raw();
    writer.write_all(b"raw bytes, right behind the frame").await.unwrap();
    writer.shutdown().await.unwrap();
    assert_eq!(incoming.recv.next().await, Ok(Some(Frame::Upgraded)));
    let mut text = String::new();
    incoming.recv.into_raw().read_to_string(&mut text).await.unwrap();
    assert_eq!(text, "raw bytes, right behind the frame");
    let mut reply_writer = incoming.send.into_raw();
    reply_writer.write_all(b"back").await.unwrap();
    drop(reply_writer);
    let mut bytes = Vec::new();
    let result = outgoing.recv.into_raw().read_to_end(&mut bytes).await;
    assert_eq!(
        result.unwrap_err().kind(),
        std::io::ErrorKind::ConnectionReset,
        "a dropped writer resets the stream"
    );
}

#[tokio::test]
async fn thousand_concurrent_streams_share_a_connection() {
    let (_cluster, [a, mut b]) = Cluster::start_nodes();
    a.until_connected(2).await;
    let mut outgoing = Vec::new();
    for _ in 0..1_000 {
        outgoing.push(a.backhaul.open(number(2), preamble()).await.unwrap());
    }
    let mut incoming = Vec::new();
    for _ in 0..1_000 {
        incoming.push(b.received.requests.recv().await.unwrap());
    }
    assert_eq!(a.echo(2, "and a question").await.unwrap(), "\u{1}and a question");
    assert!(a.conns(2).len() <= 2, "two connections at most, if both nodes dialled at the same time");
    drop((outgoing, incoming));
    eventually(
        || a.conns(2).iter().map(|conn| conn.streams.count.load(Ordering::Relaxed)).sum::<usize>(),
        |in_flight| *in_flight == 0,
    )
    .await;
}

#[tokio::test]
async fn small_gossip_uses_datagrams_and_large_gossip_uses_streams() {
    let (_cluster, [a, mut b]) = Cluster::start_nodes();
    // Until there is a connection, only the last two messages are kept.
    for text in ["dropped", "kept", "kept too"] {
        a.backhaul.send_gossip(number(2), text.into());
    }
    let mut first = [b.received.gossip.recv().await.unwrap(), b.received.gossip.recv().await.unwrap()];
    first.sort();
    assert_eq!(first, [(number(1), "kept".into()), (number(1), "kept too".into())]);
    assert_eq!(a.backhaul.counts().gossip_dropped, 1);
    // Compressed in a datagram, compressed on a stream, and as it is on a stream.
    let mut random = Seed::new(1);
    let noise: Vec<u8> = (0..12_000).map(|_| random.below(256) as u8).collect();
    for large in [vec![5; 8_000], noise, vec![5; 100_000]].map(Bytes::from) {
        a.backhaul.send_gossip(number(2), large.clone());
        assert_eq!(b.received.gossip.recv().await.unwrap(), (number(1), large));
    }
    a.backhaul.send_gossip(number(9), "to an unknown peer".into());
    assert_eq!(a.backhaul.counts().gossip_dropped, 2);
}

#[tokio::test]
async fn requests_run_on_the_cores_and_queries_on_the_main_runtime() {
    let core = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let handle = core.handle().clone();
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    let builder = std::thread::Builder::new().name("core".into());
    let thread = builder.spawn(move || core.block_on(stopped.cancelled())).unwrap();

    let mut cluster = Cluster::new();
    let one = cluster.identity(1);
    let two = cluster.identity(2);
    let a = cluster.start(one, |_| {});
    let mut b = cluster.start(two, |config| config.cores = vec![handle]);
    for node in [&a, &b] {
        node.backhaul.set_peers(&cluster.peers);
    }
    assert_eq!(a.echo(2, "x").await.unwrap(), "\u{1}x");
    let (kind, name) = b.received.threads.recv().await.unwrap();
    assert_eq!(kind, "query");
    assert_ne!(name.as_deref(), Some("core"), "a slow query must not block a core");
    let _stream = a.backhaul.open(number(2), preamble()).await.unwrap();
    assert_eq!(b.received.threads.recv().await.unwrap(), ("request", Some("core".into())));
    // Also test the opposite direction, in which the node with cores dials and opens the stream.
    assert_eq!(b.echo(1, "x").await.unwrap(), "\u{2}x");

    a.backhaul.close(DEADLINE).await;
    b.backhaul.close(DEADLINE).await;
    stop.cancel();
    thread.join().unwrap();
}

#[tokio::test]
async fn dropping_a_completely_received_stream_sends_no_stop() {
    let (_cluster, [a, mut b]) = Cluster::start_nodes();
    let mut outgoing = a.backhaul.open_with(number(2), preamble(), [Frame::Trailers(vec![])]).await.unwrap();
    outgoing.send.finish().unwrap();
    let (_, _, mut incoming) = b.received.requests.recv().await.unwrap();
    assert_eq!(incoming.recv.next().await.unwrap(), Some(Frame::Trailers(vec![])));
    // When this query is answered, all earlier data has arrived.
    a.echo(2, "x").await.unwrap();
    drop(incoming.recv);
    a.echo(2, "x").await.unwrap();
    let stops = |node: &Node, to| node.conns(to)[0].connection.stats().frame_tx.stop_sending;
    assert_eq!(stops(&b, 1), 0);
    // Dropping a stream whose end has not arrived sends STOP_SENDING.
    let _stream = a.backhaul.open(number(2), preamble()).await.unwrap();
    drop(b.received.requests.recv().await.unwrap());
    a.echo(2, "x").await.unwrap();
    assert_eq!(stops(&b, 1), 1);
}

#[tokio::test]
async fn malformed_frames_reset_only_their_own_stream() {
    let (_cluster, [a, mut b]) = Cluster::start_nodes();
    a.until_connected(2).await;
    let mut other_stream = a.backhaul.open(number(2), preamble()).await.unwrap();
    let (_, _, mut incoming) = b.received.requests.recv().await.unwrap();
    let raw = &a.conns(2)[0].connection;
    let mut not_first = Vec::new();
    assert_eq!(Frame::Trailers(vec![]).encode(&mut not_first), None);
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[3, 0xff, 0xff, 0xff, 0xff], &not_first] {
        let (mut send, mut recv) = raw.open_bi().await.unwrap();
        send.write_all(bytes).await.unwrap();
        let answer = recv.read_to_end(1_000).await.unwrap_err();
        assert_eq!(
            answer,
            quinn::ReadToEndError::Read(quinn::ReadError::Reset(stream::INVALID_FRAME)),
            "{bytes:?}"
        );
    }
    let (mut send, _recv) = raw.open_bi().await.unwrap();
    send.write_all(&[0, 0, 0, 0, 9]).await.unwrap();
    send.finish().unwrap();
    let mut uni = raw.open_uni().await.unwrap();
    uni.write_all(&[99; 40]).await.unwrap();
    raw.send_datagram(Bytes::from_static(&[77, 1, 2])).unwrap();
    eventually(|| b.backhaul.counts().invalid_frames, |count| *count == 5).await;
    other_stream.send.send(Frame::Data("unharmed".into())).await.unwrap();
    assert_eq!(incoming.recv.next().await, Ok(Some(Frame::Data("unharmed".into()))));
}

#[tokio::test]
async fn paused_stream_takes_one_window_and_its_writer_learns_of_its_end() {
    let (_cluster, [a, mut b]) = Cluster::start_nodes();
    let outgoing = a.backhaul.open(number(2), preamble()).await.unwrap();
    let (_, _, incoming) = b.received.requests.recv().await.unwrap();
    let mut writer = outgoing.send.into_raw();
    let piece = vec![0; 4 << 10];
    let mut written = 0;
    while let Ok(length) = tokio::time::timeout(Duration::from_millis(500), writer.write(&piece)).await {
        written += length.unwrap();
    }
    assert!((1_000 << 10..1 << 20).contains(&written), "{written}");
    drop(incoming);
    let refused = tokio::time::timeout(DEADLINE, writer.write(&piece)).await.unwrap();
    assert_eq!(refused.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn window_grows_over_a_distance_with_losses_and_returns_its_memory() {
    let (_cluster, [a, mut b]) = Cluster::start_nodes();
    let lossy = skein_model::fault::LinkRule { delay_us: 300_000, loss: 0.1, ..Default::default() };
    a.until_connected(2).await;
    b.links.set_faults([(number(1), lossy)].into());
    eventually(|| b.backhaul.0.peers.load()[&number(1)].status.detector.rtt(), |rtt| rtt.as_millis() > 200)
        .await;
    let spare = || b.backhaul.0.spare_window.available_permits();
    let before = spare();
    let outgoing = a.backhaul.open(number(2), preamble()).await.unwrap();
    let mut writer = outgoing.send.into_raw();
    let mut reader = b.received.requests.recv().await.unwrap().2.recv.into_raw();
    let piece = vec![0; 64 << 10];
    let writing = async {
        loop {
            writer.write_all(&piece).await.unwrap();
        }
    };
    let reading = async {
        while spare() == before {
            reader.read_exact(&mut piece.clone()).await.unwrap();
        }
    };
    tokio::select! {
        () = writing => {}
        read = tokio::time::timeout(2 * DEADLINE, reading) => read.unwrap(),
    }
    drop(reader);
    assert_eq!(spare(), before);
}
