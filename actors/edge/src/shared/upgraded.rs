//! The connection of an upgraded HTTP request, taken back from hyper so that it can be reset.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use skein_splice::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::shared::stream_wrapper::delegate_to_stream;

/// A connection after an upgrade.
#[derive(Debug)]
pub(crate) struct UpgradedStream<S> {
    /// The bytes that hyper has read beyond the last head.
    buffered: Bytes,
    pub(crate) stream: S,
}

impl<S: Stream + 'static> UpgradedStream<S> {
    /// # Panics
    /// If the connection that hyper was given is not a `TokioIo<S>`.
    pub(crate) fn new(upgraded: Upgraded) -> Self {
        let parts = upgraded.downcast::<TokioIo<S>>().expect("invariant: the type that hyper was given");
        Self { buffered: parts.read_buf, stream: parts.io.into_inner() }
    }
}

impl<S: Stream> Stream for UpgradedStream<S> {
    delegate_to_stream!();
}

impl<S: Stream> AsyncRead for UpgradedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.buffered.is_empty() {
            // An empty slice would keep hyper's whole buffer allocated.
            self.buffered = Bytes::new();
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let length = self.buffered.len().min(buf.remaining());
        buf.put_slice(&self.buffered.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> AsyncWrite for UpgradedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
