//! A TLS stream that sends the messages of rustls without delay.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use skein_splice::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;

/// The TLS stream of a client. rustls buffers its own messages, such as the refusal of a renegotiation, until
/// the next write, and a client whose server only reads would wait for them. So [`ClientTlsStream`] also
/// flushes them while it waits for data.
#[derive(Debug)]
pub(crate) struct ClientTlsStream<S>(TlsStream<S>);

impl<S> ClientTlsStream<S> {
    pub(super) fn new(stream: TlsStream<S>) -> Self {
        Self(stream)
    }

    /// The protocol that ALPN selected (RFC 7301).
    pub(crate) fn alpn(&self) -> Option<&[u8]> {
        self.0.get_ref().1.alpn_protocol()
    }
}

impl<S: Stream> Stream for ClientTlsStream<S> {
    fn set_reset_on_drop(&mut self, resets: bool) {
        self.0.get_mut().0.set_reset_on_drop(resets);
    }

    fn unacknowledged(&self) -> Option<usize> {
        self.0.get_ref().0.unacknowledged()
    }

    fn enable_keep_alive(&mut self) {
        self.0.get_mut().0.enable_keep_alive();
    }

    fn check(&mut self) -> io::Result<()> {
        self.0.get_mut().0.check()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for ClientTlsStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.0).poll_read(cx, buf) {
            // Many clients close their socket without `close_notify`, which is no failure of the connection.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            Poll::Pending if self.0.get_ref().1.wants_write() => {
                // If the socket is full, the next write sends the rest.
                let _sent = Pin::new(&mut self.0).poll_flush(cx)?;
                Poll::Pending
            }
            read @ (Poll::Ready(_) | Poll::Pending) => read,
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ClientTlsStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
