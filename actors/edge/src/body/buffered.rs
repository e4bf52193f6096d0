//! Request bodies that can be sent more than once.
//!
//! A body is buffered while it is sent, within the limits of the node's [`BodyStorage`], so that it
//! can be sent again after a refusal, a failed attempt or a replay. Before a worker has admitted the request,
//! only buffered bytes are sent, so a refusal never loses any.
//!
//! The lock is held for one poll of the client's connection, and only one reader is active at a time.

mod request_body;

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Version};
use http_body::{Body, Frame, SizeHint};
use skein_clock as clock;
use skein_routing::headers::clean_trailers;

pub(crate) use self::request_body::{RequestBody, UnsentBody};
use crate::body::error::BodyError;
use crate::body::incoming_body::IncomingBody;
use crate::body::kept::KeptBytes;
pub(crate) use crate::body::kept::NotReplayable;
use crate::body::storage::BodyStorage;
use crate::shared::client_timeouts::TimedConnection;
use crate::shared::idle_timer::IdleTimer;

/// A request body that is buffered so that it can be sent more than once. `B` is the client's body.
#[derive(Debug)]
pub(crate) struct BufferedBody<B = IncomingBody>(Arc<BodyBuffer<B>>);

#[derive(Debug)]
struct BodyBuffer<B> {
    state: Mutex<BufferedSource<B>>,
    /// The exact length, if the client announced it.
    length: Option<u64>,
    /// Whether that length is beyond the limit.
    is_too_long: bool,
    /// Frames that readers have taken, counted over all readers. The end of a body counts as a frame.
    frames_read: AtomicU64,
    /// When a reader took the last of them, on the clock of [`clock::monotonic_ms`].
    last_frame_ms: AtomicU64,
}

#[derive(Debug)]
struct BufferedSource<B> {
    source: B,
    kept: KeptBytes,
    /// A chunk that could not be buffered. It is not sent until the request is admitted.
    unbuffered: Option<(Bytes, NotReplayable)>,
    trailers: Option<HeaderMap>,
    ended: bool,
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
            self.body_timeout = None;
            self.timed_out = true;
            return Poll::Ready(Some(Err(BodyError::Client)));
        }
        polled.map(|frame| frame.map(|frame| frame.map_err(|_| BodyError::Client)))
    }

    /// Receives the next frame from the client, and keeps it if possible.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        match ready!(self.poll_source(cx)).map(|frame| frame.map(Frame::into_data)) {
            Some(Err(error)) => {
                self.not_replayable = Some(NotReplayable::Client);
                return Poll::Ready(Err(error));
            }
            Some(Ok(Ok(chunk))) => {
                let kept = if self.is_buffering { self.kept.push(&chunk) } else { Err(NotReplayable::Limit) };
                self.unbuffered = kept.err().map(|reason| (chunk, reason));
            }
            Some(Ok(Err(frame))) => (self.trailers, self.ended) = (Some(trailers(frame)), true),
            None => self.ended = true,
        }
        if self.ended || self.source.is_end_stream() {
            self.body_timeout = None;
        }
        Poll::Ready(Ok(()))
    }

    /// Waits until the last chunk is stored, or is found not to be.
    fn poll_stored(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Err(chunk) = ready!(self.kept.poll_stored(cx)) {
            self.unbuffered = Some((chunk, NotReplayable::Disk));
        }
        Poll::Ready(())
    }

    /// Receives and keeps the rest of the body.
    fn poll_complete(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NotReplayable>> {
        loop {
            ready!(self.poll_stored(cx));
            if let Some(reason) = self.not_replayable.or(self.unbuffered.as_ref().map(|(_, reason)| *reason))
            {
                return Poll::Ready(Err(reason));
            }
            if self.ended {
                return Poll::Ready(Ok(()));
            }
            ready!(self.poll_receive(cx)).map_err(|_| NotReplayable::Client)?;
        }
    }

    /// The next frame for the current reader.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        loop {
            ready!(self.poll_stored(cx));
            match ready!(self.kept.poll_next(cx)) {
                Ok(Some(chunk)) if self.is_buffering => return Poll::Ready(Some(Ok(Frame::data(chunk)))),
                Ok(Some(chunk)) => return self.send_for_good(chunk, NotReplayable::Limit),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(%error, "a request body could not be read from its file");
                    self.not_replayable = Some(NotReplayable::Disk);
                    return Poll::Ready(Some(Err(BodyError::Spool)));
                }
            }
            let is_held_back = !self.admitted && (self.unbuffered.is_some() || !self.is_buffering);
            if is_held_back || self.awaits_continue {
                self.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            if let Some((chunk, reason)) = self.unbuffered.take() {
                return self.send_for_good(chunk, reason);
            }
            if self.ended {
                return Poll::Ready(self.trailers.clone().map(|trailers| Ok(Frame::trailers(trailers))));
            }
            ready!(self.poll_receive(cx))?;
        }
    }

    /// Returns a chunk that cannot be sent again, and releases all that was sent before it.
    fn send_for_good(
        &mut self,
        chunk: Bytes,
        reason: NotReplayable,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        self.is_buffering = false;
        self.kept.release_read();
        // Keep the first reason: the later chunks are not buffered because of it.
        self.not_replayable = self.not_replayable.or(Some(reason));
        Poll::Ready(Some(Ok(Frame::data(chunk))))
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
    pub(crate) fn new(source: B, storage: Arc<BodyStorage>) -> Self {
        let length = source.size_hint().exact();
        // A body whose announced length exceeds the limit is not buffered: that would only spend the budget.
        let is_too_long = length.is_some_and(|length| length > storage.limit());
        let state = BufferedSource {
            source,
            kept: KeptBytes::new(storage, length),
            unbuffered: None,
            trailers: None,
            ended: false,
            is_buffering: !is_too_long,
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
            length,
            is_too_long,
            frames_read: AtomicU64::new(0),
            last_frame_ms: AtomicU64::new(clock::monotonic_ms()),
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
            state.kept.rewind();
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
        self.0.with(|state| {
            state.is_buffering = false;
            state.body_timeout = None;
            state.kept.release_read();
        });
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

    /// Tells `report` at each interval whether the body still arrives: it waits for its client, or has moved on. That
    /// does not hold for a body that its Machine does not read. Ends with the body.
    pub(crate) fn follow_upload<R: FnMut(bool)>(
        &self,
        interval: Duration,
        mut report: R,
    ) -> impl Future<Output = ()> + use<B, R> {
        let body = Self(Arc::clone(&self.0));
        async move {
            loop {
                tokio::time::sleep(interval).await;
                if body.0.with(|state| state.ended || state.source.is_end_stream()) {
                    return report(false);
                }
                let waits_for_client = body.0.with(|state| state.waits_for_client);
                report(waits_for_client || body.time_since_last_frame() < interval);
            }
        }
    }

    pub(crate) fn time_since_last_frame(&self) -> Duration {
        Duration::from_millis(
            clock::monotonic_ms().saturating_sub(self.0.last_frame_ms.load(Ordering::Relaxed)),
        )
    }

    /// Whether the client sent no data for too long.
    pub(crate) fn has_timed_out(&self) -> bool {
        self.0.with(|state| state.timed_out)
    }

    /// Reads the rest of the client's body into the buffer, so that the whole body can be replayed.
    ///
    /// # Errors
    /// [`NotReplayable`] if the body exceeds the limit, there is no room for it, or the client failed.
    pub(crate) async fn complete(&self) -> Result<(), NotReplayable> {
        if self.0.is_too_long {
            return Err(NotReplayable::Limit);
        }
        // Invalidate the reader of the attempt that answered, so that it takes none of the data that is read
        // here.
        drop(self.reader());
        self.allow_continue();
        std::future::poll_fn(|cx| self.0.with(|state| state.poll_complete(cx))).await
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

/// The trailers of a frame, without the fields that are not allowed in trailers.
fn trailers(frame: Frame<Bytes>) -> HeaderMap {
    let mut trailers = frame.into_trailers().unwrap_or_default();
    clean_trailers(&mut trailers);
    trailers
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
        let frame = ready!(self.body.with(|state| match state.generation == self.generation {
            true => state.poll_read(cx),
            false => Poll::Ready(Some(Err(BodyError::Superseded))),
        }));
        self.body.last_frame_ms.store(clock::monotonic_ms(), Ordering::Relaxed);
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
