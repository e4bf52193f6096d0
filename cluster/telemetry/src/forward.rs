//! Sends whole OTLP messages to collectors.
//!
//! An exporter of OpenTelemetry's SDK has one resource, and chooses the ids of its spans. So it can't send what belongs
//! to apps, or the spans of events. Each collector has a queue for each signal, so that one which is slow delays no other.

mod queue;
mod sender;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use skein_otlp::{Message, Signal};
use tokio::runtime::Runtime;

pub(crate) use self::queue::Origin;
use self::queue::{Queue, Queued};
use self::sender::{SendError, Sender};
use crate::environment::Environment;
use crate::failure_log::FailureLog;
use crate::losses::{Loss, Losses};

#[derive(Debug)]
pub(crate) struct Forwarder {
    queues: Vec<(Signal, Arc<Queue>)>,
    losses: Arc<Losses>,
}

impl Forwarder {
    pub(crate) fn start(environment: &Environment, runtime: &Runtime, losses: &Arc<Losses>) -> Self {
        let _entered = runtime.enter();
        let mut queues = Vec::new();
        for signal in Signal::ALL {
            let settings = environment.of(signal);
            for collector in &settings.collectors {
                let queue = Arc::new(Queue::new(settings));
                let log = FailureLog::new(collector.origin(), plural(signal));
                let sender = Sender::new(signal, collector, settings);
                runtime.spawn(deliver(signal, Arc::clone(&queue), sender, log, Arc::clone(losses)));
                queues.push((signal, queue));
            }
        }
        Self { queues, losses: Arc::clone(losses) }
    }

    /// Queues a message for each collector of its signal, and returns its length. Never waits.
    pub(crate) fn push(&self, message: &Message, origin: Origin) -> usize {
        let queued = Queued { encoded: Bytes::from(message.encode()), items: message.items() };
        for (signal, queue) in self.queues.iter().filter(|(signal, _)| *signal == message.signal()) {
            if !queue.push(queued.clone(), origin) {
                self.losses.add(*signal, Loss::Queue, queued.items);
            }
        }
        queued.encoded.len()
    }

    /// Sends what is queued without further delay. Blocks, and returns whether that was done in time.
    pub(crate) fn flush(&self, deadline: Instant) -> bool {
        self.queues.iter().for_each(|(_, queue)| queue.hurry());
        self.queues.iter().all(|(_, queue)| queue.wait_until_sent(deadline))
    }
}

fn plural(signal: Signal) -> &'static str {
    match signal {
        Signal::Traces => "spans of apps and events",
        Signal::Logs => "log lines",
        Signal::Metrics => "metrics",
    }
}

/// A failure concerns only its batch: the next one is sent in the same way.
async fn deliver(signal: Signal, queue: Arc<Queue>, sender: Sender, log: FailureLog, losses: Arc<Losses>) {
    loop {
        let Queued { encoded, items } = queue.next_batch().await;
        match sender.send(encoded).await {
            Ok(()) => log.add(None),
            Err(SendError::Unsupported) => {
                losses.add(signal, Loss::Unsupported, items);
                log.add_unsupported();
            }
            Err(error) => {
                losses.add(signal, Loss::Collector, items);
                log.add(Some(error.to_string()));
            }
        }
        queue.on_sent();
    }
}

#[cfg(test)]
mod tests;
