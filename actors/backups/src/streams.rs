//! Compressed bytes that one node produces while another reads them. No disk holds them on the way.
//!
//! The reader asks for numbered parts, as for those of an archive. The producer keeps the latest ones, so that a stream
//! survives a broken connection, and answers with an empty part while it has nothing, so that no query times out.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use skein_cluster::bulk::PART_BYTES;
use skein_entropy as entropy;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

use crate::error::BackupError;
use crate::meters::{Meter, Reading};
use crate::store::ObjectChunks;

pub(crate) const COMPRESSION_LEVEL: i32 = 1;
/// The parts by which one end of a channel is usually ahead of the other.
pub(crate) const QUEUED_PARTS: usize = 16;
/// Twice the parts that a reader asks for at once.
const KEPT_PARTS: u64 = 256;
/// How long a query waits for bytes.
const LONGEST_WAIT: Duration = Duration::from_secs(2);
/// The idle time after which an unread stream is closed, which ends its producer. It is longer than the outage that a move
/// outlasts.
const ABANDONED: Duration = Duration::from_secs(90);

/// The next bytes; `None` after the last ones.
type Chunk = Result<Option<Bytes>, BackupError>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StreamPart {
    pub(crate) chunk: Chunk,
    pub(crate) progress: Reading,
}

skein_model::formats! {
    StreamPart: "part of a stream",
}

/// The streams of a node, by name. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Streams(Arc<Mutex<BTreeMap<u64, Arc<tokio::sync::Mutex<Outgoing>>>>>);

struct Outgoing {
    chunks: mpsc::Receiver<Chunk>,
    /// The parts before the one with the number `next`.
    kept: VecDeque<Chunk>,
    next: u64,
    meter: Arc<Meter>,
    asked_at: Instant,
}

fn broken() -> BackupError {
    BackupError::Unavailable("the transfer between nodes was given up".into())
}

impl Streams {
    fn all(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<tokio::sync::Mutex<Outgoing>>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The producer can be `queued` parts ahead of the reader.
    pub(crate) fn open(&self, queued: usize) -> Producer {
        let (sender, chunks) = mpsc::channel(queued);
        let producer =
            Producer { name: u64::from_le_bytes(entropy::secret()), meter: Arc::default(), sender };
        let meter = Arc::clone(&producer.meter);
        let outgoing = Outgoing { chunks, kept: VecDeque::new(), next: 0, meter, asked_at: Instant::now() };
        self.all().insert(producer.name, Arc::new(outgoing.into()));
        producer
    }

    pub(crate) fn close(&self, name: u64) {
        self.all().remove(&name);
    }

    pub(crate) fn close_all(&self) {
        self.all().clear();
    }

    pub(crate) fn close_abandoned(&self) {
        self.all()
            .retain(|_, stream| !stream.try_lock().is_ok_and(|stream| stream.asked_at.elapsed() > ABANDONED));
    }

    /// `None` if there is no such stream.
    pub(crate) async fn part(&self, name: u64, number: u64) -> Option<StreamPart> {
        let deadline = Instant::now() + LONGEST_WAIT;
        let stream = self.all().get(&name).cloned()?;
        let mut stream = stream.lock().await;
        stream.asked_at = Instant::now();
        Some(StreamPart { chunk: stream.chunk(number, deadline).await, progress: stream.meter.read() })
    }
}

impl Outgoing {
    async fn chunk(&mut self, number: u64, deadline: Instant) -> Chunk {
        if number.abs_diff(self.next) > KEPT_PARTS {
            return Err(broken());
        }
        while self.next <= number {
            let chunk = timeout_at(deadline, self.chunks.recv()).await;
            self.kept.push_back(
                chunk.map_or(Ok(Some(Bytes::new())), |chunk| chunk.unwrap_or_else(|| Err(broken()))),
            );
            self.next += 1;
            if self.kept.len() as u64 > KEPT_PARTS {
                self.kept.pop_front();
            }
        }
        self.kept[self.kept.len() - (self.next - number) as usize].clone()
    }
}

/// The writing end of a stream. Without a call of [`Self::end`], the reader gets an error.
#[derive(Clone)]
pub(crate) struct Producer {
    pub(crate) name: u64,
    pub(crate) meter: Arc<Meter>,
    sender: mpsc::Sender<Chunk>,
}

impl Producer {
    /// Sends what `write` writes. Blocks.
    pub(crate) fn compress(&self, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        let parts = BufWriter::with_capacity(PART_BYTES as usize, self.clone());
        let mut compressed = BufWriter::new(zstd::Encoder::new(parts, COMPRESSION_LEVEL)?);
        write(&mut compressed)?;
        compressed.into_inner().map_err(io::IntoInnerError::into_error)?.finish()?.flush()
    }

    /// Sends bytes that are compressed already.
    pub(crate) async fn forward(&self, mut chunks: ObjectChunks<'_>) -> Result<(), BackupError> {
        while let Some(chunk) = chunks.try_next().await? {
            for part in chunk.chunks(PART_BYTES as usize) {
                self.sender.send(Ok(Some(chunk.slice_ref(part)))).await.map_err(|_| broken())?;
                self.meter.add(part.len() as u64);
            }
        }
        Ok(())
    }

    pub(crate) async fn end(self, result: Result<(), BackupError>) {
        if let Err(unsent) = self.sender.send(result.map(|()| None)).await {
            tracing::debug!(result = ?unsent.0, "the reader has left before the end of a stream");
        }
    }
}

impl Write for Producer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(PART_BYTES as usize)];
        self.sender
            .blocking_send(Ok(Some(Bytes::copy_from_slice(part))))
            .map_err(|_| io::Error::other(broken()))?;
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Lets `read` work on the decompressed bytes, on a thread that may block. Its result counts only if the chunks end
/// without an error.
pub(crate) async fn decompress<T: Send + 'static>(
    mut chunks: ObjectChunks<'_>,
    read: impl FnOnce(&mut dyn Read) -> io::Result<T> + Send + 'static,
) -> Result<T, BackupError> {
    let (sender, receiver) = mpsc::channel(QUEUED_PARTS);
    let reading = spawn_blocking(move || {
        let mut bytes = BufReader::new(zstd::Decoder::new(ChunkReader { receiver, rest: Bytes::new() })?);
        let value = read(&mut bytes)?;
        io::copy(&mut bytes, &mut io::sink()).map(|_| value)
    });
    let feeding = async move {
        // The receiver is gone only after an error, which the thread returns.
        while let Some(chunk) = chunks.try_next().await?
            && sender.send(chunk).await.is_ok()
        {}
        Ok::<_, BackupError>(())
    };
    let fed = feeding.await;
    let value = reading.await?;
    fed?;
    Ok(value?)
}

struct ChunkReader {
    receiver: mpsc::Receiver<Bytes>,
    rest: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            let Some(chunk) = self.receiver.blocking_recv() else { return Ok(0) };
            self.rest = chunk;
        }
        (&mut self.rest).reader().read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt as _, stream};

    use super::*;
    use crate::store::one_piece;

    #[tokio::test(start_paused = true)]
    async fn parts_are_the_same_in_any_order_and_when_repeated() {
        let streams = Streams::default();
        let producer = streams.open(QUEUED_PARTS);
        let name = producer.name;
        let part = async |number| streams.part(name, number).await.unwrap().chunk;
        producer.forward(one_piece(b"first".to_vec())).await.unwrap();

        assert_eq!(part(1).await, Ok(Some(Bytes::new())), "the producer has nothing yet");
        producer.end(Ok(())).await;

        assert_eq!(
            [part(2).await, part(0).await, part(2).await],
            [Ok(None), Ok(Some("first".into())), Ok(None)]
        );
        assert_eq!(part(u64::MAX).await, Err(broken()));
    }

    #[tokio::test(start_paused = true)]
    async fn each_end_learns_that_the_other_is_gone() {
        let streams = Streams::default();
        let name = streams.open(1).name;
        assert_eq!(streams.part(name, 0).await.unwrap().chunk, Err(broken()));

        let producer = streams.open(1);
        tokio::time::advance(ABANDONED * 2).await;
        streams.close_abandoned();
        assert_eq!(producer.forward(one_piece(vec![0])).await, Err(broken()));
    }

    #[tokio::test]
    async fn failure_after_the_last_byte_fails_the_reader() {
        let all = zstd::encode_all(&b"all"[..], COMPRESSION_LEVEL).unwrap();
        let chunks = stream::iter([Ok(all.into()), Err(broken())]).boxed();
        assert_eq!(decompress(chunks, |from| from.read_exact(&mut [0; 3])).await, Err(broken()));
    }
}
