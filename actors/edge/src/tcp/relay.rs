//! Relays bytes in both directions of a raw TCP or upgraded connection, and passes on half-closes and failures. The
//! bytes are not changed. The relay follows the frames of a WebSocket only to insert a close frame between two of
//! them. One task polls both directions.

use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use http::HeaderMap;
use http::header::UPGRADE;
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::Random as _;
use skein_splice::{Progress, ReadBuffer, Side, Stream, splice_with};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Notify;

use crate::protocol::websocket::{FrameTracker, GOING_AWAY, SERVICE_RESTART, close_frame};

/// How long a connection may be idle after the Machine has closed its side, until it no longer counts towards
/// `hard_limit`. Connections that a server has ended stay in a client's pool until the client uses them again.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long client and Machine may take to answer a close frame, or to take the end of the stream.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a relay ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RelayEnd {
    /// Both directions are complete, or one is and the other one is not used any more.
    Done,
    /// The client or the Machine broke the connection.
    Broken,
    /// The Machine stops or the node drains, and a WebSocket was closed for that.
    Stopping,
    /// No byte was relayed for the idle timeout.
    Idle,
    /// The connection was closed by force, for example at the deadline of a drain.
    Forced,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RelayResult {
    /// Bytes from the client.
    pub(crate) received: u64,
    /// Bytes to the client.
    pub(crate) sent: u64,
    pub(crate) end: RelayEnd,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RelayOptions {
    /// Whether the connection carries WebSocket frames.
    pub(crate) websocket: bool,
    /// The idle timeout, if there is one.
    pub(crate) idle: Option<Duration>,
}

#[derive(Debug)]
struct RelayState {
    /// The status code of the close frame that the relay has to send; 0 for none.
    close_code: AtomicU16,
    close_requested: Notify,
    /// When a byte was last relayed, on the clock of [`now_ms`].
    last_relayed_ms: AtomicU64,
    received: AtomicU64,
    sent: AtomicU64,
    /// Notified when the Machine has closed its side.
    half_closed: Notify,
}

/// Whether these headers upgrade the connection to WebSocket.
pub(crate) fn is_websocket(headers: &HeaderMap) -> bool {
    headers.get(UPGRADE).is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Relays bytes between a client and a Machine, or the next node on the path to the Machine. A WebSocket is
/// closed with status 1012 when `stopping` completes. Every connection is ended when `forced` completes.
///
/// `slot` counts the connection towards the Machine's limit. It is dropped when the relay ends, or
/// [`HALF_CLOSED_TIMEOUT`] has passed.
pub(crate) async fn relay(
    mut client: impl Stream,
    mut machine: impl Stream,
    RelayOptions { websocket, idle }: RelayOptions,
    slot: impl Sized,
    stopping: impl Future<Output = ()>,
    forced: impl Future<Output = ()>,
) -> RelayResult {
    let state = RelayState {
        close_code: AtomicU16::new(0),
        close_requested: Notify::new(),
        last_relayed_ms: AtomicU64::new(now_ms()),
        received: AtomicU64::new(0),
        sent: AtomicU64::new(0),
        half_closed: Notify::new(),
    };
    if !websocket {
        // `forced` may be complete already, and the splice would then never begin.
        client.set_reset_on_drop(true);
        machine.set_reset_on_drop(true);
    }
    let relaying = async {
        if websocket {
            let _slot = slot;
            state.relay_websocket(client, machine, idle, stopping).await
        } else {
            state.relay_bytes(client, machine, idle, slot, stopping).await
        }
    };
    let end = tokio::select! {
        biased;
        () = forced => RelayEnd::Forced,
        end = relaying => end,
    };
    let received = state.received.load(Ordering::Relaxed);
    let sent = state.sent.load(Ordering::Relaxed);
    RelayResult { received, sent, end }
}

/// Ends a connection in order. If that fails, it is reset when it is dropped.
async fn close(stream: &mut impl Stream) {
    if let Ok(Ok(())) = tokio::time::timeout(CLOSE_TIMEOUT, stream.shutdown()).await {
        stream.set_reset_on_drop(false);
    }
}

fn end_of(result: io::Result<()>) -> RelayEnd {
    match result {
        Ok(()) => RelayEnd::Done,
        Err(error) => {
            tracing::debug!(%error, "one side of a relayed connection failed");
            RelayEnd::Broken
        }
    }
}

impl RelayState {
    /// Relays a protocol that has no close message. `stopping` ends only a connection that is half-closed and idle.
    async fn relay_bytes(
        &self,
        mut client: impl Stream,
        mut machine: impl Stream,
        idle: Option<Duration>,
        slot: impl Sized,
        stopping: impl Future<Output = ()>,
    ) -> RelayEnd {
        let mut is_blocked = [false; 2];
        let report = |from: Side, progress| {
            is_blocked[from as usize] = progress == Progress::Blocked;
            match (from, progress) {
                (Side::Client, Progress::Bytes(length)) => self.record(&self.received, length),
                (Side::Server, Progress::Bytes(length)) => self.record(&self.sent, length),
                (Side::Server, Progress::Closed) => self.half_closed.notify_one(),
                (Side::Client, Progress::Closed) | (_, Progress::Blocked) => {}
            }
        };
        let unused = async {
            self.wait_until_half_closed_and_idle().await;
            // The connection stays open, because the Machine may still read.
            drop(slot);
            stopping.await;
            self.wait_until_idle(Some(HALF_CLOSED_TIMEOUT)).await;
        };
        let end = tokio::select! {
            biased;
            result = splice_with(&mut client, &mut machine, report) => end_of(result),
            () = self.wait_until_idle(idle) => RelayEnd::Idle,
            () = unused => RelayEnd::Done,
        };
        // The app has asked for this end. It is no failure, unless bytes are left that one side has not taken.
        if end == RelayEnd::Idle && is_blocked == [false; 2] {
            tokio::join!(close(&mut client), close(&mut machine));
        }
        end
    }

    /// Relays a WebSocket. Its close frames tell the two ends whether it is complete, and it has no half-close.
    async fn relay_websocket(
        &self,
        client: impl Stream,
        machine: impl Stream,
        idle: Option<Duration>,
        stopping: impl Future<Output = ()>,
    ) -> RelayEnd {
        let (from_client, to_client) = tokio::io::split(client);
        let (from_machine, to_machine) = tokio::io::split(machine);
        let mask = Some((Entropy::default().next_u64() as u32).to_be_bytes());
        let relaying = async {
            let up = self.relay_frames(from_client, to_machine, &self.received, mask);
            let down = async {
                self.relay_frames(from_machine, to_client, &self.sent, None).await?;
                self.half_closed.notify_one();
                Ok(())
            };
            tokio::try_join!(up, down).map(drop)
        };
        tokio::select! {
            biased;
            result = relaying => match self.close_code.load(Ordering::Relaxed) {
                SERVICE_RESTART => RelayEnd::Stopping,
                GOING_AWAY => RelayEnd::Idle,
                _ => end_of(result),
            },
            end = self.close_websocket(idle, stopping) => end,
            () = self.wait_until_half_closed_and_idle() => RelayEnd::Done,
        }
    }

    /// Waits until a WebSocket must end because of `stopping` or the idle timeout. Then requests close frames, and
    /// waits up to [`CLOSE_TIMEOUT`] for the answers.
    async fn close_websocket(&self, idle: Option<Duration>, stopping: impl Future<Output = ()>) -> RelayEnd {
        let (end, code) = tokio::select! {
            biased;
            () = stopping => (RelayEnd::Stopping, SERVICE_RESTART),
            () = self.wait_until_idle(idle) => (RelayEnd::Idle, GOING_AWAY),
        };
        self.close_code.store(code, Ordering::Release);
        self.close_requested.notify_waiters();
        tokio::time::sleep(CLOSE_TIMEOUT).await;
        end
    }

    /// Waits until the Machine has closed its side and the client has been idle for [`HALF_CLOSED_TIMEOUT`].
    async fn wait_until_half_closed_and_idle(&self) {
        self.half_closed.notified().await;
        self.wait_until_idle(Some(HALF_CLOSED_TIMEOUT)).await;
    }

    async fn wait_until_idle(&self, limit: Option<Duration>) {
        let Some(limit) = limit else { return std::future::pending().await };
        loop {
            let idle_ms = now_ms().saturating_sub(self.last_relayed_ms.load(Ordering::Relaxed));
            match limit.checked_sub(Duration::from_millis(idle_ms)) {
                None | Some(Duration::ZERO) => return,
                Some(remaining) => tokio::time::sleep(remaining).await,
            }
        }
    }

    /// Relays one direction of a WebSocket.
    async fn relay_frames(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        count: &AtomicU64,
        mask: Option<[u8; 4]>,
    ) -> io::Result<()> {
        let mut buffer = ReadBuffer::default();
        let mut frames = FrameTracker::default();
        // Whether a close frame was sent in this direction, after which no more bytes are relayed.
        let mut close_sent = false;
        loop {
            let mut close_requested = pin!(self.close_requested.notified());
            close_requested.as_mut().enable();
            let close_code = self.close_code.load(Ordering::Acquire);
            if close_code != 0 && !close_sent && frames.is_between_frames() {
                if frames.is_closed() {
                    // The sender's own close frame was relayed earlier, so nothing else follows.
                    break;
                }
                close_sent = true;
                to.write_all(&close_frame(close_code, mask)).await?;
                to.flush().await?;
            }
            let bytes = tokio::select! {
                biased;
                bytes = read(&mut from, &mut buffer) => bytes?,
                () = close_requested, if close_code == 0 => continue,
            };
            let Some(bytes) = bytes else { break };
            if close_code == 0 {
                frames.take_all(bytes);
                self.write(&mut to, bytes, count).await?;
                continue;
            }
            // Relay the bytes up to the end of the current frame. Later bytes are only parsed, to find the
            // close frame that answers ours.
            let taken = if close_sent { 0 } else { frames.take(bytes) };
            self.write(&mut to, &bytes[..taken], count).await?;
            if close_sent {
                frames.take_all(bytes);
                if frames.is_closed() {
                    break;
                }
            } else if frames.is_between_frames() && !frames.is_closed() {
                close_sent = true;
                to.write_all(&close_frame(close_code, mask)).await?;
                to.flush().await?;
                frames.take_all(&bytes[taken..]);
            }
        }
        to.shutdown().await
    }

    async fn write(
        &self,
        to: &mut (impl AsyncWrite + Unpin),
        bytes: &[u8],
        count: &AtomicU64,
    ) -> io::Result<()> {
        self.record(count, bytes.len());
        to.write_all(bytes).await?;
        to.flush().await
    }

    fn record(&self, count: &AtomicU64, length: usize) {
        self.last_relayed_ms.store(now_ms(), Ordering::Relaxed);
        count.fetch_add(length as u64, Ordering::Relaxed);
    }
}

/// Reads some bytes; `None` at the end of the stream.
async fn read<'b>(
    from: &mut (impl AsyncRead + Unpin),
    buffer: &'b mut ReadBuffer,
) -> io::Result<Option<&'b [u8]>> {
    std::future::poll_fn(|cx| buffer.poll_read(cx, from)).await?;
    Ok(Some(buffer.bytes()).filter(|bytes| !bytes.is_empty()))
}

/// Reads the clock that the timers of a relay use.
fn now_ms() -> u64 {
    clock::monotonic_ms_at(tokio::time::Instant::now().into_std())
}

#[cfg(test)]
mod tests;
