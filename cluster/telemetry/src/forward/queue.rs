//! The messages of one signal that wait for one collector.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use skein_clock as clock;
use tokio::sync::Notify;

use crate::environment::SignalSettings;

/// The bytes that messages of Machines may take.
const MAX_BYTES: usize = 16 << 20;
/// Half of what a server of gRPC accepts by default. A longer message is a batch of its own.
const MAX_BATCH_BYTES: usize = 2 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Machine,
    /// The node has twice the room, so no Machine can displace its events.
    Node,
}

#[derive(Debug, Clone)]
pub(super) struct Queued {
    pub(super) encoded: Bytes,
    /// The number of spans, log records or metrics.
    pub(super) items: usize,
}

#[derive(Debug)]
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    /// Notified for the first message, for a full batch, and by [`Self::hurry`].
    changed: Notify,
    sent: Condvar,
    max_messages: usize,
    batch_messages: usize,
    batch_delay: Duration,
}

#[derive(Debug, Default)]
struct Waiting {
    messages: VecDeque<Queued>,
    bytes: usize,
    is_sending: bool,
    is_hurried: bool,
}

impl Queue {
    pub(super) fn new(settings: &SignalSettings) -> Self {
        Self {
            waiting: Mutex::default(),
            changed: Notify::new(),
            sent: Condvar::new(),
            max_messages: settings.queue_size,
            batch_messages: settings.batch_size,
            batch_delay: settings.batch_delay,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_due(&self, waiting: &Waiting) -> bool {
        waiting.is_hurried
            || waiting.messages.len() >= self.batch_messages
            || waiting.bytes >= MAX_BATCH_BYTES
    }

    /// Returns whether there was room.
    pub(super) fn push(&self, message: Queued, origin: Origin) -> bool {
        let factor = if origin == Origin::Node { 2 } else { 1 };
        let mut waiting = self.lock();
        if waiting.messages.len() >= self.max_messages * factor
            || waiting.bytes + message.encoded.len() > MAX_BYTES * factor
        {
            return false;
        }
        waiting.bytes += message.encoded.len();
        waiting.messages.push_back(message);
        if waiting.messages.len() == 1 || self.is_due(&waiting) {
            self.changed.notify_one();
        }
        true
    }

    /// Waits until a batch is full or has waited long enough. [`Self::on_sent`] has to follow.
    pub(super) async fn next_batch(&self) -> Queued {
        while self.lock().messages.is_empty() {
            self.changed.notified().await;
        }
        let until_full = async {
            while !self.is_due(&self.lock()) {
                self.changed.notified().await;
            }
        };
        let _full_or_late = tokio::time::timeout(self.batch_delay, until_full).await;
        let messages = self.take_batch();
        let parts: Vec<&[u8]> = messages.iter().map(|message| &message.encoded[..]).collect();
        Queued { encoded: parts.concat().into(), items: messages.iter().map(|message| message.items).sum() }
    }

    fn take_batch(&self) -> Vec<Queued> {
        let mut waiting = self.lock();
        let mut bytes = 0;
        let fitting = waiting.messages.iter().take(self.batch_messages).take_while(|message| {
            bytes += message.encoded.len();
            bytes <= MAX_BATCH_BYTES
        });
        let count = fitting.count().max(1);
        let messages: Vec<Queued> = waiting.messages.drain(..count).collect();
        waiting.bytes -= messages.iter().map(|message| message.encoded.len()).sum::<usize>();
        waiting.is_sending = true;
        messages
    }

    pub(super) fn on_sent(&self) {
        self.lock().is_sending = false;
        self.sent.notify_all();
    }

    /// From now on no batch waits to become full.
    pub(super) fn hurry(&self) {
        self.lock().is_hurried = true;
        self.changed.notify_one();
    }

    /// Blocks, and returns whether all messages were sent in time.
    pub(super) fn wait_until_sent(&self, deadline: Instant) -> bool {
        let timeout = deadline.saturating_duration_since(clock::now());
        let is_busy = |waiting: &mut Waiting| waiting.is_sending || !waiting.messages.is_empty();
        let waited = self.sent.wait_timeout_while(self.lock(), timeout, is_busy);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }
}
