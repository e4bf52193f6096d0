//! Carries a connection over a transport that may lose half-closes and resets, such as an upgraded HTTP connection
//! through a proxy.
//!
//! A frame is a length of two bytes (big endian) and that many bytes. An empty frame ends its direction. If the
//! transport ends before that frame, the connection has failed.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, BufReader, ReadBuf};

use crate::stream::Stream;

/// The read buffer, in bytes.
const BUFFER_SIZE: usize = 32 << 10;

/// A connection in frames. The other end of the transport has one, too.
#[derive(Debug)]
pub struct Framed<T> {
    transport: BufReader<T>,
    reading: Reading,
    /// The rest of the frame that is being written.
    unwritten: Vec<u8>,
    is_shut_down: bool,
}

/// What the next byte of the transport is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reading {
    FirstLengthByte,
    /// The second byte of a length, whose first byte is this one.
    SecondLengthByte(u8),
    /// Payload, of which this many bytes are left.
    Payload(usize),
    Ended,
}

impl<T: AsyncRead + AsyncWrite + Unpin> Framed<T> {
    /// Takes a transport on which no frame was sent yet.
    pub fn new(transport: T) -> Self {
        let transport = BufReader::with_capacity(BUFFER_SIZE, transport);
        Self { transport, reading: Reading::FirstLengthByte, unwritten: Vec::new(), is_shut_down: false }
    }

    fn poll_unwritten(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unwritten.is_empty() {
            let written = ready!(Pin::new(&mut self.transport).poll_write(cx, &self.unwritten))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unwritten.drain(..written);
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for Framed<T> {
    fn check(&mut self) -> io::Result<()> {
        if self.reading != Reading::Ended {
            return Ok(());
        }
        // No frame follows the empty one, so the transport is readable only when it has ended.
        match Pin::new(&mut self.transport).poll_fill_buf(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(_) => Err(io::ErrorKind::BrokenPipe.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for Framed<T> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let filled_before = buf.filled().len();
        while this.reading != Reading::Ended && buf.filled().len() == filled_before && buf.remaining() > 0 {
            let bytes = ready!(Pin::new(&mut this.transport).poll_fill_buf(cx))?;
            let Some(&first) = bytes.first() else {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            };
            let (taken, next) = match this.reading {
                Reading::FirstLengthByte => (1, Reading::SecondLengthByte(first)),
                Reading::SecondLengthByte(high) => match u16::from_be_bytes([high, first]) {
                    0 => (1, Reading::Ended),
                    length => (1, Reading::Payload(length.into())),
                },
                Reading::Payload(left) => {
                    let taken = left.min(bytes.len()).min(buf.remaining());
                    buf.put_slice(&bytes[..taken]);
                    (
                        taken,
                        if taken == left { Reading::FirstLengthByte } else { Reading::Payload(left - taken) },
                    )
                }
                Reading::Ended => (0, Reading::Ended),
            };
            Pin::new(&mut this.transport).consume(taken);
            this.reading = next;
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Framed<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_shut_down {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        }
        ready!(self.poll_unwritten(cx))?;
        let length = u16::try_from(buf.len()).unwrap_or(u16::MAX);
        if length > 0 {
            self.unwritten.extend(length.to_be_bytes());
            self.unwritten.extend_from_slice(&buf[..length.into()]);
        }
        Poll::Ready(Ok(length.into()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_unwritten(cx))?;
        Pin::new(&mut self.transport).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !std::mem::replace(&mut self.is_shut_down, true) {
            self.unwritten.extend([0, 0]);
        }
        self.poll_flush(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn only_a_shutdown_is_the_end_of_the_stream() {
        let sent: Vec<u8> = (0..70_000_u32).map(|number| (number % 251) as u8).collect();
        for shuts_down in [true, false] {
            // Three bytes at a time, so that lengths are split, too.
            let (near, far) = duplex(3);
            let mut near = Framed::new(near);
            let mut far = Framed::new(far);
            let mut received = Vec::new();
            let sending = async {
                near.write_all(&sent).await.unwrap();
                if shuts_down { near.shutdown().await } else { near.flush().await }.unwrap();
                drop(near);
            };
            let ((), result) = tokio::join!(sending, far.read_to_end(&mut received));
            assert_eq!((result.is_ok(), received == sent), (shuts_down, true));
        }
    }
}
