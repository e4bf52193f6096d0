//! A wrapper around a client's connection, through which hyper reads. The wrapper
//!
//! - counts the bytes of both directions,
//! - first returns the bytes that were read before hyper started,
//! - alters a head that hyper would accept and the edge must refuse, so that hyper refuses it,
//! - adds an error code and a line of help to the responses with which hyper refuses heads,
//! - ends each line of trailers with CR LF, since hyper treats a single LF as part of the line,
//! - writes [interim responses](crate::shared::interim),
//! - tells when the connection is idle,
//! - hides the end of the stream while a client that has [closed its direction](super::half_close) waits.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use skein_splice::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::client::connection::Connection;
use crate::client::half_close::{HalfClosed, PROBE};
use crate::client::refused_head;
use crate::protocol::head_scanner::{HeadFault, HeadScanner};
use crate::shared::stream_wrapper::delegate_to_stream;

/// A stream whose bytes are counted for its connection.
#[derive(Debug)]
pub(crate) struct MeteredStream<S> {
    stream: S,
    connection: Arc<Connection>,
    /// Bytes that were read already and are returned first.
    buffered: Bytes,
    /// The parser of HTTP/1 heads; `None` for other protocols.
    heads: Option<HeadScanner>,
    /// The number of requests that had ended when hyper last had nothing left to write.
    answered: u32,
    /// The rest of a response that replaces one of hyper.
    replacement: Bytes,
    /// Whether hyper has written nothing since its last flush.
    is_flushed: bool,
    /// Whether hyper has written a part of the response to the current request.
    has_responded: bool,
    /// Bytes that are written before the next ones of hyper.
    ahead: Bytes,
    /// Whether the first byte of the next response was sent as the [`PROBE`].
    has_probed: bool,
    half_closed: Option<Box<HalfClosed>>,
    /// Whether hyper waits for bytes, which it does only when it has used the earlier ones.
    is_reading: bool,
}

/// A byte that is not allowed in a field name. hyper responds to such a head with status 400 and closes the
/// connection.
const INVALID_BYTE: u8 = 0;
/// The size of the read that ends an idle time. Most heads are shorter.
const FIRST_READ: usize = 4 << 10;

impl<S> MeteredStream<S> {
    pub(crate) fn new(stream: S, connection: Arc<Connection>) -> Self {
        Self {
            stream,
            connection,
            buffered: Bytes::new(),
            heads: None,
            answered: 0,
            replacement: Bytes::new(),
            is_flushed: true,
            has_responded: false,
            ahead: Bytes::new(),
            has_probed: false,
            half_closed: None,
            is_reading: false,
        }
    }

    /// Returns bytes to the stream, to be read again.
    pub(crate) fn unread(&mut self, buffered: Bytes) {
        self.buffered = buffered;
    }

    /// Starts to check the heads of HTTP/1 requests.
    pub(crate) fn enable_head_checks(&mut self) {
        self.heads = Some(HeadScanner::default());
    }

    /// Checks bytes before hyper reads them, and returns how many of them hyper gets now.
    ///
    /// # Errors
    /// If a head must be refused, but the bytes may belong to another protocol after an upgrade and must not
    /// be altered.
    fn check_heads(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let Some(heads) = &mut self.heads else { return Ok(bytes.len()) };
        if self.connection.is_upgraded() {
            self.heads = None;
            return Ok(bytes.len());
        }
        let colon = match heads.scan(bytes) {
            None => return Ok(bytes.len()),
            Some(HeadFault::LineFeed(at)) => {
                // RFC 9112 section 2.2 allows a single LF. hyper would read on, into the next request.
                let rest = [b"\r", &bytes[at..], &self.buffered].concat();
                self.buffered = Bytes::from(rest);
                return Ok(at);
            }
            Some(HeadFault::SecondLength(colon)) => colon,
        };
        self.connection.note_repeated_length();
        if heads.requests_upgrade() && self.connection.timeouts.ended() != heads.complete_heads() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "Content-Length is repeated"));
        }
        bytes[colon] = INVALID_BYTE;
        Ok(bytes.len())
    }

    /// Whether hyper is writing a response of its own, because it cannot parse a head: all responses to earlier
    /// requests are written, and no other request has begun.
    fn is_refusing_head(&self) -> bool {
        self.connection.timeouts.begun() == self.answered
            && self.heads.is_some()
            && !self.connection.is_upgraded()
    }

    /// Whether the client has sent complete requests only, and waits for the response to the last one.
    fn awaits_response(&self) -> bool {
        // The scanner knows of a request before hyper has passed it on.
        let is_unanswered = |heads: &HeadScanner| heads.complete_heads() != self.connection.timeouts.ended();
        self.heads.as_ref().is_some_and(|heads| heads.is_between_messages() && is_unanswered(heads))
            && !self.connection.is_upgraded()
    }

    /// Tells the connection whether all requests are read and answered completely.
    fn update_idle(&self) {
        let is_answered =
            |heads: &HeadScanner| heads.is_between_messages() && heads.complete_heads() == self.answered;
        self.connection
            .set_idle(self.is_reading && self.is_flushed && self.heads.as_ref().is_some_and(is_answered));
    }

    /// Whether the next byte on the connection begins a response to the request with this number.
    fn is_before_response(&self, request: u32) -> bool {
        self.is_flushed && !self.has_responded && self.answered.wrapping_add(1) == request
    }

    /// Records that hyper writes bytes that begin with `first`.
    fn begin_write(&mut self, first: &[u8]) {
        self.is_flushed = false;
        self.connection.set_idle(false);
        self.has_responded = self.has_responded || !first.starts_with(b"HTTP/1.1 100 ");
    }

    /// Records the result of a write in the connection's counters.
    fn record_write(&mut self, written: &Poll<io::Result<usize>>) {
        if let Some(half_closed) = &mut self.half_closed {
            half_closed.record_write();
        }
        self.connection.record_write(match written {
            Poll::Pending => None,
            Poll::Ready(sent) => Some(sent.as_ref().copied().unwrap_or(0)),
        });
    }
}

impl<S: Stream> Stream for MeteredStream<S> {
    delegate_to_stream!();
}

impl<S: AsyncWrite + Unpin> MeteredStream<S> {
    /// Writes what precedes the next bytes of hyper. Interim responses that would not precede their final response
    /// directly, as with pipelining, are dropped.
    fn poll_write_ahead(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            while !self.ahead.is_empty() {
                let written = Pin::new(&mut self.stream).poll_write(cx, &self.ahead);
                self.record_write(&written);
                match ready!(written)? {
                    0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                    length => self.ahead.advance(length),
                }
            }
            match self.connection.interim.take() {
                Some((request, responses)) if self.is_before_response(request) => {
                    self.ahead = Bytes::from(responses);
                    self.ahead.advance(if std::mem::take(&mut self.has_probed) { PROBE.len() } else { 0 });
                }
                Some(_) | None => return Poll::Ready(Ok(())),
            }
        }
    }

    /// Writes a response of hyper with an explanation, and returns the length of the original once everything
    /// is written. Until then, hyper passes the same bytes again.
    fn poll_write_refusal(&mut self, cx: &mut Context<'_>, refusal: &[u8]) -> Poll<io::Result<usize>> {
        if self.replacement.is_empty() {
            let explained = refused_head::explain(refusal, &self.connection.state.config);
            self.replacement = explained.unwrap_or_else(|| Bytes::copy_from_slice(refusal));
        }
        while !self.replacement.is_empty() {
            let written = Pin::new(&mut self.stream).poll_write(cx, &self.replacement);
            self.record_write(&written);
            match ready!(written)? {
                0 => return Poll::Ready(Ok(0)),
                length => self.replacement.advance(length),
            }
        }
        Poll::Ready(Ok(refusal.len()))
    }
}

impl<S: Stream> MeteredStream<S> {
    /// Waits, without a buffer, until the next read returns bytes or the end of the stream.
    pub(crate) fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffered.is_empty() {
            // An empty slice would keep its whole buffer allocated.
            self.buffered = Bytes::new();
            // The last response may have found the socket full.
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            let mut room = [MaybeUninit::uninit(); FIRST_READ];
            let mut first = ReadBuf::uninit(&mut room);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut first))?;
            self.connection.record_read(first.filled().len());
            self.buffered = Bytes::copy_from_slice(first.filled());
        }
        self.is_reading = false;
        self.update_idle();
        Poll::Ready(Ok(()))
    }

    /// Handles the end of the client's bytes. Completes when hyper may see it.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.awaits_response() {
            self.half_closed = None;
            return Poll::Ready(Ok(()));
        }
        let last_request = self.heads.as_ref().map_or(0, HeadScanner::complete_heads);
        if self.half_closed.is_none() && self.is_before_response(last_request) {
            // hyper flushes after each read, which writes the probe.
            self.ahead = [&self.ahead, PROBE].concat().into();
            self.has_probed = true;
        }
        self.half_closed.get_or_insert_with(|| Box::new(HalfClosed::new())).poll_gone(&mut self.stream, cx)
    }
}

impl<S: Stream> AsyncRead for MeteredStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        loop {
            if self.buffered.is_empty() {
                let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
                self.connection.record_read(buf.filled().len() - before);
                self.is_reading = polled.is_pending();
                self.update_idle();
                ready!(polled)?;
            } else {
                let length = self.buffered.len().min(buf.remaining());
                buf.put_slice(&self.buffered[..length]);
                self.buffered.advance(length);
            }
            let received = buf.filled().len() - before;
            let accepted = self.check_heads(&mut buf.filled_mut()[before..])?;
            buf.set_filled(before + accepted);
            if received == 0 {
                return self.poll_end(cx);
            }
            // An empty read would mean the end of the connection.
            if accepted > 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MeteredStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_refusing_head() {
            return self.poll_write_refusal(cx, buf);
        }
        ready!(self.poll_write_ahead(cx))?;
        self.begin_write(buf);
        if std::mem::take(&mut self.has_probed) {
            return Poll::Ready(Ok(PROBE.len()));
        }
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.record_write(&written);
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let first = bufs.iter().find(|buf| !buf.is_empty()).map_or(&[][..], |buf| &**buf);
        if self.is_refusing_head() || self.has_probed {
            return self.poll_write(cx, first);
        }
        ready!(self.poll_write_ahead(cx))?;
        self.begin_write(first);
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.record_write(&written);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper flushes only after it has written its whole buffer.
        ready!(self.poll_write_ahead(cx))?;
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        let ended = self.connection.timeouts.ended();
        // With pipelining, the flush that completes a response may include a part of the next one.
        self.has_responded &= self.connection.timeouts.is_busy();
        self.answered = ended;
        self.is_flushed = true;
        if self.half_closed.is_some() && !self.awaits_response() {
            // hyper may see the end of the stream now.
            self.half_closed = None;
            cx.waker().wake_by_ref();
        }
        self.connection.flush_signal.record_flush();
        self.update_idle();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.connection.set_idle(false);
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
