//! Keeps a claimed port from serving plain HTTP under the names of other apps.
//!
//! The names of all apps lead to the servers, and a browser sends the cookies of a name to each of its ports (RFC 6265
//! section 8.5). The port's protocol is not known, and its server may speak first. So bytes wait only once they are
//! certain to be HTTP: the fields of the first request until its `Host`, and a response that comes before that.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use skein_cluster::ClusterViewReader;
use skein_model::AppId;
use skein_splice::Stream;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;

use crate::protocol::first_host::{FirstBytes, HostScanner};
use crate::shared::stream_wrapper::delegate_to_stream;

/// Browsers look for `HTTP/` in fewer bytes at the beginning of a response.
const RESPONSE_START: usize = 16;
/// How long a refused client may take to read the response and disconnect.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const MISDIRECTED: &[u8] =
    b"HTTP/1.1 421 Misdirected Request\r\nskein-error: misdirected\r\nconnection: close\r\n\
    cache-control: no-store\r\ncontent-type: text/plain; charset=utf-8\r\ncontent-length: 46\r\n\r\n\
    misdirected: this port belongs to another app\n";

/// A client's connection. It fails when the client turns out to ask for another app.
#[derive(Debug)]
pub(super) struct HostGuard {
    stream: TcpStream,
    stage: Stage,
    /// Bytes of the client that were not passed on yet.
    held: BytesMut,
}

#[derive(Debug)]
enum Stage {
    Examining(Box<Examination>),
    Open,
    Refused,
}

#[derive(Debug)]
struct Examination {
    app: AppId,
    reader: ClusterViewReader,
    scanner: HostScanner,
    /// The first bytes that the app has sent, at most [`RESPONSE_START`].
    sent: Vec<u8>,
    /// The task whose response waits.
    writer: Option<Waker>,
}

impl HostGuard {
    /// For an address that belongs to one app.
    pub(super) fn open(stream: TcpStream) -> Self {
        Self { stream, stage: Stage::Open, held: BytesMut::new() }
    }

    /// For a port of the shared addresses that `app` has claimed.
    pub(super) fn of_claim(stream: TcpStream, app: AppId, reader: ClusterViewReader) -> Self {
        let examination =
            Examination { app, reader, scanner: HostScanner::default(), sent: Vec::new(), writer: None };
        Self { stage: Stage::Examining(Box::new(examination)), ..Self::open(stream) }
    }

    /// Tells a refused client the reason.
    pub(super) async fn close(mut self) {
        if !matches!(self.stage, Stage::Refused) {
            return;
        }
        self.stream.set_reset_on_drop(false);
        let closing = async {
            self.stream.write_all(MISDIRECTED).await?;
            self.stream.shutdown().await?;
            // Unread bytes would turn the close into a reset.
            tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await
        };
        // Fails if the client is gone or does not read.
        let _unheard = tokio::time::timeout(CLOSE_TIMEOUT, closing).await;
    }

    /// Examines the client's next bytes, which are empty at its end. Returns whether they have to wait.
    fn examine(&mut self, bytes: &[u8]) -> bool {
        let Stage::Examining(examination) = &mut self.stage else { return false };
        let is_refused = match examination.scanner.scan(bytes) {
            FirstBytes::Undecided | FirstBytes::Fields if bytes.is_empty() => false,
            FirstBytes::Undecided => return false,
            FirstBytes::Fields => return true,
            FirstBytes::Host(host) => {
                examination.reader.load().cluster_store.covers_other_app(examination.app, &host)
            }
            FirstBytes::NoHost => false,
            FirstBytes::TooLong => true,
        };
        if let Some(writer) = examination.writer.take() {
            writer.wake();
        }
        self.stage = if is_refused { Stage::Refused } else { Stage::Open };
        is_refused || !self.held.is_empty()
    }
}

fn refusal() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "the request is for another app")
}

impl Stream for HostGuard {
    delegate_to_stream!();
}

impl AsyncRead for HostGuard {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            match self.stage {
                Stage::Refused => return Poll::Ready(Err(refusal())),
                Stage::Open if self.held.is_empty() => return Pin::new(&mut self.stream).poll_read(cx, buf),
                Stage::Open => {
                    let length = self.held.len().min(buf.remaining());
                    buf.put_slice(&self.held[..length]);
                    self.held.advance(length);
                    return Poll::Ready(Ok(()));
                }
                Stage::Examining(_) => {}
            }
            let before = buf.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
            if !self.examine(&buf.filled()[before..]) {
                return Poll::Ready(Ok(()));
            }
            self.held.extend_from_slice(&buf.filled()[before..]);
            buf.set_filled(before);
        }
    }
}

impl AsyncWrite for HostGuard {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let Self { stream, stage, .. } = &mut *self;
        let examination = match stage {
            Stage::Open => return Pin::new(stream).poll_write(cx, buf),
            Stage::Refused => return Poll::Ready(Err(refusal())),
            Stage::Examining(examination) => examination,
        };
        let before = examination.sent.len();
        let mut start: Vec<u8> = examination.sent.iter().chain(buf).take(RESPONSE_START).copied().collect();
        if start.windows(5).any(|word| word.eq_ignore_ascii_case(b"HTTP/")) {
            examination.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let written = ready!(Pin::new(stream).poll_write(cx, buf))?;
        start.truncate(before + written);
        examination.sent = start;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
