//! Copies one direction of a connection.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::time::Instant;

use crate::read_buffer::ReadBuffer;
use crate::stream::Stream;

/// What happened in one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// This number of bytes was passed on.
    Bytes(usize),
    /// The next bytes wait until the destination takes them.
    Blocked,
    /// The end of the stream was passed on.
    Closed,
}

/// The operation that failed.
#[derive(Debug)]
pub(crate) enum CopyError {
    Read(io::Error),
    Write(io::Error),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Copying,
    /// The source has ended, and the destination is being shut down.
    Closing,
    /// The source has ended, and the destination was told.
    Closed,
    /// The source has failed, and has no more bytes.
    Exhausted,
}

#[derive(Debug)]
pub(crate) struct Direction {
    buffer: ReadBuffer,
    /// The part of the buffer that is not written yet.
    unwritten: Range<usize>,
    needs_flush: bool,
    phase: Phase,
    /// Whether the source was reset. Linux reports that once, and later reads look like the end of the stream.
    is_source_reset: bool,
    last_write: Option<Instant>,
}

impl Direction {
    /// A direction that begins by writing `unwritten`, or that [is closed](Self::is_closed) already.
    pub(crate) fn new(unwritten: Vec<u8>, is_closed: bool) -> Self {
        Self {
            unwritten: 0..unwritten.len(),
            buffer: ReadBuffer::with_bytes(unwritten),
            needs_flush: false,
            phase: if is_closed { Phase::Closed } else { Phase::Copying },
            is_source_reset: false,
            last_write: None,
        }
    }

    /// Whether all bytes and the end of the stream were passed on.
    pub(crate) fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// Whether bytes wait until the destination takes them.
    pub(crate) fn is_blocked(&self) -> bool {
        !self.unwritten.is_empty()
    }

    pub(crate) fn unwritten(&self) -> &[u8] {
        // The range is left over from the last read when the buffer is freed.
        if self.is_blocked() { &self.buffer.bytes()[self.unwritten.clone()] } else { &[] }
    }

    pub(crate) fn last_write(&self) -> Option<Instant> {
        self.last_write
    }

    /// Notes that the source was reset. Its remaining bytes are still copied, but not followed by an end.
    pub(crate) fn mark_source_reset(&mut self) {
        self.is_source_reset = true;
    }

    /// Copies until the source has no more bytes. After a failed read, a further call flushes the destination.
    pub(crate) fn poll_copy(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut dyn Stream,
        to: &mut dyn Stream,
        report: &mut dyn FnMut(Progress),
    ) -> Poll<Result<(), CopyError>> {
        loop {
            if self.poll_write(cx, to, report).map_err(CopyError::Write)?.is_pending() {
                report(Progress::Blocked);
                return Poll::Pending;
            }
            match self.phase {
                Phase::Copying => {
                    if self.poll_read(cx, from).map_err(CopyError::Read)?.is_pending() {
                        ready!(self.poll_flush(cx, to))?;
                        return Poll::Pending;
                    }
                }
                Phase::Closing => {
                    ready!(Pin::new(&mut *to).poll_shutdown(cx)).map_err(CopyError::Write)?;
                    // The destination still gets the bytes that its kernel holds when the splice has ended.
                    to.set_reset_on_drop(false);
                    self.phase = Phase::Closed;
                    report(Progress::Closed);
                }
                Phase::Closed => return Poll::Ready(Ok(())),
                Phase::Exhausted => return self.poll_flush(cx, to),
            }
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, from: &mut dyn Stream) -> Poll<io::Result<()>> {
        let result = ready!(self.buffer.poll_read(cx, from));
        match (&result, self.buffer.bytes().len()) {
            (Ok(()), 0) if !self.is_source_reset => self.phase = Phase::Closing,
            (Ok(()), 0) | (Err(_), _) => self.phase = Phase::Exhausted,
            (Ok(()), length) => self.unwritten = 0..length,
        }
        Poll::Ready(result)
    }

    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        to: &mut dyn Stream,
        report: &mut dyn FnMut(Progress),
    ) -> Poll<io::Result<()>> {
        while self.is_blocked() {
            let written =
                ready!(Pin::new(&mut *to).poll_write(cx, &self.buffer.bytes()[self.unwritten.clone()]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unwritten.start += written;
            self.needs_flush = true;
            self.last_write = Some(Instant::now());
            report(Progress::Bytes(written));
        }
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>, to: &mut dyn Stream) -> Poll<Result<(), CopyError>> {
        if self.needs_flush {
            ready!(Pin::new(to).poll_flush(cx)).map_err(CopyError::Write)?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}
