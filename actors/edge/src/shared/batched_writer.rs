//! [`BatchedWriter`] buffers small writes until the thread has run all ready tasks, and then sends them one
//! after the other: waking a sleeping peer is a large part of the cost of a write, and a peer that was woken
//! for the first message finds the others. Large writes, and all writes on threads that do not call
//! [`flush_before_park`], are sent at once. Bytes leave in the order of the writes; at most
//! [`MAX_CONNECTIONS`] connections of a thread have buffered bytes, for at most [`MAX_IO`] reads and writes
//! of the thread. A stream that is dropped first sends its buffered bytes, as far as the kernel has room for
//! them.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, send};
use skein_splice::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// The maximum number of bytes that a connection buffers. They are copied into one buffer, since a vectored
/// write costs the kernel more.
const MAX_BUFFERED: usize = 2048;
/// The number of connections of a thread with buffered bytes at which all are sent. A saturated thread is 5 %
/// slower with a quarter of this.
const MAX_CONNECTIONS: usize = 64;
/// The number of other reads and writes of a thread after which all buffered bytes are sent.
const MAX_IO: usize = 128;

/// A TCP stream whose small writes are sent together with those of other streams.
#[derive(Debug)]
pub(crate) struct BatchedWriter {
    stream: TcpStream,
    pending: Arc<PendingWrite>,
}

#[derive(Debug)]
struct PendingWrite {
    state: Mutex<UnsentBytes>,
    /// Whether the connection's task must send the rest itself, because a send failed or was incomplete.
    send_failed: AtomicBool,
}

#[derive(Debug)]
struct UnsentBytes {
    /// `None` after the stream was dropped.
    fd: Option<RawFd>,
    bytes: Vec<u8>,
    task: Option<Waker>,
    /// Whether a send found the connection reset. The kernel reports that once, and reads then look like its end.
    is_reset: bool,
}

#[derive(Default)]
struct ThreadWrites {
    /// Whether the thread calls [`flush_before_park`].
    is_enabled: bool,
    writes: Vec<Arc<PendingWrite>>,
    /// The number of other reads and writes since bytes were buffered.
    io_count: usize,
    /// Buffers for reuse.
    spare: Vec<Vec<u8>>,
}

thread_local! {
    static THREAD_WRITES: RefCell<ThreadWrites> = RefCell::default();
}

/// Sends the buffered bytes of this thread's connections, and enables buffering on this thread. A
/// single-threaded runtime calls this function before it parks.
pub fn flush_before_park() {
    THREAD_WRITES.with_borrow_mut(|thread| {
        thread.is_enabled = true;
        thread.send();
    });
}

impl ThreadWrites {
    fn send(&mut self) {
        self.io_count = 0;
        for pending in self.writes.drain(..) {
            let sent = pending.lock().send(&pending.send_failed);
            if let Some(bytes) =
                sent.filter(|bytes| bytes.capacity() <= MAX_BUFFERED && self.spare.len() < MAX_CONNECTIONS)
            {
                self.spare.push(bytes);
            }
        }
    }

    /// Counts a read or write of the thread while bytes are buffered.
    fn count_io(&mut self) {
        if !self.writes.is_empty() {
            self.io_count += 1;
            if self.io_count >= MAX_IO {
                self.send();
            }
        }
    }
}

impl PendingWrite {
    fn lock(&self) -> MutexGuard<'_, UnsentBytes> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl UnsentBytes {
    /// Sends the buffered bytes, and returns the buffer if all of them were sent.
    fn send(&mut self, send_failed: &AtomicBool) -> Option<Vec<u8>> {
        let fd = self.fd?;
        while !self.bytes.is_empty() {
            match send(fd, &self.bytes, MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT) {
                Ok(sent) => drop(self.bytes.drain(..sent)),
                Err(Errno::EINTR) => {}
                Err(error) => {
                    self.is_reset |= error == Errno::ECONNRESET;
                    // The socket is full or the connection failed. The task sends the rest, or gets the same
                    // error.
                    send_failed.store(true, Ordering::Release);
                    if let Some(task) = self.task.take() {
                        task.wake();
                    }
                    return None;
                }
            }
        }
        Some(std::mem::take(&mut self.bytes))
    }
}

impl BatchedWriter {
    pub(crate) fn new(stream: TcpStream) -> Self {
        let state =
            UnsentBytes { fd: Some(stream.as_raw_fd()), bytes: Vec::new(), task: None, is_reset: false };
        let pending =
            Arc::new(PendingWrite { state: Mutex::new(state), send_failed: AtomicBool::new(false) });
        Self { stream, pending }
    }

    /// Buffers the bytes. Returns false if they must be sent at once.
    fn buffer(&self, cx: &Context<'_>, bufs: &[IoSlice<'_>], length: usize) -> bool {
        THREAD_WRITES.with_borrow_mut(|thread| {
            if !thread.is_enabled {
                return false;
            }
            let mut state = self.pending.lock();
            let was_empty = state.bytes.is_empty();
            if state.bytes.len() + length > MAX_BUFFERED || self.pending.send_failed.load(Ordering::Acquire) {
                return false;
            }
            if was_empty {
                state.bytes = thread.spare.pop().unwrap_or_else(|| Vec::with_capacity(MAX_BUFFERED));
                if state.task.as_ref().is_none_or(|task| !task.will_wake(cx.waker())) {
                    state.task = Some(cx.waker().clone());
                }
            }
            bufs.iter().for_each(|buf| state.bytes.extend_from_slice(buf));
            drop(state);
            if was_empty {
                thread.writes.push(Arc::clone(&self.pending));
                if thread.writes.len() >= MAX_CONNECTIONS {
                    thread.send();
                }
            }
            true
        })
    }

    /// Sends the buffered bytes, which must go out before any later write.
    fn poll_pending(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.pending.lock();
        while !state.bytes.is_empty() {
            let sent = ready!(Pin::new(&mut self.stream).poll_write(cx, &state.bytes))?;
            state.bytes.drain(..sent);
        }
        self.pending.send_failed.store(false, Ordering::Release);
        Poll::Ready(Ok(()))
    }
}

impl Drop for BatchedWriter {
    fn drop(&mut self) {
        let mut state = self.pending.lock();
        // The caller has dropped the stream, so an error cannot be reported.
        drop(state.send(&self.pending.send_failed));
        state.fd = None;
        state.task = None;
    }
}

impl Stream for BatchedWriter {
    fn set_reset_on_drop(&mut self, resets: bool) {
        self.stream.set_reset_on_drop(resets);
    }

    fn unacknowledged(&self) -> Option<usize> {
        self.stream.unacknowledged().map(|bytes| bytes + self.pending.lock().bytes.len())
    }

    fn enable_keep_alive(&mut self) {
        self.stream.enable_keep_alive();
    }

    fn check(&mut self) -> io::Result<()> {
        self.stream.check()
    }
}

impl AsyncRead for BatchedWriter {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        THREAD_WRITES.with_borrow_mut(ThreadWrites::count_io);
        let room = buf.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        if buf.remaining() == room && self.pending.lock().is_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BatchedWriter {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = bufs.iter().map(|buf| buf.len()).sum();
        if length <= MAX_BUFFERED && self.buffer(cx, bufs, length) {
            return Poll::Ready(Ok(length));
        }
        THREAD_WRITES.with_borrow_mut(ThreadWrites::count_io);
        ready!(self.poll_pending(cx))?;
        if length > MAX_BUFFERED {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        }
        let mut joined = [0; MAX_BUFFERED];
        let mut end = 0;
        for buf in bufs {
            joined[end..end + buf.len()].copy_from_slice(buf);
            end += buf.len();
        }
        Pin::new(&mut self.stream).poll_write(cx, &joined[..length])
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Buffered bytes are sent before the thread parks, unless a send has failed.
        if self.pending.send_failed.load(Ordering::Acquire) {
            ready!(self.poll_pending(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_pending(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::runtime::{Builder, Runtime};

    use super::*;

    fn batching_runtime() -> Runtime {
        flush_before_park();
        Builder::new_current_thread().enable_all().on_thread_park(flush_before_park).build().unwrap()
    }

    async fn pair() -> (BatchedWriter, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let writer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (BatchedWriter::new(writer), listener.accept().await.unwrap().0)
    }

    fn has_received_nothing(peer: &TcpStream) -> bool {
        peer.try_read(&mut [0; 1]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    #[test]
    fn small_writes_are_buffered_only_on_threads_that_flush_before_parking() {
        batching_runtime().block_on(async {
            let (mut writer, mut peer) = pair().await;
            writer.write_all(b"hel").await.unwrap();
            writer.write_all(b"lo").await.unwrap();
            let mut received = [0; 5];
            peer.read_exact(&mut received).await.unwrap();
            assert_eq!(&received, b"hello");
            writer.write_all(b"x").await.unwrap();
            assert!(has_received_nothing(&peer), "the thread has not parked");
        });
        let at_once = std::thread::spawn(|| {
            Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                let (mut writer, peer) = pair().await;
                writer.write_all(b"x").await.unwrap();
                writer.pending.lock().bytes.is_empty() && peer.peek(&mut [0; 1]).await.unwrap() == 1
            })
        });
        assert!(at_once.join().unwrap());
    }

    #[test]
    fn buffered_writes_are_sent_when_a_limit_is_reached() {
        batching_runtime().block_on(async {
            let mut pairs = Vec::new();
            for _ in 0..MAX_CONNECTIONS {
                pairs.push(pair().await);
            }
            for (writer, _) in &mut pairs {
                writer.write_all(b"x").await.unwrap();
            }
            assert!(pairs.iter().all(|(writer, _)| writer.pending.lock().bytes.is_empty()));
            let (writer, _) = &mut pairs[0];
            writer.write_all(b"x").await.unwrap();
            let pending = |writer: &BatchedWriter| !writer.pending.lock().bytes.is_empty();
            assert!(pending(writer));
            for _ in 0..MAX_IO {
                assert!(pending(writer));
                THREAD_WRITES.with_borrow_mut(ThreadWrites::count_io);
            }
            assert!(!pending(writer));
        });
    }

    /// The peer reads late, so some sends are incomplete. Small and large writes are mixed.
    #[test]
    fn bytes_arrive_in_order_at_a_slow_peer() {
        batching_runtime().block_on(async {
            let (mut writer, mut peer) = pair().await;
            let sent: Vec<u8> = (0..8_000_000u32).map(|n| (n / 251) as u8).collect();
            let writing = async {
                let mut rest = &sent[..];
                let mut size = 1;
                while !rest.is_empty() {
                    let (now, later) = rest.split_at(size.min(rest.len()));
                    writer.write_all(now).await.unwrap();
                    writer.flush().await.unwrap();
                    rest = later;
                    size = size * 7 % 5003 + 1;
                }
                drop(writer);
            };
            let reading = async {
                tokio::task::yield_now().await;
                let mut received = Vec::new();
                peer.read_to_end(&mut received).await.unwrap();
                received
            };
            let ((), received) = tokio::join!(writing, reading);
            assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
        });
    }

    #[test]
    fn dropped_stream_sends_its_buffered_bytes() {
        batching_runtime().block_on(async {
            let (mut writer, mut peer) = pair().await;
            writer.write_all(b"last words").await.unwrap();
            drop(writer);
            let mut received = Vec::new();
            peer.read_to_end(&mut received).await.unwrap();
            assert_eq!(received, b"last words");
        });
    }

    #[test]
    fn failed_send_is_reported_by_a_later_write() {
        batching_runtime().block_on(async {
            let (mut writer, peer) = pair().await;
            peer.set_zero_linger().unwrap();
            drop(peer);
            let failing = async {
                loop {
                    if let Err(error) = writer.write_all(b"x").await {
                        break error;
                    }
                    // Sleeping parks the thread, which first sends the buffered bytes.
                    tokio::time::sleep(std::time::Duration::from_millis(1)).await;
                }
            };
            let failed = tokio::time::timeout(std::time::Duration::from_secs(60), failing).await;
            let failed = failed.expect("a write should fail once a send has failed");
            assert!(matches!(failed.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset), "{failed}");
        });
    }
}
