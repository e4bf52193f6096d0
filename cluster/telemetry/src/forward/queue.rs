//! Decides what is sent to one collector next, and what is dropped. It does no I/O.
//!
//! Each source has a lane, with its own room, batches and backoff. So an app that sends too much loses its own
//! telemetry, and a batch that the collector refuses has nothing of another app.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;

/// The bytes of all lanes. Beyond them, the longest lane loses its newest messages.
const MAX_BYTES: usize = 16 << 20;
/// What nginx accepts by default. A longer message is a batch of its own.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// The requests in flight, of all lanes.
const MAX_REQUESTS: usize = 32;
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// The longest pause that a collector can ask for.
const MAX_THROTTLE: Duration = Duration::from_secs(3_600);
/// A batch is given up when it has failed so often while the collector took others. It would block its lane for good.
const MAX_OWN_FAILURES: u32 = 20;

/// Where telemetry comes from.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Source {
    /// The app that it is about.
    pub(crate) app: Option<String>,
    pub(crate) kind: SourceKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SourceKind {
    /// Events, and the node's metrics.
    Node,
    /// The spans of requests and queries. They have waited for their batch already.
    Proxy,
    /// The lines of Machines.
    Output,
    /// What the app's SDK has sent.
    Sdk,
}

#[derive(Debug, Clone)]
pub(crate) struct Queued {
    pub(crate) encoded: Bytes,
    /// The number of spans, log records or metrics.
    pub(crate) items: usize,
    pub(crate) since: Instant,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct LaneLimits {
    /// In items. A message of an SDK counts as one, since it can't be divided.
    pub(super) queue_size: usize,
    pub(super) batch_size: usize,
    pub(super) batch_delay: Duration,
    /// The requests in flight.
    pub(super) requests: usize,
}

#[derive(Debug)]
pub(super) struct Batch {
    pub(super) source: Source,
    /// At least one, the oldest first.
    pub(super) messages: Vec<Queued>,
}

#[derive(Debug)]
pub(super) enum Next {
    /// [`Queue::on_ended`] or [`Queue::on_busy`] has to follow.
    Send(Batch),
    /// Until then, or until the queue changes.
    Wait(Option<Instant>),
}

#[derive(Debug)]
pub(super) struct Queue {
    limits: LaneLimits,
    lanes: BTreeMap<Source, Lane>,
    /// Until when the collector has asked for a pause.
    throttled_until: Option<Instant>,
    last_accepted: Option<Instant>,
    /// No message from before this time waits for its batch to fill.
    flushed_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Lane {
    messages: VecDeque<Queued>,
    size: usize,
    bytes: usize,
    /// The time of the oldest message of each request in flight.
    in_flight: Vec<Instant>,
    last_sent: Option<Instant>,
    backoff: Option<Backoff>,
}

#[derive(Debug, Clone, Copy)]
struct Backoff {
    failed_at: Instant,
    until: Instant,
    failures: u32,
    /// The failures between which the collector has taken another batch.
    own_failures: u32,
}

impl Source {
    fn size_of(&self, message: &Queued) -> usize {
        if self.kind == SourceKind::Sdk { 1 } else { message.items }
    }
}

impl Batch {
    pub(super) fn items(&self) -> usize {
        self.messages.iter().map(|message| message.items).sum()
    }

    pub(super) fn encoded(&self) -> Bytes {
        match &self.messages[..] {
            [only] => only.encoded.clone(),
            all => all.iter().map(|message| &message.encoded[..]).collect::<Vec<_>>().concat().into(),
        }
    }
}

impl Lane {
    fn insert(&mut self, source: &Source, place: usize, message: Queued) {
        self.size += source.size_of(&message);
        self.bytes += message.encoded.len();
        self.messages.insert(place, message);
    }

    fn remove(&mut self, source: &Source, place: usize) -> Option<Queued> {
        let message = self.messages.remove(place)?;
        self.size -= source.size_of(&message);
        self.bytes -= message.encoded.len();
        Some(message)
    }

    fn has_full_batch(&self, limits: &LaneLimits) -> bool {
        self.size >= limits.batch_size || self.bytes >= MAX_BATCH_BYTES
    }
}

impl Queue {
    pub(super) fn new(limits: LaneLimits) -> Self {
        Self { limits, lanes: BTreeMap::new(), throttled_until: None, last_accepted: None, flushed_at: None }
    }

    pub(super) fn is_full(&self, source: &Source) -> bool {
        self.lanes.get(source).is_some_and(|lane| lane.size >= self.limits.queue_size)
    }

    /// Returns the number of items that were dropped for want of room.
    pub(super) fn push(&mut self, source: &Source, message: Queued) -> usize {
        if self.is_full(source) {
            return message.items;
        }
        let lane = self.lanes.entry(source.clone()).or_default();
        lane.insert(source, lane.messages.len(), message);
        self.shrink()
    }

    fn shrink(&mut self) -> usize {
        let mut dropped = 0;
        while self.lanes.values().map(|lane| lane.bytes).sum::<usize>() > MAX_BYTES
            && let Some((source, longest)) = self.lanes.iter_mut().max_by_key(|(_, lane)| lane.bytes)
            && let Some(newest) = longest.remove(source, longest.messages.len() - 1)
        {
            dropped += newest.items;
        }
        dropped
    }

    /// When the source may send its next batch; `None` if it has none, or has to wait for a response.
    pub(super) fn due_at(&self, source: &Source) -> Option<Instant> {
        let lane = self.lanes.get(source)?;
        let since = lane.messages.front()?.since;
        let is_full = lane.has_full_batch(&self.limits);
        let requests = if is_full && lane.backoff.is_none() { self.limits.requests } else { 1 };
        if lane.in_flight.len() >= requests {
            return None;
        }
        let is_complete = is_full || source.kind == SourceKind::Proxy || self.flushed_at >= Some(since);
        let complete_at = if is_complete { since } else { since + self.limits.batch_delay };
        Some(complete_at).max(lane.backoff.map(|backoff| backoff.until)).max(self.throttled_until)
    }

    pub(super) fn next(&mut self, now: Instant) -> Next {
        self.lanes.retain(|_, lane| !lane.messages.is_empty() || !lane.in_flight.is_empty());
        if self.lanes.values().map(|lane| lane.in_flight.len()).sum::<usize>() >= MAX_REQUESTS {
            return Next::Wait(None);
        }
        let due = self.lanes.iter().filter(|(source, _)| self.due_at(source).is_some_and(|at| at <= now));
        let waits_since = |lane: &Lane| lane.last_sent.max(lane.messages.front().map(|first| first.since));
        match due.min_by_key(|(_, lane)| (lane.in_flight.len(), waits_since(lane))) {
            Some((source, _)) => Next::Send(self.take_batch(source.clone(), now)),
            None => Next::Wait(self.lanes.keys().filter_map(|source| self.due_at(source)).min()),
        }
    }

    fn take_batch(&mut self, source: Source, now: Instant) -> Batch {
        let lane = self.lanes.entry(source.clone()).or_default();
        let mut size = 0;
        let mut bytes = 0;
        let fitting = lane.messages.iter().take_while(|message| {
            size += source.size_of(message);
            bytes += message.encoded.len();
            size <= self.limits.batch_size && bytes <= MAX_BATCH_BYTES
        });
        let messages: Vec<Queued> =
            (0..fitting.count().max(1)).filter_map(|_| lane.remove(&source, 0)).collect();
        lane.in_flight.push(messages[0].since);
        lane.last_sent = Some(now);
        Batch { source, messages }
    }

    fn end_request(&mut self, batch: &Batch) -> &mut Lane {
        let lane = self.lanes.entry(batch.source.clone()).or_default();
        if let Some(place) = lane.in_flight.iter().position(|since| *since == batch.messages[0].since) {
            lane.in_flight.swap_remove(place);
        }
        lane
    }

    /// The collector has taken the batch at `accepted_at`, or else refused it for good.
    pub(super) fn on_ended(&mut self, batch: &Batch, accepted_at: Option<Instant>) {
        self.end_request(batch).backoff = None;
        self.last_accepted = self.last_accepted.max(accepted_at);
    }

    /// Whether further attempts at a batch that has failed again are in vain.
    pub(super) fn is_hopeless(&self, batch: &Batch) -> bool {
        let backoff = self.lanes.get(&batch.source).and_then(|lane| lane.backoff);
        backoff.is_some_and(|backoff| backoff.own_failures >= MAX_OWN_FAILURES)
    }

    /// Puts a batch back for another attempt. `throttle` is the pause that the collector asks for, and `jitter` a random
    /// number from 0 to 1. Returns the number of items that were dropped for want of room.
    pub(super) fn on_busy(
        &mut self,
        batch: Batch,
        throttle: Option<Duration>,
        jitter: f64,
        now: Instant,
    ) -> usize {
        let throttle = throttle.map(|pause| pause.min(MAX_THROTTLE));
        self.throttled_until = self.throttled_until.max(throttle.map(|pause| now + pause));
        let last_accepted = self.last_accepted;
        let lane = self.end_request(&batch);
        let before =
            lane.backoff.unwrap_or(Backoff { failed_at: now, until: now, failures: 0, own_failures: 0 });
        // Requests that were in flight together count as one failure.
        if before.until <= now {
            let first = FIRST_PAUSE.max(throttle.unwrap_or_default());
            let pause = first.saturating_mul(2u32.saturating_pow(before.failures)).min(MAX_PAUSE.max(first));
            let is_own = throttle.is_none() && last_accepted > Some(before.failed_at);
            lane.backoff = Some(Backoff {
                failed_at: now,
                until: now + pause.mul_f64(1.0 + jitter / 4.0),
                failures: before.failures + 1,
                own_failures: before.own_failures + u32::from(is_own),
            });
        }
        for message in batch.messages.into_iter().rev() {
            let place = lane.messages.partition_point(|other| other.since < message.since);
            lane.insert(&batch.source, place, message);
        }
        self.shrink()
    }

    /// Makes all present messages due, unless the collector has asked for a pause.
    pub(super) fn flush(&mut self, now: Instant) {
        self.flushed_at = Some(now);
        self.lanes.values_mut().for_each(|lane| lane.backoff = None);
    }

    /// Whether each message that a flush at `flushed_at` has made due was sent, or has to wait for the collector again.
    pub(super) fn is_flushed(&self, flushed_at: Instant) -> bool {
        let is_done = |lane: &Lane| {
            let first = lane.messages.front().map(|first| &first.since);
            lane.backoff.is_some() || lane.in_flight.iter().chain(first).all(|since| *since > flushed_at)
        };
        self.throttled_until > Some(flushed_at) || self.lanes.values().all(is_done)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lanes.values().all(|lane| lane.messages.is_empty() && lane.in_flight.is_empty())
    }

    /// Takes the messages that are not in flight.
    pub(super) fn drain(&mut self) -> Vec<(Source, Queued)> {
        let mut messages = Vec::new();
        for (source, lane) in &mut self.lanes {
            messages.extend(std::iter::from_fn(|| Some((source.clone(), lane.remove(source, 0)?))));
        }
        messages
    }
}

#[cfg(test)]
mod tests;
