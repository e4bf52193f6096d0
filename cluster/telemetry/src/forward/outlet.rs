//! Delivers one signal to one collector: sends what its queue releases, and counts what is lost.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use skein_clock as clock;
use skein_otlp::Signal;
use tokio::runtime::Runtime;
use tokio::sync::{Notify, SetOnce};
use tokio::task::JoinSet;

use super::queue::{Batch, LaneLimits, Next, Queue, Queued, Source, SourceKind};
use super::response::{Accepted, SendError};
use super::sender::Sender;
use crate::collector::Collector;
use crate::environment::SignalSettings;
use crate::failure_log::FailureLog;
use crate::losses::{Loss, Losses};

/// With full batches of lines and a round trip of 150 ms, these carry 13,000 lines a second.
const REQUESTS_PER_SOURCE: usize = 8;

/// How the last request has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LastResult {
    Accepted,
    Unsupported,
    Failed(String),
}

#[derive(Debug)]
pub(super) struct Outlet {
    pub(super) signal: Signal,
    pub(super) collector: Collector,
    sender: Sender,
    queue: Mutex<Queue>,
    due_changed: Notify,
    request_ended: Condvar,
    last_result: Mutex<Option<LastResult>>,
    log: FailureLog,
    losses: Arc<Losses>,
    /// Set when the collector is replaced or removed.
    successor: SetOnce<Option<Arc<Outlet>>>,
}

pub(super) fn lane_limits(signal: Signal, settings: &SignalSettings) -> LaneLimits {
    LaneLimits {
        queue_size: settings.queue_size,
        batch_size: settings.batch_size,
        batch_delay: settings.batch_delay,
        // Prometheus refuses a sample that a later one has overtaken.
        requests: if signal == Signal::Metrics { 1 } else { REQUESTS_PER_SOURCE },
    }
}

pub(super) fn plural(signal: Signal) -> &'static str {
    match signal {
        Signal::Traces => "spans",
        Signal::Logs => "log lines",
        Signal::Metrics => "metrics",
    }
}

impl Outlet {
    pub(super) fn start(
        signal: Signal,
        collector: Collector,
        settings: &SignalSettings,
        runtime: &Runtime,
        losses: &Arc<Losses>,
    ) -> Arc<Self> {
        let outlet = Arc::new(Self {
            signal,
            sender: Sender::new(signal, &collector, settings),
            log: FailureLog::new(collector.origin(), plural(signal)),
            collector,
            queue: Mutex::new(Queue::new(lane_limits(signal, settings))),
            due_changed: Notify::new(),
            request_ended: Condvar::new(),
            last_result: Mutex::default(),
            losses: Arc::clone(losses),
            successor: SetOnce::new(),
        });
        runtime.spawn(Arc::clone(&outlet).run());
        outlet
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn last_result(&self) -> MutexGuard<'_, Option<LastResult>> {
        self.last_result.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queue().is_empty()
    }

    pub(super) fn count(&self, loss: Loss, items: usize) {
        self.losses.add(self.signal, loss, items);
    }

    /// Why a further message of the source would be lost. One at a time shows when a collector begins to take the signal.
    pub(super) fn certain_loss(&self, source: &Source) -> Option<Loss> {
        let is_unsupported = *self.last_result() == Some(LastResult::Unsupported);
        let queue = self.queue();
        if is_unsupported && !queue.is_empty() {
            return Some(Loss::Unsupported);
        }
        queue.is_full(source).then_some(Loss::Queue)
    }

    /// Never waits.
    pub(super) fn push(&self, source: &Source, message: Queued) {
        // A collector logs and traces what it receives, and would receive that in turn.
        if self.collector.app.as_ref().is_some_and(|app| source.app.as_deref() == Some(app.name.as_str())) {
            return;
        }
        let mut queue = self.queue();
        match self.successor.get() {
            Some(Some(successor)) => successor.push(source, message),
            Some(None) => self.count(Loss::Collector, message.items),
            None => {
                let due_at = queue.due_at(source);
                self.count(Loss::Queue, queue.push(source, message));
                if queue.due_at(source) != due_at {
                    self.due_changed.notify_one();
                }
            }
        }
    }

    /// Sends nothing more. What waits goes to `successor`, or is lost.
    pub(super) fn close(&self, successor: Option<Arc<Self>>) {
        if self.successor.set(successor).is_ok() {
            self.hand_over();
        }
    }

    fn hand_over(&self) {
        let waiting = self.queue().drain();
        waiting.into_iter().for_each(|(source, message)| self.push(&source, message));
    }

    async fn run(self: Arc<Self>) {
        let mut requests = JoinSet::new();
        loop {
            let next = self.queue().next(clock::now());
            match next {
                Next::Send(batch) => drop(requests.spawn(Arc::clone(&self).send(batch))),
                Next::Wait(until) => tokio::select! {
                    () = tokio::time::sleep_until(until.unwrap_or_else(clock::now).into()), if until.is_some() => {}
                    () = self.due_changed.notified() => {}
                    Some(_) = requests.join_next() => {}
                    _ = self.successor.wait() => break,
                },
            }
        }
        while requests.join_next().await.is_some() {
            self.hand_over();
        }
        self.hand_over();
    }

    async fn send(self: Arc<Self>, batch: Batch) {
        let result = self.sender.send(batch.encoded()).await;
        self.report(&batch, &result);
        let now = clock::now();
        let mut queue = self.queue();
        match result {
            Ok(Accepted { rejected, .. }) => {
                self.count(Loss::Collector, rejected);
                queue.on_ended(&batch, Some(now));
            }
            Err(SendError::Busy { pause, .. }) if !queue.is_hopeless(&batch) => {
                self.count(Loss::Queue, queue.on_busy(batch, pause, fastrand::f64(), now));
            }
            Err(error) => {
                let loss = if error == SendError::Unsupported { Loss::Unsupported } else { Loss::Collector };
                self.count(loss, batch.items());
                queue.on_ended(&batch, None);
            }
        }
        self.request_ended.notify_all();
    }

    fn report(&self, batch: &Batch, result: &Result<Accepted, SendError>) {
        let is_of_app = batch.source.kind == SourceKind::Sdk;
        let app = batch.source.app.as_deref();
        let last_result = match result {
            // What an app has written says nothing about the collector.
            Err(SendError::Refused(cause)) if is_of_app => {
                return self.log.add_objection(app, batch.items(), cause);
            }
            Ok(Accepted { rejected, message })
                if !is_of_app && self.signal != Signal::Metrics && *rejected >= batch.items() =>
            {
                LastResult::Failed(format!("it rejects all of them: {message}"))
            }
            Ok(accepted) => {
                if *accepted != Accepted::default() {
                    self.log.add_objection(app, accepted.rejected, &accepted.message);
                }
                LastResult::Accepted
            }
            Err(SendError::Unsupported) => LastResult::Unsupported,
            Err(error) => LastResult::Failed(error.to_string()),
        };
        match &last_result {
            LastResult::Accepted => self.log.add(None),
            LastResult::Unsupported => self.log.add_unsupported(),
            LastResult::Failed(cause) => self.log.add(Some(cause)),
        }
        *self.last_result() = Some(last_result);
    }

    pub(super) fn begin_flush(&self, now: Instant) {
        self.queue().flush(now);
        self.due_changed.notify_one();
    }

    /// Blocks until each message from before `flushed_at` has had an attempt, at most until `deadline`.
    pub(super) fn wait_until_flushed(&self, flushed_at: Instant, deadline: Instant) {
        let timeout = deadline.saturating_duration_since(clock::now());
        drop(
            self.request_ended
                .wait_timeout_while(self.queue(), timeout, |queue| !queue.is_flushed(flushed_at)),
        );
    }

    /// Logs the number of unsent items at the end of the process, when `/metrics` is no longer served.
    pub(super) fn log_remainder(&self) {
        if !self.is_idle() {
            let waiting: usize = self.queue().drain().iter().map(|(_, message)| message.items).sum();
            tracing::warn!(collector = %self.collector.origin(), waiting, "the last {} were not sent", plural(self.signal));
        }
    }
}
