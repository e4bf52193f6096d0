//! Compares the proxy's own scan of HTTP/1 request heads with hyper's parser. If the two disagreed
//! on where a head ends, a request with two `Content-Length` fields could reach the Machine.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use http::{Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use proptest::prelude::*;
use skein_edge::protocol::head_scanner::{HeadFault, HeadScanner};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream that returns one byte per read, which shows how many bytes hyper has read when it
/// accepts a head.
struct OneByteReader {
    bytes: Vec<u8>,
    at: Arc<AtomicUsize>,
}

impl AsyncRead for OneByteReader {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let at = self.at.load(Ordering::Relaxed);
        let Some(byte) = self.bytes.get(at) else { return Poll::Pending };
        buf.put_slice(&[*byte]);
        self.at.store(at + 1, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for OneByteReader {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// The number of bytes that hyper had read when it accepted a request head, and when it had the whole
/// body. The second number can be one too high.
#[derive(Debug, Clone, Copy)]
struct ParsedRequest {
    head: usize,
    end: Option<usize>,
}

/// The requests that hyper accepts before it refuses one or waits for more bytes.
fn parse_with_hyper(bytes: &[u8]) -> Vec<ParsedRequest> {
    let at = Arc::new(AtomicUsize::new(0));
    let messages = Mutex::new(Vec::new());
    let reader = OneByteReader { bytes: bytes.to_vec(), at: Arc::clone(&at) };
    let service = hyper::service::service_fn(|request: Request<Incoming>| {
        messages.lock().unwrap().push(ParsedRequest { head: at.load(Ordering::Relaxed), end: None });
        let messages = &messages;
        let at = &at;
        async move {
            if request.into_body().collect().await.is_ok() {
                messages.lock().unwrap().last_mut().unwrap().end = Some(at.load(Ordering::Relaxed));
            }
            Ok::<_, Infallible>(Response::new(Empty::<bytes::Bytes>::new()))
        }
    });
    let mut served =
        pin!(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(reader), service));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let mut polls = 0;
    runtime.block_on(poll_fn(|cx| {
        // A body passes through a channel, which needs one poll for each chunk.
        polls += 1;
        if served.as_mut().poll(cx).is_ready() || polls > 2 * bytes.len() + 8 {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }));
    messages.lock().unwrap().clone()
}

/// Applies the proxy's correction: each line of a trailer section ends with CR LF.
fn correct_trailers(mut rest: Vec<u8>) -> Vec<u8> {
    let mut heads = HeadScanner::default();
    let mut corrected = Vec::new();
    while let Some(HeadFault::LineFeed(at)) = heads.scan(&rest) {
        corrected.extend(rest.drain(..at));
        rest.insert(0, b'\r');
    }
    corrected.extend(rest);
    corrected
}

/// The number of `Content-Length` fields in a head.
fn content_length_count(head: &[u8]) -> usize {
    let name = |line: &[u8]| line.split(|byte| *byte == b':').next().unwrap().to_ascii_lowercase();
    head.split(|byte| *byte == b'\n').filter(|line| name(line) == b"content-length").count()
}

fn request_fragment() -> impl Strategy<Value = Vec<u8>> {
    let known = prop::sample::select(vec![
        "POST /a HTTP/1.1\r\n\r\n",
        "POST /a HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc",
        "POST /a HTTP/1.1\r\nContent-Length: 3\r\ncontent-length: 3\r\n\r\nabc",
        "POST /a HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n",
        "POST /a HTTP/1.1\nConnection: keep-alive\nContent-Length: 40\n\n",
        "POST /a HTTP/1.1\r\n",
        "GET /a HTTP/1.0\r\nConnection: keep-alive\r\n",
        "Content-Length: 3\r\n",
        "CONTENT-LENGTH:3\n",
        "Content-Length: 0\r\n",
        "Transfer-Encoding: chunked\r\n",
        "Cookie: a\r\n",
        "\r\n",
        "\n",
        "\r",
        "abc",
        "3\r\nabc\r\n",
        "3;content-length: 3\r\nabc\r\n",
        "14\r\nContent-Length: 3\r\n\n\r\n",
        "0\r\n\r\n",
        "0\r\n\n",
        "0\r\nX: y\r\n\r\n",
        "0\r\n",
    ]);
    prop_oneof![
        12 => known.prop_map(|text| text.as_bytes().to_vec()),
        1 => prop::collection::vec(prop::sample::select(b"\r\n:; a0c\0".to_vec()), 0..3),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]
    #[test]
    fn second_content_length_is_found_exactly_in_the_heads_hyper_accepts(
        pieces in prop::collection::vec(request_fragment(), 1..14),
    ) {
        let bytes = correct_trailers(pieces.concat());
        let messages = parse_with_hyper(&bytes);
        let found = HeadScanner::default().scan(&bytes).map(|found| match found {
            HeadFault::SecondLength(at) => at,
            HeadFault::LineFeed(at) => panic!("a line feed at {at} is left"),
        });
        let mut begin = 0;
        for message in &messages {
            if content_length_count(&bytes[begin..message.head]) > 1 {
                let inside = found.is_some_and(|at| (begin..message.head).contains(&at));
                prop_assert!(inside, "found at {found:?}, not in {begin}..{}", message.head);
                return Ok(());
            }
            begin = message.end.unwrap_or(message.head);
            prop_assert!(found.is_none_or(|at| at >= begin), "found at {found:?}, not after {message:?}");
        }
    }
}

#[test]
fn positions_where_hyper_accepts_requests_are_measured_correctly() {
    let head = "POST / HTTP/1.1\r\nContent-Length: 3\r\nContent-Length: 3\r\n\r\n";
    let messages = parse_with_hyper(format!("{head}abc{head}abc").as_bytes());
    let ends: Vec<_> = messages.iter().map(|request| (request.head, request.end)).collect();
    let length = head.len();
    assert_eq!(ends, [(length, Some(length + 4)), (2 * length + 3, Some(2 * length + 6))]);
    assert_eq!(content_length_count(head.as_bytes()), 2);
}
