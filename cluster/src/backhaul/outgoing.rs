//! The sending half of a QUIC stream: its window, its priority, and its delivery after the last write.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use quinn::{ClosedStream, SendStream, StoppedError, VarInt, WriteError};
use skein_model::AppId;
use tokio::io::AsyncWrite;

use super::backlog::BacklogEntry;
use super::share::{Priority, SMALL_BYTES};
use super::streams::{InFlight, Streams};
use super::window::{FIRST_WINDOW, SendWindow};
use skein_clock as clock;

/// The local user of the stream cancelled it.
pub(super) const CANCELLED: VarInt = VarInt::from_u32(0x10);

/// Resets the stream when it is dropped before [`Self::finish`].
#[derive(Debug)]
pub(super) struct Outgoing {
    stream: SendStream,
    reset_on_drop: Option<VarInt>,
    /// Whether the owner keeps this value after the end of the stream, to reset it if that is never delivered.
    pub(super) is_revocable: bool,
    window: SendWindow,
    priority: Priority,
    /// The app of a request.
    pub(super) app: Option<AppId>,
    waiting: Option<Box<BacklogEntry>>,
    in_flight: Arc<InFlight>,
}

impl Outgoing {
    pub(super) fn new(stream: SendStream, in_flight: Arc<InFlight>) -> Self {
        Self {
            stream,
            reset_on_drop: Some(CANCELLED),
            is_revocable: false,
            window: SendWindow::default(),
            priority: Priority::Small,
            app: None,
            waiting: None,
            in_flight,
        }
    }

    pub(super) fn streams(&self) -> &Arc<Streams> {
        &self.in_flight.streams
    }

    pub(super) fn prioritize(&mut self, priority: Priority) {
        if std::mem::replace(&mut self.priority, priority) != priority {
            // This fails only if the stream is already closed; its priority does not matter then.
            let _ = self.stream.set_priority(priority as i32);
        }
    }

    /// Makes the stream bulk if this many more bytes are too many for a small one.
    fn classify(&mut self, length: usize) {
        let Streams { small_share, rate, .. } = &**self.streams();
        if self.priority == Priority::Small
            && (self.window.written() + length as u64 > SMALL_BYTES as u64
                || !small_share.take(length, rate.bytes_per_second(), clock::now()))
        {
            self.prioritize(Priority::Bulk);
        }
    }

    fn enter_backlog(&mut self) {
        let bytes = self.window.written().min(FIRST_WINDOW.into());
        self.waiting = self.app.map(|app| Box::new(self.streams().backlog.add(app, bytes)));
    }

    fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        let room = self.window.poll_room(cx, &self.stream, self.in_flight.streams.credits.as_ref());
        if room.is_ready() {
            self.waiting = None;
        } else if self.waiting.is_none() && self.window.written() == u64::from(FIRST_WINDOW) {
            self.enter_backlog();
        }
        room
    }

    /// Writes all chunks, as fast as the credits allow.
    pub(super) async fn write_all(&mut self, chunks: &mut [Bytes]) -> Result<(), WriteError> {
        let length = chunks.iter().map(Bytes::len).sum();
        self.classify(length);
        if self.window.has_room(length) {
            self.window.record(length);
            return self.stream.write_all_chunks(chunks).await;
        }
        for chunk in chunks {
            while !chunk.is_empty() {
                let room = std::future::poll_fn(|cx| self.poll_room(cx)).await;
                let part = chunk.split_to(room.min(chunk.len()));
                self.window.record(part.len());
                self.stream.write_chunk(part).await?;
            }
        }
        Ok(())
    }

    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let length = ready!(self.poll_room(cx)).min(bytes.len());
        self.classify(length);
        let written = ready!(AsyncWrite::poll_write(Pin::new(&mut self.stream), cx, &bytes[..length]))?;
        self.window.record(written);
        Poll::Ready(Ok(written))
    }

    /// Waits until the peer stops reading, with its code, or has received all of a finished stream.
    pub(super) async fn stopped(&self) -> Result<Option<VarInt>, StoppedError> {
        self.stream.stopped().await
    }

    pub(super) fn finish_revocably(&mut self) -> Result<(), ClosedStream> {
        if self.priority == Priority::Bulk {
            self.enter_backlog();
        }
        self.stream.finish()
    }

    pub(super) fn finish(mut self) -> Result<(), ClosedStream> {
        self.stream.finish()?;
        self.reset_on_drop = None;
        // quinn would send all of a finished stream to a peer that has stopped reading. Streams of a higher priority
        // have left before that is known.
        if self.priority == Priority::Bulk || self.streams().undelivered.is_closed() {
            self.enter_backlog();
            let undelivered = self.app.map(|_| self.streams().undelivered.token());
            self.streams().deliveries.clone().spawn(async move {
                let _undelivered = undelivered;
                if let Ok(Some(code)) = self.stopped().await {
                    self.reset(code);
                }
            });
        }
        Ok(())
    }

    pub(super) fn reset(mut self, code: VarInt) {
        self.reset_on_drop = Some(code);
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        if let Some(code) = self.reset_on_drop {
            // This fails only if the stream is already closed.
            let _ = self.stream.reset(code);
        }
    }
}
