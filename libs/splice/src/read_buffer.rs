//! A buffer that exists only while bytes flow.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::AsyncRead;

const MIN_SIZE: usize = 8 << 10;
/// Each read and write is a system call, whose cost is small beside that of copying this many bytes.
const MAX_SIZE: usize = 128 << 10;

/// The bytes of the last read. The buffer grows while reads fill it, and is freed while the stream has no bytes.
#[derive(Debug, Default)]
pub struct ReadBuffer {
    bytes: Vec<u8>,
    next_size: usize,
}

impl ReadBuffer {
    pub(crate) fn with_bytes(bytes: Vec<u8>) -> Self {
        Self { bytes, next_size: 0 }
    }

    /// Replaces the bytes by the next ones of `from`. There are none at the end of the stream.
    pub fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin + ?Sized),
    ) -> Poll<io::Result<()>> {
        let size = self.next_size.clamp(MIN_SIZE, MAX_SIZE);
        if self.bytes.capacity() < size {
            self.bytes = Vec::with_capacity(size);
        }
        self.bytes.clear();
        let read = tokio_util::io::poll_read_buf(Pin::new(from), cx, &mut self.bytes);
        match read {
            Poll::Ready(Ok(length @ 1..)) => self.next_size = (2 * length).next_power_of_two().max(size / 2),
            Poll::Ready(Ok(0) | Err(_)) | Poll::Pending => self.bytes = Vec::new(),
        }
        read.map_ok(drop)
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;

    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn buffer_grows_with_bulk_and_is_freed_while_the_stream_waits() {
        let (mut near, mut far) = tokio::io::duplex(1 << 20);
        far.write_all(&vec![7; 376 << 10]).await.unwrap();
        let mut buffer = ReadBuffer::default();
        for kib in [8, 16, 32, 64, 128, 128] {
            poll_fn(|cx| buffer.poll_read(cx, &mut near)).await.unwrap();
            assert_eq!(buffer.bytes().len(), kib << 10);
        }
        assert!(buffer.poll_read(&mut Context::from_waker(Waker::noop()), &mut near).is_pending());
        assert_eq!(buffer.bytes.capacity(), 0);
    }
}
