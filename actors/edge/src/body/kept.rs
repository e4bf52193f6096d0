//! The part of a request body that is kept for another attempt: in memory, or beyond its limits in a file.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;

use crate::body::spool::{Spool, Unwritten};
use crate::body::storage::BodyStorage;

/// The reason why a body cannot be sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NotReplayable {
    /// The body is longer than the limit of one request, or buffering has ended because a Machine responded.
    Limit,
    Budget,
    /// The disk has too little room, or has failed.
    Disk,
    /// The client disconnected, sent a malformed body, or sent no data for too long.
    Client,
}

/// The beginning of a body, and the position of its current reader.
#[derive(Debug)]
pub(super) struct KeptBytes {
    storage: Arc<BodyStorage>,
    /// The chunks in memory, in order. The reader has taken the first `chunks_read` of them.
    chunks: VecDeque<Bytes>,
    chunks_read: usize,
    /// The bytes in `chunks`, which are taken from the node's budget.
    memory: usize,
    /// Once its first write is complete, the file has all kept bytes.
    spool: Option<Box<Spool>>,
    /// The bytes that the reader has taken.
    position: u64,
}

impl KeptBytes {
    /// `length` is the announced length of the body. A body that is too long for memory is not kept there at all.
    pub(super) fn new(storage: Arc<BodyStorage>, length: Option<u64>) -> Self {
        let needs_file = |length: u64| length > storage.memory_limit as u64 && length <= storage.spool_limit;
        let spool = length.is_some_and(needs_file).then(Box::default);
        Self { storage, chunks: VecDeque::new(), chunks_read: 0, memory: 0, spool, position: 0 }
    }

    /// Keeps the next chunk of the body. [`Self::poll_stored`] must complete before any other call.
    pub(super) fn push(&mut self, chunk: &Bytes) -> Result<(), NotReplayable> {
        let fits_memory = self.spool.is_none() && self.memory + chunk.len() <= self.storage.memory_limit;
        if fits_memory && self.storage.reserve(chunk.len()) {
            self.memory += chunk.len();
            self.chunks.push_back(chunk.clone());
            return Ok(());
        }
        let spooled = self.spool.as_ref().map_or(0, |spool| spool.len());
        if spooled + (self.memory + chunk.len()) as u64 > self.storage.spool_limit {
            return Err(if fits_memory { NotReplayable::Budget } else { NotReplayable::Limit });
        }
        let in_memory = self.chunks.iter().cloned().collect();
        self.spool.get_or_insert_default().append(&self.storage, in_memory, chunk.clone());
        Ok(())
    }

    /// Waits until the last chunk is stored. Returns the chunk if it could not be.
    pub(super) fn poll_stored(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Bytes>> {
        let Some(spool) = &mut self.spool else { return Poll::Ready(Ok(())) };
        if let Err(Unwritten { chunk, error }) = ready!(spool.poll_written(cx)) {
            let dir = self.storage.spool_dir.display();
            tracing::warn!(%dir, %error, "a request body could not be kept for a replay");
            return Poll::Ready(Err(chunk));
        }
        if spool.len() > 0 {
            self.release_memory(self.chunks.len());
        }
        Poll::Ready(Ok(()))
    }

    /// The next kept chunk for the reader; `None` if it has taken all of them.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Bytes>>> {
        let chunk = match &mut self.spool {
            Some(spool) if self.position < spool.len() => ready!(spool.poll_read(self.position, cx))?,
            _ => {
                let Some(chunk) = self.chunks.get(self.chunks_read) else { return Poll::Ready(Ok(None)) };
                self.chunks_read += 1;
                chunk.clone()
            }
        };
        self.position += chunk.len() as u64;
        Poll::Ready(Ok(Some(chunk)))
    }

    /// Lets a new reader start at the beginning.
    pub(super) fn rewind(&mut self) {
        self.chunks_read = 0;
        self.position = 0;
    }

    /// Releases what the reader has taken. The file is released only as a whole.
    pub(super) fn release_read(&mut self) {
        self.release_memory(self.chunks_read);
        self.spool.take_if(|spool| spool.is_read_at(self.position));
    }

    /// Releases the first `chunks` chunks in memory.
    fn release_memory(&mut self, chunks: usize) {
        let bytes = self.chunks.drain(..chunks).map(|chunk| chunk.len()).sum();
        self.memory -= bytes;
        self.chunks_read = 0;
        if bytes > 0 {
            self.storage.release(bytes);
        }
    }
}

impl Drop for KeptBytes {
    fn drop(&mut self) {
        self.release_memory(self.chunks.len());
    }
}
