//! Sends whole OTLP messages to collectors.
//!
//! An exporter of OpenTelemetry's SDK has one resource, and chooses the ids of its spans. So it can't send what belongs
//! to apps, or the spans of events. Each collector has a queue for each signal, so that one which is slow delays no other.

mod outlet;
mod queue;
mod response;
mod sender;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use skein_clock as clock;
use skein_model::collector::{CollectorState, CollectorStatus};
use skein_otlp::{Message, Signal};
use tokio::runtime::Runtime;

use self::outlet::{LastResult, Outlet, plural};
pub(crate) use self::queue::{Queued, Source, SourceKind};
use crate::collector::Collector;
use crate::environment::Environment;
use crate::losses::{Loss, Losses};

/// Some of the collectors of a process.
#[derive(Debug, Clone, Copy)]
pub enum Collectors {
    All,
    /// That of the cluster.
    Shared,
    /// Those that are apps of the cluster, and the others.
    Inside,
    Outside,
    /// The first one of the node's settings, which in a testbed is the testbed's own.
    First,
}

#[derive(Debug)]
pub(crate) struct Forwarder {
    own: Vec<Arc<Outlet>>,
    shared: ArcSwap<Vec<Arc<Outlet>>>,
    pub(crate) losses: Arc<Losses>,
}

impl From<&Message> for Queued {
    fn from(message: &Message) -> Self {
        Self { encoded: message.encode().into(), items: message.items(), since: clock::now() }
    }
}

impl Forwarder {
    pub(crate) fn start(environment: &Environment, runtime: &Runtime) -> Self {
        let losses = Arc::default();
        let mut own = Vec::new();
        for signal in Signal::ALL {
            let settings = environment.of(signal);
            for collector in &settings.collectors {
                own.push(Outlet::start(signal, collector.clone(), settings, runtime, &losses));
            }
        }
        Self { own, shared: ArcSwap::default(), losses }
    }

    /// Replaces the collector of the cluster. The new one gets what has waited for the old one.
    pub(crate) fn set_shared(
        &self,
        collector: Option<&Collector>,
        environment: &Environment,
        runtime: &Runtime,
    ) {
        let signals = Signal::ALL.into_iter().filter(|signal| environment.of(*signal).is_enabled);
        let start = |signal| {
            Some(Outlet::start(
                signal,
                collector?.for_signal(signal),
                environment.of(signal),
                runtime,
                &self.losses,
            ))
        };
        let new: Arc<Vec<_>> = Arc::new(signals.filter_map(start).collect());
        for old in self.shared.swap(Arc::clone(&new)).iter() {
            old.close(new.iter().find(|new| new.signal == old.signal).cloned());
        }
    }

    /// A collector that both the cluster and the node's settings name counts as the cluster's.
    fn outlets(&self, which: Collectors) -> Vec<Arc<Outlet>> {
        let shared = self.shared.load();
        let is_shared =
            |outlet: &Outlet| shared.iter().any(|shared| shared.collector.url == outlet.collector.url);
        let all = self.own.iter().filter(|own| !is_shared(own)).chain(shared.iter());
        let chosen = all.filter(|outlet| match which {
            Collectors::All => true,
            Collectors::Shared => is_shared(outlet),
            Collectors::Inside => outlet.collector.app.is_some(),
            Collectors::Outside => outlet.collector.app.is_none(),
            Collectors::First => self.own.first().is_some_and(|first| Arc::ptr_eq(first, outlet)),
        });
        chosen.cloned().collect()
    }

    pub(crate) fn takes(&self, signal: Signal) -> bool {
        self.own.iter().chain(self.shared.load().iter()).any(|outlet| outlet.signal == signal)
    }

    pub(crate) fn has(&self, which: Collectors) -> bool {
        !self.outlets(which).is_empty()
    }

    /// Never waits.
    pub(crate) fn push(&self, to: Collectors, signal: Signal, source: &Source, message: &Queued) {
        for outlet in self.outlets(to).iter().filter(|outlet| outlet.signal == signal) {
            outlet.push(source, message.clone());
        }
    }

    /// Whether an item is worth encoding. If no collector would get it, it is counted as lost.
    pub(crate) fn admit(&self, signal: Signal, source: &Source) -> bool {
        let outlets = self.outlets(Collectors::All).into_iter().filter(|outlet| outlet.signal == signal);
        let losses: Option<Vec<Loss>> = outlets.map(|outlet| outlet.certain_loss(source)).collect();
        losses.iter().flatten().for_each(|loss| self.losses.add(signal, *loss, 1));
        losses.is_none()
    }

    /// Counts items that have reached no queue.
    pub(crate) fn count(&self, signal: Signal, loss: Loss, items: usize) {
        for outlet in self.outlets(Collectors::All).iter().filter(|outlet| outlet.signal == signal) {
            outlet.count(loss, items);
        }
    }

    /// Gives what is queued an attempt without further delay. Blocks.
    pub(crate) fn flush(&self, which: Collectors, deadline: Instant) {
        let outlets = self.outlets(which);
        let now = clock::now();
        outlets.iter().for_each(|outlet| outlet.begin_flush(now));
        outlets.iter().for_each(|outlet| outlet.wait_until_flushed(now, deadline));
    }

    pub(crate) fn log_remainder(&self) {
        self.outlets(Collectors::All).iter().for_each(|outlet| outlet.log_remainder());
    }

    pub(crate) fn status(&self) -> Vec<CollectorStatus> {
        let mut by_collector: BTreeMap<(bool, String), Vec<Arc<Outlet>>> = BTreeMap::new();
        for outlet in self.outlets(Collectors::All) {
            let is_shared = !self.own.iter().any(|own| Arc::ptr_eq(own, &outlet));
            by_collector.entry((is_shared, outlet.collector.origin())).or_default().push(outlet);
        }
        let collectors = by_collector.into_iter();
        collectors
            .map(|((is_shared, origin), outlets)| CollectorStatus {
                origin,
                is_shared,
                state: state(&outlets),
            })
            .collect()
    }
}

/// A collector need not take every signal. One that takes neither spans nor anything else has a wrong address.
fn state(outlets: &[Arc<Outlet>]) -> CollectorState {
    let mut has_accepted = false;
    let mut is_pending = false;
    let mut lacks_traces = false;
    for outlet in outlets {
        let is_idle = outlet.is_idle();
        let last_result = outlet.last_result().clone();
        match last_result {
            Some(LastResult::Failed(cause)) => {
                return CollectorState::Failing {
                    cause: format!("{} can't be sent: {cause}", plural(outlet.signal)),
                };
            }
            Some(LastResult::Accepted) => has_accepted = true,
            Some(LastResult::Unsupported) => lacks_traces |= outlet.signal == Signal::Traces,
            None => is_pending |= !is_idle,
        }
    }
    if has_accepted {
        CollectorState::Receiving
    } else if is_pending {
        CollectorState::Pending
    } else if lacks_traces {
        CollectorState::Failing {
            cause: "it does not know the paths of OTLP; check its port and its path".into(),
        }
    } else {
        CollectorState::Unused
    }
}

#[cfg(test)]
mod tests;
