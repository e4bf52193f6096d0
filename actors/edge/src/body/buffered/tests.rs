use std::collections::VecDeque;
use std::sync::atomic::AtomicUsize;

use http_body_util::BodyExt;
use proptest::prelude::*;
use skein_model::NodeNumber;

use super::*;
use crate::EdgeConfig;

fn config(replay_buffer: usize, replay_budget: usize) -> EdgeConfig {
    let config = EdgeConfig::new(NodeNumber(1), "iad-1".parse().unwrap(), "iad".parse().unwrap());
    EdgeConfig { replay_buffer, replay_budget, ..config }
}

/// Storage in memory with this limit for one body, and this budget for all.
fn memory(limit: usize, budget: usize) -> Arc<BodyStorage> {
    Arc::new(BodyStorage::new(&config(limit, budget)))
}

/// A client's body as a list of chunks that are all available at once.
#[derive(Debug)]
struct Chunks(VecDeque<Bytes>);

impl Body for Chunks {
    type Data = Bytes;
    type Error = BodyError;
    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        Poll::Ready(self.0.pop_front().map(|chunk| Ok(Frame::data(chunk))))
    }
}

/// A body with chunks of these lengths, and its content.
fn body(chunks: &[usize], storage: &Arc<BodyStorage>) -> (BufferedBody<Chunks>, Vec<u8>) {
    let mut next = 0u8;
    let chunks: VecDeque<Bytes> = chunks
        .iter()
        .map(|length| {
            let chunk: Vec<u8> = (0..*length)
                .map(|_| {
                    next = next.wrapping_add(1);
                    next
                })
                .collect();
            chunk.into()
        })
        .collect();
    let content = chunks.iter().flatten().copied().collect();
    (BufferedBody::new(Chunks(chunks), Arc::clone(storage)), content)
}

async fn read(reader: BufferedBodyReader<Chunks>) -> Result<Vec<u8>, BodyError> {
    Ok(reader.collect().await?.to_bytes().to_vec())
}

#[tokio::test]
async fn body_can_be_read_again_and_earlier_readers_fail() {
    let budget = memory(50, 100);
    let (buffered, content) = body(&[3, 4, 5], &budget);
    let mut first = buffered.reader();
    assert!(first.frame().await.unwrap().is_ok());
    let second = buffered.reader();
    assert_eq!(first.frame().await.unwrap().unwrap_err(), BodyError::Superseded);
    assert_eq!(read(second).await.unwrap(), content);
    assert_eq!(read(buffered.reader()).await.unwrap(), content);
    assert_eq!(budget.left(), 88);
    drop(buffered);
    assert_eq!(budget.left(), 88, "a reader still holds the buffer");
    drop(first);
    assert_eq!(budget.left(), 100);
}

#[tokio::test]
async fn only_buffered_bytes_are_sent_before_admission() {
    let budget = memory(8, 100);
    let (buffered, content) = body(&[4, 4, 4], &budget);
    let mut first = buffered.reader();
    assert!(first.frame().await.unwrap().is_ok() && first.frame().await.unwrap().is_ok());
    let blocked = std::future::poll_fn(|cx| Poll::Ready(Pin::new(&mut first).poll_frame(cx).is_pending()));
    assert!(blocked.await, "the third chunk is over the limit");
    assert!(buffered.is_replayable(), "all sent bytes are buffered");
    let second = buffered.reader();
    buffered.admit();
    assert_eq!(read(second).await.unwrap(), content);
    assert!(!buffered.is_replayable());
    assert_eq!(budget.left(), 100, "a body that cannot be replayed is not buffered");
}

#[tokio::test]
async fn body_releases_sent_chunks_once_buffering_stops() {
    let budget = memory(50, 100);
    let (buffered, content) = body(&[4, 4, 4], &budget);
    drop(read(buffered.reader()).await.unwrap());
    let mut reader = buffered.reader();
    buffered.admit();
    let first_chunk = reader.frame().await.unwrap().unwrap().into_data().unwrap();
    buffered.stop_buffering();
    assert_eq!(budget.left(), 92);
    let remaining = read(reader).await.unwrap();
    assert_eq!([first_chunk.as_ref(), &remaining].concat(), content);
    assert_eq!(budget.left(), 100);
}

/// A body that counts how many of its chunks are in memory.
#[derive(Debug)]
struct CountedBody {
    chunks_left: usize,
    in_memory: Arc<AtomicUsize>,
}

struct Chunk(Vec<u8>, Arc<AtomicUsize>);

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.1.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Body for CountedBody {
    type Data = Bytes;
    type Error = BodyError;
    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.chunks_left == 0 {
            return Poll::Ready(None);
        }
        self.chunks_left -= 1;
        self.in_memory.fetch_add(1, Ordering::SeqCst);
        let chunk = Chunk(vec![7; 1_000], Arc::clone(&self.in_memory));
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_owner(chunk)))))
    }
}

/// However long the body is, memory holds at most the budget and the current chunk.
#[tokio::test]
async fn body_beyond_the_budget_streams_with_bounded_memory() {
    let budget = memory(1 << 20, 10_000);
    let in_memory = Arc::new(AtomicUsize::new(0));
    let buffered = BufferedBody::new(
        CountedBody { chunks_left: 5_000, in_memory: Arc::clone(&in_memory) },
        Arc::clone(&budget),
    );
    let mut reader = buffered.reader();
    buffered.admit();
    let mut bytes_read = 0;
    let mut peak = 0;
    while let Some(frame) = reader.frame().await {
        bytes_read += frame.unwrap().into_data().unwrap().len();
        peak = peak.max(in_memory.load(Ordering::SeqCst));
    }
    assert_eq!(bytes_read, 5_000_000);
    assert!(peak <= 11, "{peak} chunks at once");
    assert_eq!((buffered.complete().await, budget.left()), (Err(NotReplayable::Budget), 10_000));
}

#[tokio::test]
async fn body_that_cannot_be_written_to_its_file_is_sent_whole_but_not_replayed() {
    let config = EdgeConfig { replay_spool: 100, spool_dir: "/nonexistent".into(), ..config(8, 100) };
    let storage = Arc::new(BodyStorage::new(&config));
    let (buffered, content) = body(&[4, 4, 4, 4], &storage);
    let reader = buffered.reader();
    buffered.admit();
    assert_eq!(read(reader).await.unwrap(), content);
    assert_eq!((buffered.complete().await, storage.left()), (Err(NotReplayable::Disk), 100));
}

proptest! {
    /// The limit of one body or the budget of the node moves the body to a file, at any point of the first attempt.
    #[test]
    fn body_beyond_memory_is_replayed_from_a_file_up_to_its_limit(
        chunks in proptest::collection::vec(1usize..20, 0..12),
        limit in 0usize..40, budget in 0usize..40, replay_spool in 40u64..120, early_chunks in 0usize..12,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let config = EdgeConfig { replay_spool, spool_dir: dir.path().into(), ..config(limit, budget) };
            let storage = Arc::new(BodyStorage::new(&config));
            let (buffered, content) = body(&chunks, &storage);
            let mut reader = buffered.reader();
            buffered.admit();
            let mut sent = Vec::new();
            for _ in 0..early_chunks.min(chunks.len()) {
                sent.extend(reader.frame().await.unwrap().unwrap().into_data().unwrap());
            }
            assert!(content.starts_with(&sent));
            if content.len() as u64 > replay_spool {
                return assert_eq!(buffered.complete().await, Err(NotReplayable::Limit));
            }
            assert_eq!(buffered.complete().await, Ok(()));
            assert_eq!(read(buffered.reader()).await.unwrap(), content);
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the file has no name");
            let last = buffered.reader();
            buffered.admit();
            buffered.stop_buffering();
            assert_eq!((read(last).await.unwrap(), storage.left()), (content, budget));
        });
    }

    /// A body up to the limit is buffered completely. A longer one is reported as too long.
    #[test]
    fn body_is_buffered_completely_up_to_the_limit(
        chunks in proptest::collection::vec(1usize..20, 0..12), limit in 0usize..120, early_chunks in 0usize..12,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let budget = memory(limit, 1_000);
            let (buffered, content) = body(&chunks, &budget);
            let mut reader = buffered.reader();
            let mut sent = 0;
            // Some chunks are sent before the replay instruction arrives, all of them within the limit.
            for chunk in chunks.iter().take(early_chunks) {
                if sent + chunk > limit { break; }
                sent += chunk;
                assert!(reader.frame().await.unwrap().is_ok());
            }
            let complete = buffered.complete().await;
            if content.len() <= limit {
                assert_eq!(complete, Ok(()));
                assert_eq!(read(buffered.reader()).await.unwrap(), content);
                assert_eq!(budget.left(), 1_000 - content.len());
            } else {
                assert_eq!(complete, Err(NotReplayable::Limit));
            }
            drop((buffered, reader));
            assert_eq!(budget.left(), 1_000);
        });
    }
}
