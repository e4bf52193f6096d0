//! Request bodies that can be sent more than once.
//!
//! A body is buffered while it is sent, up to a limit per request and within the node's budget, so that it
//! can be sent again after a refusal, a failed attempt or a replay. Before a worker has admitted the request,
//! only buffered bytes are sent, so a refusal never loses any.
//!
//! The lock is held for one poll of the client's connection, and only one reader is active at a time.

mod request_body;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Version};
use http_body::{Body, Frame, SizeHint};
use skein_routing::headers::clean_trailers;

pub(crate) use self::request_body::{RequestBody, UnsentBody};
use crate::body::error::BodyError;
use crate::body::incoming_body::IncomingBody;
use crate::shared::client_timeouts::TimedConnection;
use crate::shared::idle_timer::IdleTimer;

/// The bytes that all buffered bodies of a node may still use together.
#[derive(Debug)]
pub(crate) struct Budget(AtomicUsize);

impl Budget {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(AtomicUsize::new(bytes))
    }

    fn reserve(&self, bytes: usize) -> bool {
        self.0.fetch_update(Ordering::AcqRel, Ordering::Relaxed, |left| left.checked_sub(bytes)).is_ok()
    }

    fn release(&self, bytes: usize) {
        self.0.fetch_add(bytes, Ordering::AcqRel);
    }

    /// The bytes that are not in use.
    pub(crate) fn left(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// The reason why a body cannot be sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NotReplayable {
    /// The body is longer than the limit of one request, or buffering has ended because a Machine responded.
    Limit,
    Budget,
    /// The client disconnected, sent a malformed body, or sent no data for too long.
    Client,
}

/// A request body that is buffered so that it can be sent more than once. `B` is the client's body.
#[derive(Debug)]
pub(crate) struct BufferedBody<B = IncomingBody>(Arc<BodyBuffer<B>>);

#[derive(Debug)]
struct BodyBuffer<B> {
    state: Mutex<BufferedSource<B>>,
    budget: Arc<Budget>,
    limit: usize,
    /// The exact length, if the client announced it.
    length: Option<u64>,
    /// Frames that readers have taken, counted over all readers. The end of a body counts as a frame.
    frames_read: AtomicU64,
}

#[derive(Debug)]
struct BufferedSource<B> {
    source: B,
    /// The buffered chunks, in order. The current reader has taken the first `chunks_read` of them.
    chunks: VecDeque<Bytes>,
    chunks_read: usize,
    /// The bytes in `chunks`, which are taken from the budget.
    buffered_bytes: usize,
    /// A chunk that could not be buffered. It is not sent until the request is admitted.
    unbuffered: Option<(Bytes, NotReplayable)>,
    trailers: Option<HeaderMap>,
    ended: bool,
    /// Whether new chunks are buffered.
    is_buffering: bool,
    /// Set once a byte was sent that is not buffered, or once the client failed.
    not_replayable: Option<NotReplayable>,
    admitted: bool,
    /// The number of the current reader. Earlier readers are superseded.
    generation: u64,
    waker: Option<Waker>,
    /// The timeout for the next part of the body, while one applies.
    body_timeout: Option<BodyTimeout>,
    timed_out: bool,
    /// Whether the last read found no data, so that the body waits for the client.
    waits_for_client: bool,
    /// Whether the client still waits for `100 Continue`, because no Machine has accepted the request yet.
    awaits_continue: bool,
}

/// The timer that limits how long a body may bring no data.
#[derive(Debug)]
enum BodyTimeout {
    /// The timeouts of the HTTP/1 connection, which carries only this request.
    Connection(Arc<dyn TimedConnection>),
    /// A timer of this body. An HTTP/2 connection carries many requests, so its timeouts cannot tell which
    /// body is late.
    Timer(IdleTimer),
}

impl Drop for BodyTimeout {
    fn drop(&mut self) {
        if let Self::Connection(connection) = self {
            connection.timeouts().end_body();
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> BufferedSource<B> {
    /// Polls the client's body for the next frame, and fails if the body timed out.
    fn poll_source(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let polled = Pin::new(&mut self.source).poll_frame(cx);
        self.waits_for_client = polled.is_pending();
        if let Some(BodyTimeout::Timer(idle_timer)) = &mut self.body_timeout
            && idle_timer.exceeded_after_poll(polled.is_ready(), cx)
        {
            (self.body_timeout, self.timed_out) = (None, true);
            return Poll::Ready(Some(Err(BodyError::Client)));
        }
        polled.map(|frame| frame.map(|frame| frame.map_err(|_| BodyError::Client)))
    }

    /// Stops the timeout if the chunk that was just read is the last.
    fn stop_timeout_after_last_chunk(&mut self) {
        if self.source.is_end_stream() {
            self.body_timeout = None;
        }
    }

    /// Marks the body as complete.
    fn end(&mut self) {
        self.ended = true;
        self.body_timeout = None;
    }
}

/// Reads a [`BufferedBody`] from its beginning.
#[derive(Debug)]
pub(crate) struct BufferedBodyReader<B = IncomingBody> {
    body: Arc<BodyBuffer<B>>,
    generation: u64,
    done: bool,
}

impl<B: Body<Data = Bytes> + Unpin> BufferedBody<B> {
    pub(crate) fn new(source: B, limit: usize, budget: Arc<Budget>) -> Self {
        let length = source.size_hint().exact();
        // A body whose announced length exceeds the limit is not buffered: that would only spend the budget.
        let too_long = length.is_some_and(|length| length > limit as u64);
        let state = BufferedSource {
            source,
            chunks: VecDeque::new(),
            chunks_read: 0,
            buffered_bytes: 0,
            unbuffered: None,
            trailers: None,
            ended: false,
            is_buffering: !too_long,
            not_replayable: None,
            admitted: false,
            generation: 0,
            waker: None,
            body_timeout: None,
            timed_out: false,
            waits_for_client: false,
            awaits_continue: false,
        };
        Self(Arc::new(BodyBuffer {
            state: Mutex::new(state),
            budget,
            limit,
            length,
            frames_read: AtomicU64::new(0),
        }))
    }

    /// Starts the timeout of the body, which applies until there is a response. If the client sends no data for
    /// `timeout`, an HTTP/2 body fails. Over HTTP/1, the connection's own limit applies, and the connection is
    /// closed.
    pub(crate) fn start_timeout(
        &self,
        connection: Arc<dyn TimedConnection>,
        version: Version,
        timeout: Duration,
    ) {
        let body_timeout = if version == Version::HTTP_2 {
            BodyTimeout::Timer(IdleTimer::new(timeout))
        } else {
            connection.timeouts().begin_body();
            BodyTimeout::Connection(connection)
        };
        self.0.with(|state| state.body_timeout = Some(body_timeout));
    }

    /// Returns a reader that starts at the beginning. Earlier readers get [`BodyError::Superseded`].
    pub(crate) fn reader(&self) -> BufferedBodyReader<B> {
        self.0.with(|state| {
            state.generation += 1;
            state.chunks_read = 0;
            state.admitted = false;
            state.waits_for_client = false;
            state.waker = None;
            BufferedBodyReader { body: Arc::clone(&self.0), generation: state.generation, done: false }
        })
    }

    /// Marks the request as admitted by a worker. From here on, bytes that are not buffered may be sent.
    pub(crate) fn admit(&self) {
        let waker = self.0.with(|state| {
            state.admitted = true;
            state.waker.take()
        });
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Releases the chunks that were sent and stops buffering. Called for a response without a replay
    /// instruction: the request is not sent again after it.
    pub(crate) fn stop_buffering(&self) {
        let freed = self.0.with(|state| {
            state.is_buffering = false;
            state.body_timeout = None;
            let sent: Vec<Bytes> = state.chunks.drain(..state.chunks_read).collect();
            state.chunks_read = 0;
            let freed = sent.iter().map(Bytes::len).sum();
            state.buffered_bytes -= freed;
            freed
        });
        self.0.budget.release(freed);
    }

    /// Stops reading the client's body until [`Self::allow_continue`], so that hyper sends no `100 Continue`.
    pub(crate) fn delay_continue(&self) {
        self.0.with(|state| state.awaits_continue = true);
    }

    /// Whether the client still waits for `100 Continue`.
    pub(crate) fn awaits_continue(&self) -> bool {
        self.0.with(|state| state.awaits_continue)
    }

    /// Allows reading the client's body, which makes hyper send `100 Continue`.
    pub(crate) fn allow_continue(&self) {
        self.0.allow_continue();
    }

    /// [`Self::allow_continue`] as a function that another task can call.
    pub(crate) fn continue_callback(&self) -> impl Fn() + Send + Sync + use<B>
    where
        B: Send,
    {
        let buffer = Arc::clone(&self.0);
        move || buffer.allow_continue()
    }

    /// Whether all bytes that were sent so far can be sent again.
    pub(crate) fn is_replayable(&self) -> bool {
        self.replayable()()
    }

    /// [`Self::is_replayable`] as a function that can be called later.
    pub(crate) fn replayable(&self) -> impl Fn() -> bool + use<B> {
        let buffer = Arc::clone(&self.0);
        move || buffer.with(|state| state.not_replayable.is_none())
    }

    /// Whether the client disconnected, sent a malformed body, or sent no data for too long.
    pub(crate) fn is_broken(&self) -> bool {
        self.0.with(|state| state.not_replayable == Some(NotReplayable::Client))
    }

    /// A function that returns the number of frames taken by readers, or `None` while the body waits for the
    /// client.
    pub(crate) fn frames_read(&self) -> impl Fn() -> Option<u64> + use<B> {
        let buffer = Arc::clone(&self.0);
        move || {
            (!buffer.with(|state| state.waits_for_client)).then(|| buffer.frames_read.load(Ordering::Relaxed))
        }
    }

    /// Whether the client sent no data for too long.
    pub(crate) fn has_timed_out(&self) -> bool {
        self.0.with(|state| state.timed_out)
    }

    /// Reads the rest of the client's body into the buffer, so that the whole body can be replayed.
    ///
    /// # Errors
    /// [`NotReplayable`] if the body exceeds the limit, the budget is spent, or the client failed.
    pub(crate) async fn complete(&self) -> Result<(), NotReplayable> {
        if self.0.length.is_some_and(|length| length > self.0.limit as u64) {
            return Err(NotReplayable::Limit);
        }
        // Invalidate the reader of the attempt that answered, so that it takes none of the data that is read
        // here.
        drop(self.reader());
        self.allow_continue();
        std::future::poll_fn(|cx| self.0.poll_complete(cx)).await
    }
}

impl<B> BodyBuffer<B> {
    fn with<T>(&self, f: impl FnOnce(&mut BufferedSource<B>) -> T) -> T {
        f(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn allow_continue(&self) {
        let waker = self.with(|state| {
            state.awaits_continue = false;
            state.waker.take()
        });
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> BodyBuffer<B> {
    fn poll_complete(&self, cx: &mut Context<'_>) -> Poll<Result<(), NotReplayable>> {
        self.with(|state| {
            loop {
                if let Some(reason) =
                    state.not_replayable.or(state.unbuffered.as_ref().map(|(_, reason)| *reason))
                {
                    return Poll::Ready(Err(reason));
                }
                if state.ended {
                    return Poll::Ready(Ok(()));
                }
                match std::task::ready!(state.poll_source(cx)) {
                    None => state.end(),
                    Some(Err(_)) => {
                        state.not_replayable = Some(NotReplayable::Client);
                        return Poll::Ready(Err(NotReplayable::Client));
                    }
                    Some(Ok(frame)) => match frame.into_data() {
                        Ok(data) => {
                            state.stop_timeout_after_last_chunk();
                            if let Err(reason) = self.buffer_chunk(state, &data) {
                                return Poll::Ready(Err(reason));
                            }
                        }
                        Err(frame) => state.trailers = Some(trailers(frame)),
                    },
                }
            }
        })
    }

    fn buffer_chunk(&self, state: &mut BufferedSource<B>, data: &Bytes) -> Result<(), NotReplayable> {
        if !state.is_buffering || state.buffered_bytes + data.len() > self.limit {
            return Err(NotReplayable::Limit);
        }
        if !self.budget.reserve(data.len()) {
            return Err(NotReplayable::Budget);
        }
        state.buffered_bytes += data.len();
        state.chunks.push_back(data.clone());
        Ok(())
    }

    /// Stops buffering and releases the buffer, because a chunk is sent that could not be buffered.
    fn discard_buffer(&self, state: &mut BufferedSource<B>, reason: NotReplayable) {
        if state.is_buffering {
            state.is_buffering = false;
            self.budget.release(std::mem::take(&mut state.buffered_bytes));
            state.chunks.clear();
            state.chunks_read = 0;
        }
        // Keep the first reason: the later chunks are not buffered because of it.
        state.not_replayable = state.not_replayable.or(Some(reason));
    }

    fn poll_read(
        &self,
        generation: u64,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        self.with(|state| {
            if state.generation != generation {
                return Poll::Ready(Some(Err(BodyError::Superseded)));
            }
            if let Some(chunk) = state.chunks.get(state.chunks_read).cloned() {
                if state.is_buffering {
                    state.chunks_read += 1;
                } else {
                    state.chunks.pop_front();
                    state.buffered_bytes -= chunk.len();
                    state.not_replayable = state.not_replayable.or(Some(NotReplayable::Limit));
                    self.budget.release(chunk.len());
                }
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }
            if !state.admitted && (state.unbuffered.is_some() || !state.is_buffering) {
                state.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            if let Some((chunk, reason)) = state.unbuffered.take() {
                self.discard_buffer(state, reason);
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }
            if state.ended {
                return Poll::Ready(state.trailers.clone().map(|trailers| Ok(Frame::trailers(trailers))));
            }
            if state.awaits_continue {
                state.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            let frame = match std::task::ready!(state.poll_source(cx)) {
                None => {
                    state.end();
                    return Poll::Ready(None);
                }
                Some(Err(_)) => {
                    state.not_replayable = Some(NotReplayable::Client);
                    return Poll::Ready(Some(Err(BodyError::Client)));
                }
                Some(Ok(frame)) => frame,
            };
            let data = match frame.into_data() {
                Ok(data) => {
                    state.stop_timeout_after_last_chunk();
                    data
                }
                Err(frame) => {
                    let trailers = trailers(frame);
                    state.trailers = Some(trailers.clone());
                    state.end();
                    return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
                }
            };
            match self.buffer_chunk(state, &data) {
                Ok(()) => state.chunks_read += 1,
                Err(reason) if state.admitted => self.discard_buffer(state, reason),
                Err(reason) => {
                    state.unbuffered = Some((data, reason));
                    state.waker = Some(cx.waker().clone());
                    return Poll::Pending;
                }
            }
            Poll::Ready(Some(Ok(Frame::data(data))))
        })
    }
}

/// The trailers of a frame, without the fields that are not allowed in trailers.
fn trailers(frame: Frame<Bytes>) -> HeaderMap {
    let mut trailers = frame.into_trailers().unwrap_or_default();
    clean_trailers(&mut trailers);
    trailers
}

impl<B> Drop for BodyBuffer<B> {
    fn drop(&mut self) {
        let state = self.state.get_mut().unwrap_or_else(PoisonError::into_inner);
        self.budget.release(state.buffered_bytes);
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for BufferedBodyReader<B> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.done {
            return Poll::Ready(None);
        }
        let frame = std::task::ready!(self.body.poll_read(self.generation, cx));
        self.body.frames_read.fetch_add(1, Ordering::Relaxed);
        self.done = !matches!(&frame, Some(Ok(frame)) if frame.is_data());
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.done
    }

    fn size_hint(&self) -> SizeHint {
        self.body.length.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

#[cfg(test)]
mod tests;
