//! What each fault between apps has done at this node. `skein chaos` confirms a fault by these metrics.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use skein_cluster::metrics::Families;
use skein_model::sixpn::PrivateAddress;

/// The number of healed faults whose effects stay in the metrics. A short fault is over before they are read.
const MAX_HEALED: usize = 32;

/// What a fault does to a packet or a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    Dropped,
    Delayed,
    Duplicated,
    Reordered,
    Throttled,
    Reset,
    Refused,
}

impl Effect {
    fn as_str(self) -> &'static str {
        match self {
            Self::Dropped => "dropped",
            Self::Delayed => "delayed",
            Self::Duplicated => "duplicated",
            Self::Reordered => "reordered",
            Self::Throttled => "throttled",
            Self::Reset => "reset",
            Self::Refused => "refused",
        }
    }
}

/// The effects, by the number of their fault.
#[derive(Debug, Default)]
pub(super) struct Effects(BTreeMap<u64, EffectsOfFault>);

#[derive(Debug, Default)]
struct EffectsOfFault {
    counts: BTreeMap<Effect, u64>,
    /// Since when each caller has had no answer.
    waiting: BTreeMap<PrivateAddress, Instant>,
    shortest_wait: Option<Duration>,
    longest_wait: Option<Duration>,
}

impl Effects {
    pub(super) fn count(&mut self, fault: u64, effect: Effect) {
        *self.0.entry(fault).or_default().counts.entry(effect).or_default() += 1;
    }

    pub(super) fn on_call(&mut self, fault: u64, caller: PrivateAddress, now: Instant) {
        self.0.entry(fault).or_default().waiting.entry(caller).or_insert(now);
    }

    pub(super) fn on_answer(&mut self, fault: u64, caller: PrivateAddress, now: Instant) {
        let Some(effects) = self.0.get_mut(&fault) else { return };
        let Some(since) = effects.waiting.remove(&caller) else { return };
        let waited = now.saturating_duration_since(since);
        effects.shortest_wait = Some(effects.shortest_wait.map_or(waited, |shortest| shortest.min(waited)));
        effects.longest_wait = effects.longest_wait.max(Some(waited));
    }

    /// Ends the measurements of the faults that are not active, and forgets the oldest of these.
    pub(super) fn retire(&mut self, is_active: impl Fn(u64) -> bool) {
        let mut healed = Vec::new();
        for (fault, effects) in self.0.iter_mut().filter(|(fault, _)| !is_active(**fault)) {
            effects.waiting.clear();
            healed.push(*fault);
        }
        for fault in healed.iter().rev().skip(MAX_HEALED) {
            self.0.remove(fault);
        }
    }

    pub(super) fn add_metrics(&self, families: &mut Families, now: Instant) {
        let labels =
            |fault: u64, name, value: &str| vec![("fault", format!("f{fault}")), (name, value.to_owned())];
        let mut counts = Vec::new();
        let mut waits = Vec::new();
        for (fault, effects) in &self.0 {
            for (effect, count) in &effects.counts {
                counts.push((labels(*fault, "result", effect.as_str()), *count));
            }
            let unanswered =
                effects.waiting.values().map(|since| now.saturating_duration_since(*since)).max();
            for (bound, wait) in
                [("shortest", effects.shortest_wait), ("longest", effects.longest_wait.max(unanswered))]
            {
                waits.extend(wait.map(|wait| (labels(*fault, "bound", bound), wait.as_secs_f64())));
            }
        }
        families.counters(
            "skein_app_fault_effects",
            "Packets and connections that an injected fault between apps has changed, by result.",
            counts,
        );
        families.gauges(
            "skein_app_fault_wait_seconds",
            "The shortest and the longest wait of other Machines for one that an injected fault has stopped.",
            waits,
        );
    }
}
