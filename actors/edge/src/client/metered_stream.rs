//! A wrapper around a client's connection, through which hyper reads. The wrapper
//!
//! - counts the bytes of both directions,
//! - first returns the bytes that were read before hyper started,
//! - alters a head that hyper would accept and the edge must refuse, so that hyper refuses it,
//! - adds an error code and a line of help to the responses with which hyper refuses heads,
//! - ends each line of trailers with CR LF, since hyper treats a single LF as part of the line.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use skein_splice::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::client::connection::Connection;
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
}

/// A byte that is not allowed in a field name. hyper responds to such a head with status 400 and closes the
/// connection.
const INVALID_BYTE: u8 = 0;

impl<S> MeteredStream<S> {
    pub(crate) fn new(stream: S, connection: Arc<Connection>) -> Self {
        Self {
            stream,
            connection,
            buffered: Bytes::new(),
            heads: None,
            answered: 0,
            replacement: Bytes::new(),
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

    /// Records the result of a write in the connection's counters.
    fn record_write(&self, written: &Poll<io::Result<usize>>) {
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

impl<S: AsyncRead + Unpin> AsyncRead for MeteredStream<S> {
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
                ready!(polled)?;
            } else {
                let length = self.buffered.len().min(buf.remaining());
                buf.put_slice(&self.buffered[..length]);
                self.buffered.advance(length);
            }
            let received = buf.filled().len() - before;
            let accepted = self.check_heads(&mut buf.filled_mut()[before..])?;
            buf.set_filled(before + accepted);
            // An empty read would mean the end of the connection.
            if accepted > 0 || received == 0 {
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
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.record_write(&written);
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.is_refusing_head() {
            let refusal = bufs.iter().find(|buf| !buf.is_empty()).map_or(&[][..], |buf| &**buf);
            return self.poll_write_refusal(cx, refusal);
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.record_write(&written);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper flushes only after it has written its whole buffer.
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.answered = self.connection.timeouts.ended();
        self.connection.flush_signal.record_flush();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
