//! The connections that can be spliced.

use std::io;
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::TcpStream;

/// A connection whose directions end separately, and that can fail.
///
/// After a write or [`Self::check`] has failed with [`io::ErrorKind::BrokenPipe`], reads still tell whether the peer had
/// closed its direction. After other errors they may return an end that the peer has not sent, as on Linux.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    /// Sets whether the peer sees a reset, instead of the end of the stream, when this value is dropped. Has no effect
    /// by default, which is right for streams whose peer sees a failure unless they were shut down.
    fn set_reset_on_drop(&mut self, _resets: bool) {}

    /// The number of written bytes that the peer has not acknowledged, and that a reset would discard. `None` if it is
    /// not known.
    fn unacknowledged(&self) -> Option<usize> {
        None
    }

    /// Makes the connection fail when its peer no longer has it, even if nothing is written.
    fn enable_keep_alive(&mut self) {}

    /// Checks whether the connection has failed, without reading or writing.
    ///
    /// # Errors
    /// The failure. It may be reported only once.
    fn check(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// The socket, if the stream is nothing more than that.
    fn as_socket(&self) -> Option<&TcpStream> {
        None
    }
}

impl Stream for TcpStream {
    fn set_reset_on_drop(&mut self, resets: bool) {
        // The kernel also applies this when the process is killed. It refuses the option for no TCP socket.
        let _infallible = SockRef::from(&*self).set_linger(resets.then_some(Duration::ZERO));
    }

    fn unacknowledged(&self) -> Option<usize> {
        let mut bytes: libc::c_int = 0;
        // `TIOCOUTQ` is another name of `SIOCOUTQ` (`tcp(7)`).
        #[allow(unsafe_code, reason = "the call writes one integer, which outlives it")]
        let result = unsafe { libc::ioctl(self.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
        usize::try_from(bytes).ok().filter(|_| result == 0)
    }

    fn enable_keep_alive(&mut self) {
        skein_tcp::keep_alive(self);
    }

    fn check(&mut self) -> io::Result<()> {
        self.take_error()?.map_or(Ok(()), Err)
    }

    fn as_socket(&self) -> Option<&TcpStream> {
        Some(self)
    }
}

/// A connection within the process. It cannot be reset, so it suits protocols that mark the ends of their messages.
impl Stream for DuplexStream {
    fn unacknowledged(&self) -> Option<usize> {
        Some(0)
    }
}

impl<S: Stream + ?Sized> Stream for Box<S> {
    fn set_reset_on_drop(&mut self, resets: bool) {
        S::set_reset_on_drop(self, resets);
    }

    fn unacknowledged(&self) -> Option<usize> {
        S::unacknowledged(self)
    }

    fn enable_keep_alive(&mut self) {
        S::enable_keep_alive(self);
    }

    fn check(&mut self) -> io::Result<()> {
        S::check(self)
    }

    fn as_socket(&self) -> Option<&TcpStream> {
        S::as_socket(self)
    }
}

impl<S: Stream + ?Sized> Stream for &mut S {
    fn set_reset_on_drop(&mut self, resets: bool) {
        S::set_reset_on_drop(self, resets);
    }

    fn unacknowledged(&self) -> Option<usize> {
        S::unacknowledged(self)
    }

    fn enable_keep_alive(&mut self) {
        S::enable_keep_alive(self);
    }

    fn check(&mut self) -> io::Result<()> {
        S::check(self)
    }

    fn as_socket(&self) -> Option<&TcpStream> {
        S::as_socket(self)
    }
}

/// A stream whose socket is out of reach. Its peer can't be told of a failure.
#[derive(Debug)]
pub struct Opaque<S>(pub S);

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for Opaque<S> {}

impl<S: AsyncRead + Unpin> AsyncRead for Opaque<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Opaque<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
