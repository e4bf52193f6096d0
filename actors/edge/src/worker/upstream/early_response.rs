//! Preserves the response of a server that closes its connection before it has read the whole request.
//!
//! A server that refuses an upload (413, 401) often responds and closes at once. The next write then fails,
//! and hyper gives up at the first failed write although the response can still be read. [`EarlyResponseStream`]
//! reports such writes as successful. The reads that follow return the response, or the error.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use skein_splice::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::shared::stream_wrapper::delegate_to_stream;

/// A connection to a server whose response can be read after a write has failed.
#[derive(Debug)]
pub(crate) struct EarlyResponseStream<S, G = ()> {
    stream: S,
    /// A value that lives as long as the connection, such as one that counts open connections.
    _guard: G,
    /// Whether a write has failed because the peer closed the connection.
    is_closed: bool,
    masks_errors: bool,
}

impl<S, G> EarlyResponseStream<S, G> {
    pub(crate) fn new(stream: S, guard: G) -> Self {
        Self { stream, _guard: guard, is_closed: false, masks_errors: true }
    }

    /// Lets writes fail from now on, because the connection no longer carries HTTP.
    pub(crate) fn report_write_errors(&mut self) {
        self.is_closed = false;
        self.masks_errors = false;
    }

    /// Replaces the error of a closed connection by `success`.
    fn mask_close_error<T>(&mut self, written: Poll<io::Result<T>>, success: T) -> Poll<io::Result<T>> {
        match written {
            Poll::Ready(Err(error))
                if self.masks_errors
                    && matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) =>
            {
                self.is_closed = true;
                Poll::Ready(Ok(success))
            }
            Poll::Ready(_) | Poll::Pending => written,
        }
    }
}

impl<S: Stream, G: Send + Unpin> Stream for EarlyResponseStream<S, G> {
    delegate_to_stream!();
}

impl<S: AsyncRead + Unpin, G: Unpin> AsyncRead for EarlyResponseStream<S, G> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin, G: Unpin> AsyncWrite for EarlyResponseStream<S, G> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_closed {
            return Poll::Ready(Ok(buf.len()));
        }
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.mask_close_error(written, buf.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = bufs.iter().map(|buf| buf.len()).sum();
        if self.is_closed {
            return Poll::Ready(Ok(length));
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.mask_close_error(written, length)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_closed {
            return Poll::Ready(Ok(()));
        }
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.mask_close_error(flushed, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn response_is_readable_after_the_server_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        let mut client = EarlyResponseStream::new(client, ());
        client.write_all(b"unread").await.unwrap();
        server.write_all(b"413").await.unwrap();
        // The server has not read all bytes, so its kernel resets the connection.
        drop(server);
        for _ in 0..100 {
            client.write_all(&[0; 100_000]).await.unwrap();
        }
        client.flush().await.unwrap();
        assert!(client.is_closed);
        let mut response = Vec::new();
        // The read may end with the reset.
        let _ended = client.read_to_end(&mut response).await;
        assert_eq!(response, b"413");
    }
}
