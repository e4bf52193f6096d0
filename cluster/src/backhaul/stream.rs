//! Frames over a QUIC stream.
//!
//! A stream that ends before the last frame of its message fails with [`StreamError::Truncated`].
//! Dropping a sender before [`FrameSender::finish`] resets the stream.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};
use quinn::{ReadError, RecvStream, SendStream, VarInt, WriteError};
use skein_model::wire::{Frame, FrameError, MAX_DATA, Open, RefuseReason, Refused};
use skein_model::{AppId, NodeNumber};
use skein_splice::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::counters::count;
use super::outgoing::{CANCELLED, Outgoing};
use super::peers::PeerStatus;
use super::share::Priority;
use super::streams::{InFlight, LinkWait};
use super::window::ReceiveWindow;
use skein_clock as clock;

/// The peer sent an invalid or unexpected frame.
pub(super) const INVALID_FRAME: VarInt = VarInt::from_u32(0x11);
/// The peer opened a stream and did not send its first frame in time.
pub(super) const NO_FIRST_FRAME: VarInt = VarInt::from_u32(0x12);

/// The number of chunks that a dropped receiver reads to find the end of its stream.
const MAX_FINAL_CHUNKS: usize = 2;
/// The initial size of the write buffer, in bytes. Most message heads fit.
const INITIAL_CAPACITY: usize = 1 << 10;

/// Why a stream failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The connection to the peer was lost, for the reason given by the transport.
    #[error("the connection to the peer was lost: {0}")]
    Lost(String),
    /// The peer reset the stream or stopped reading it, with this error code.
    #[error("the peer reset the stream (code {0})")]
    Reset(u64),
    #[error("the peer's stream ended in the middle of a message")]
    Truncated,
    /// The peer sent bytes that are not a valid frame.
    #[error("the peer sent no valid frame")]
    InvalidFrame(#[from] FrameError),
    /// This side has finished, reset or cancelled this direction, or has just reset it because the peer does
    /// not read it.
    #[error("the stream is closed on this side")]
    Closed,
}

impl StreamError {
    /// The error of a stream that had no answer yet when its link stalled.
    pub fn stalled() -> Self {
        Self::Lost("timed out".to_owned())
    }

    /// Whether the peer reset the stream because it could not read a frame. Peers of older versions do
    /// this with frames that they do not know.
    pub fn is_unknown_frame(&self) -> bool {
        *self == Self::Reset(INVALID_FRAME.into_inner())
    }
}

impl From<WriteError> for StreamError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Stopped(code) => Self::Reset(code.into_inner()),
            WriteError::ConnectionLost(error) => Self::Lost(error.to_string()),
            WriteError::ClosedStream | WriteError::ZeroRttRejected => Self::Closed,
        }
    }
}

impl From<ReadError> for StreamError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reset(code) => Self::Reset(code.into_inner()),
            ReadError::ConnectionLost(error) => Self::Lost(error.to_string()),
            ReadError::ClosedStream | ReadError::IllegalOrderedRead | ReadError::ZeroRttRejected => {
                Self::Closed
            }
        }
    }
}

/// A bidirectional stream of frames.
#[derive(Debug)]
pub struct FrameStream {
    /// The node at the other end.
    pub peer: NodeNumber,
    pub send: FrameSender,
    /// The receiving half.
    pub recv: FrameReceiver,
}

impl FrameStream {
    pub(super) fn new(
        peer: NodeNumber,
        (send, recv): (SendStream, RecvStream),
        status: Arc<PeerStatus>,
        in_flight: Arc<InFlight>,
    ) -> Self {
        let sender = FrameSender(Some(Outgoing::new(send, Arc::clone(&in_flight))));
        Self { peer, send: sender, recv: FrameReceiver::new(recv, status, in_flight) }
    }

    /// Takes a request of the peer for `app`, unless the link has no room for the response.
    pub(super) fn admit(&mut self, app: AppId) -> bool {
        self.send.set_app(Some(app));
        let Reads { status, in_flight, .. } = &self.recv.reads;
        let is_full = in_flight.streams.is_full_for(app);
        if is_full {
            count(&status.refused_requests);
        }
        !is_full
    }

    /// Tells the peer that what it has sent goes no further.
    pub(super) async fn refuse(mut self, reason: RefuseReason) {
        self.send.prioritize(Priority::Control);
        // If the peer has closed the stream, it needs no refusal.
        if self.send.send(Frame::Refused(Refused { reason, age_ms: 0, load: 0 })).await.is_ok() {
            let _ = self.send.finish();
        }
    }

    /// Splits the stream into its two halves.
    pub fn split(self) -> (FrameSender, FrameReceiver) {
        (self.send, self.recv)
    }
}

/// Switches both halves of a stream to raw bytes, to carry a TCP connection. Dropping the result resets the stream
/// unless it was shut down.
pub fn raw_stream(sender: FrameSender, receiver: FrameReceiver) -> impl Stream + 'static {
    RawStream { sender: RawSender(sender.0), receiver: receiver.into_raw() }
}

#[derive(Debug)]
pub struct FrameSender(
    /// `None` after the stream was finished or reset, or after a write failed.
    Option<Outgoing>,
);

impl FrameSender {
    /// Sends a frame and waits while the peer's flow control windows are full. Data longer than
    /// [`MAX_DATA`] is sent as several frames.
    ///
    /// This method is not cancel safe: if the future is dropped during the write, the stream is
    /// reset, because a part of the frame may have been sent.
    pub fn send(&mut self, frame: Frame) -> impl Future<Output = Result<(), StreamError>> + Send {
        self.send_all([frame])
    }

    /// Sends frames in one write. Fails if the peer does not read this stream and the connection
    /// has too many unread streams.
    ///
    /// # Errors
    /// The same as [`Self::send`].
    pub fn send_all(
        &mut self,
        frames: impl IntoIterator<Item = Frame>,
    ) -> impl Future<Output = Result<(), StreamError>> + Send {
        self.send_encoded(encode(frames))
    }

    pub(super) async fn send_encoded(&mut self, mut chunks: Vec<Bytes>) -> Result<(), StreamError> {
        // The stream is taken out during the write, so that it is reset if this future is dropped.
        let mut outgoing = self.0.take().ok_or(StreamError::Closed)?;
        let streams = Arc::clone(outgoing.streams());
        {
            let writing = pin!(outgoing.write_all(&mut chunks));
            let reset_needed = pin!(streams.unread.until_reset_needed());
            tokio::select! {
                biased;
                written = writing => written?,
                () = reset_needed => {
                    tracing::info!("a stream was reset: its reader has paused, and other streams need the buffer space");
                    return Err(StreamError::Closed);
                }
            }
        }
        self.0 = Some(outgoing);
        Ok(())
    }

    /// Ends the stream. Frames that were sent before are still delivered.
    ///
    /// # Errors
    /// [`StreamError::Closed`] if the stream was already closed.
    pub fn finish(&mut self) -> Result<(), StreamError> {
        let finished = match &mut self.0 {
            Some(outgoing) if outgoing.is_revocable => outgoing.finish_revocably(),
            Some(_) | None => self.0.take().ok_or(StreamError::Closed)?.finish(),
        };
        finished.map_err(|_| StreamError::Closed)
    }

    /// Makes dropping this sender discard undelivered frames even after [`Self::finish`]. A link outlasts an outage, and
    /// would otherwise deliver a request long after it was given up.
    pub fn revoke_on_drop(&mut self) {
        if let Some(outgoing) = &mut self.0 {
            outgoing.is_revocable = true;
        }
    }

    /// Resets the stream: undelivered data is dropped, and the peer gets [`StreamError::Reset`].
    pub fn reset(&mut self) {
        self.reset_with(CANCELLED);
    }

    pub(super) fn reset_with(&mut self, code: VarInt) {
        if let Some(outgoing) = self.0.take() {
            outgoing.reset(code);
        }
    }

    /// Waits until the peer stops reading the stream or the connection is lost. Returns at once if
    /// this side has closed the stream, but after [`Self::revoke_on_drop`] only when the peer has all of it.
    pub async fn stopped(&mut self) -> StreamError {
        let Some(stream) = &self.0 else { return StreamError::Closed };
        match stream.stopped().await {
            Ok(Some(code)) => StreamError::Reset(code.into_inner()),
            Ok(None) => StreamError::Closed,
            Err(error) => WriteError::from(error).into(),
        }
    }

    /// Switches to raw bytes after [`Frame::Upgraded`] was sent. Shutting the writer down ends the
    /// stream; dropping it before resets the stream.
    pub fn into_raw(self) -> impl AsyncWrite + Send + Unpin + 'static {
        RawSender(self.0)
    }

    pub(super) fn prioritize(&mut self, priority: Priority) {
        if let Some(outgoing) = &mut self.0 {
            outgoing.prioritize(priority);
        }
    }

    /// Counts what is sent towards the backlog of `app`.
    pub(super) fn set_app(&mut self, app: Option<AppId>) {
        if let Some(outgoing) = &mut self.0 {
            outgoing.app = app;
        }
    }
}

/// Encodes frames for one write. Frames are large, so a future that kept them would be costly to move.
pub(super) fn encode(frames: impl IntoIterator<Item = Frame>) -> Vec<Bytes> {
    let mut chunks = Vec::new();
    let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
    for frame in frames {
        push_chunks(frame, &mut bytes, &mut chunks);
    }
    if !bytes.is_empty() {
        chunks.push(Bytes::from(bytes));
    }
    chunks
}

/// Encodes a frame into `bytes`. Large data is not copied: `bytes` and then the data are moved to
/// `chunks`.
fn push_chunks(mut frame: Frame, bytes: &mut Vec<u8>, chunks: &mut Vec<Bytes>) {
    if let Frame::Data(data) = &mut frame {
        while data.len() > MAX_DATA {
            push_chunks(Frame::Data(data.split_to(MAX_DATA)), bytes, chunks);
        }
    }
    if let Some(separate) = frame.encode(bytes) {
        chunks.push(Bytes::from(std::mem::take(bytes)));
        chunks.push(separate);
    }
}

#[derive(Debug)]
pub struct FrameReceiver {
    /// `None` after the switch to raw bytes.
    stream: Option<RecvStream>,
    buffer: BytesMut,
    /// Since when the rest of the frame in `buffer` is awaited.
    waits_since: Option<Instant>,
    state: ReceiveState,
    reads: Reads,
}

/// What has to know of the bytes that are read from a stream.
#[derive(Debug)]
struct Reads {
    window: ReceiveWindow,
    status: Arc<PeerStatus>,
    in_flight: Arc<InFlight>,
}

impl Reads {
    fn record(&mut self, stream: &RecvStream, length: usize) {
        if let Some(credits) = &self.in_flight.streams.credits {
            self.window.record(length, stream.id(), credits, || (clock::now(), self.status.detector.rtt()));
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ReceiveState {
    /// Frames are expected. `complete` says whether the stream may end after the last frame.
    Frames {
        complete: bool,
    },
    Ended,
    Broken(StreamError),
}

impl FrameReceiver {
    pub(super) fn new(stream: RecvStream, status: Arc<PeerStatus>, in_flight: Arc<InFlight>) -> Self {
        let state = ReceiveState::Frames { complete: false };
        let reads = Reads { window: ReceiveWindow::default(), status, in_flight };
        Self { stream: Some(stream), buffer: BytesMut::new(), waits_since: None, state, reads }
    }

    pub fn link_wait(&self) -> LinkWait {
        LinkWait(Arc::clone(&self.reads.in_flight))
    }

    /// Gives credits that this stream has carried to the other streams of its connection.
    pub(super) fn pass_on_credits(&self, received: &[(u64, u64)]) {
        if let Some(credits) = &self.reads.in_flight.streams.credits {
            credits.receive(received);
        }
    }

    /// Returns the next frame, or `None` after the last frame of a complete message. Cancel safe.
    ///
    /// # Errors
    /// [`StreamError`]. Later calls return the same error.
    pub async fn next(&mut self) -> Result<Option<Frame>, StreamError> {
        std::future::poll_fn(|cx| self.poll_next(cx)).await
    }

    /// As [`Self::next`].
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame>, StreamError>> {
        let polled = self.poll_frame(cx);
        match &polled {
            Poll::Pending => {}
            Poll::Ready(Ok(Some(frame))) => {
                self.state = ReceiveState::Frames { complete: ends_message(frame) }
            }
            Poll::Ready(Ok(None)) => self.state = ReceiveState::Ended,
            Poll::Ready(Err(error)) => {
                self.state = ReceiveState::Broken(error.clone());
                let is_invalid = matches!(error, StreamError::InvalidFrame(_));
                self.stop(if is_invalid { INVALID_FRAME } else { CANCELLED });
            }
        }
        polled
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame>, StreamError>> {
        let complete = match &self.state {
            ReceiveState::Frames { complete } => *complete,
            ReceiveState::Ended => return Poll::Ready(Ok(None)),
            ReceiveState::Broken(error) => return Poll::Ready(Err(error.clone())),
        };

        loop {
            if let Some(frame) = Frame::decode(&mut self.buffer)? {
                return Poll::Ready(Ok(Some(frame)));
            }

            let stream = self.stream.as_mut().ok_or(StreamError::Closed)?;
            // The stream keeps the waker, so the future need not be kept.
            let Poll::Ready(chunk) = pin!(stream.read_chunk(MAX_DATA, true)).poll(cx)? else {
                if !self.buffer.is_empty() {
                    self.waits_since.get_or_insert_with(clock::now);
                }
                return Poll::Pending;
            };
            let Some(chunk) = chunk else {
                let has_ended = complete && self.buffer.is_empty();
                return Poll::Ready(if has_ended { Ok(None) } else { Err(StreamError::Truncated) });
            };

            if let Some(since) = self.waits_since.take() {
                self.reads.in_flight.record_wait(clock::now() - since);
            }
            self.reads.record(stream, chunk.bytes.len());
            self.buffer.extend_from_slice(&chunk.bytes);
        }
    }

    /// Stops reading and tells the peer to stop sending.
    pub fn cancel(&mut self) {
        self.state = ReceiveState::Broken(StreamError::Closed);
        self.stop(CANCELLED);
    }

    /// Switches to raw bytes after [`Frame::Upgraded`] was received: first the buffered bytes, then
    /// the rest of the stream.
    pub fn into_raw(mut self) -> impl AsyncRead + Send + Unpin + 'static {
        let Reads { window, status, in_flight } = &mut self.reads;
        let reads = Reads {
            window: std::mem::take(window),
            status: Arc::clone(status),
            in_flight: Arc::clone(in_flight),
        };
        RawReceiver { stream: self.stream.take(), buffer: std::mem::take(&mut self.buffer), reads }
    }

    pub(super) fn stop(&mut self, code: VarInt) {
        if let Some(stream) = &mut self.stream {
            // This fails only if the stream was read to its end or was already stopped.
            let _ = stream.stop(code);
        }
    }
}

impl Drop for FrameReceiver {
    fn drop(&mut self) {
        // quinn sends a STOP_SENDING frame when a stream is dropped before its end was read, which
        // costs a packet per request. The end has usually arrived, so a short read avoids the
        // packet.
        let Some(stream) = &mut self.stream else { return };
        let cx = &mut Context::from_waker(Waker::noop());
        for _ in 0..MAX_FINAL_CHUNKS {
            match pin!(stream.read_chunk(MAX_DATA, true)).poll(cx) {
                Poll::Ready(Ok(Some(_))) => {}
                Poll::Ready(Ok(None) | Err(_)) | Poll::Pending => return,
            }
        }
    }
}

/// Whether a stream may end after this frame.
fn ends_message(frame: &Frame) -> bool {
    match frame {
        Frame::Trailers(_) | Frame::Reset(_) | Frame::Refused(_) | Frame::Answer(_) => true,
        Frame::Open(
            Open::Query(_)
            | Open::Gossip(_)
            | Open::CompressedGossip(_)
            | Open::Relayed(_)
            | Open::Udp(_)
            | Open::Credits(_),
        ) => true,
        Frame::Open(
            Open::Request(_)
            | Open::Outbound(_)
            | Open::Datagrams(_)
            | Open::Terminal(_)
            | Open::RelayedTerminal(..),
        )
        | Frame::RequestHead(_)
        | Frame::ResponseHead(_)
        | Frame::Data(_)
        | Frame::Upgraded
        | Frame::Admitted(_)
        | Frame::Continue => false,
    }
}

struct RawSender(Option<Outgoing>);

impl AsyncWrite for RawSender {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.0.as_mut().ok_or(io::ErrorKind::NotConnected)?.poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // quinn sends written bytes without a flush.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.0.take().map_or(Ok(()), Outgoing::finish).map_err(io::Error::other))
    }
}

struct RawReceiver {
    stream: Option<RecvStream>,
    buffer: BytesMut,
    reads: Reads,
}

impl AsyncRead for RawReceiver {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.buffer.is_empty() {
            let length = this.buffer.len().min(buf.remaining());
            buf.put_slice(&this.buffer[..length]);
            this.buffer.advance(length);
            return Poll::Ready(Ok(()));
        }
        let Some(stream) = &mut this.stream else { return Poll::Ready(Ok(())) };
        let before = buf.filled().len();
        let polled = AsyncRead::poll_read(Pin::new(&mut *stream), cx, buf);
        if buf.filled().len() > before {
            this.reads.record(stream, buf.filled().len() - before);
        }
        polled
    }
}

struct RawStream<R> {
    sender: RawSender,
    receiver: R,
}

impl<R: AsyncRead + Send + Unpin> Stream for RawStream<R> {
    fn check(&mut self) -> io::Result<()> {
        let Some(stream) = &self.sender.0 else { return Ok(()) };
        match pin!(stream.stopped()).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(Some(_))) => Err(io::ErrorKind::BrokenPipe.into()),
            Poll::Ready(Err(error)) => Err(error.into()),
            Poll::Ready(Ok(None)) | Poll::Pending => Ok(()),
        }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for RawStream<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.receiver).poll_read(cx, buf)
    }
}

impl<R: Unpin> AsyncWrite for RawStream<R> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        // The directions of a QUIC stream fail separately, so the other one may still be complete.
        let written = Pin::new(&mut self.sender).poll_write(cx, buf);
        written.map_err(|error| io::Error::new(io::ErrorKind::BrokenPipe, error))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // quinn sends written bytes without a flush.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.sender).poll_shutdown(cx)
    }
}
