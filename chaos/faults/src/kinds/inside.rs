//! Faults of a part of a node, which the node imitates: `skew`, `disk`, `dns`, `stall` and others.

use std::fmt;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use skein_api_types::STALE_VIEW;
use skein_model::NodeName;
use skein_model::node_faults::NodeFaults;
use skein_model::random::Seed;
use skein_testbed::{MANY_NODES, NodeView, Testbed};

use crate::card::Card;
use crate::error::ChaosError;
use crate::evidence::{self, Evidence};
use crate::family::{AffectedMachine, Family, HealingStage, Resolution};
use crate::form::{Arguments, Form, Topic};
use crate::node_metrics::{DurationTotal, NodeMetrics};
use crate::observation::Observation;
use crate::place;
use crate::units::{Millis, Offset, Percent, days, millis, offset_ms, percent};

pub(crate) const FORMS: &[Form] = &[
    Form::new(Topic::Nodes, "stall NODE"),
    Form::new(Topic::Nodes, "overload NODE 90%"),
    Form::new(Topic::Nodes, "freeze NODE"),
    Form::new(Topic::Nodes, "age NODE 3650d"),
    Form::new(Topic::Environment, "skew NODE +5s"),
    Form::new(Topic::Environment, "disk NODE full, or: disk NODE slow 200ms"),
    Form::new(Topic::Environment, "dns NODE dead, or: dns NODE slow 2s"),
    Form::new(Topic::Gossip, "poison NODE"),
];

pub(crate) const CARDS: &[Card] = &[];

/// A fault of a part of some nodes. It lasts through restarts of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Inside {
    pub node: String,
    #[serde(flatten)]
    pub effect: NodeFault,
}

/// The effect on a part of a node.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(tag = "effect", rename_all = "snake_case")]
pub enum NodeFault {
    /// The wall clock is wrong.
    Skew {
        /// How many milliseconds the clock is ahead; negative if it is behind.
        ahead_ms: i64,
    },
    DiskFull,
    DiskSlow {
        /// How much longer each write takes until it is durable, in milliseconds.
        delay_ms: u64,
    },
    /// The upstream DNS servers do not answer.
    DnsDead,
    /// The upstream DNS servers are slow.
    DnsSlow {
        /// How much later the servers answer, in milliseconds.
        delay_ms: u64,
    },
    /// The node publishes a gossip value that no node can read.
    Poison,
    /// The threads that handle requests are blocked, as in a deadlock. The API keeps running. Healing starts the
    /// node again if its watchdog has ended it.
    Stall,
    /// The threads that handle requests are busy with other work for a share of the time.
    Overload {
        /// The share, above 0 and below 1.
        share: f64,
    },
    /// The node's view of the cluster is not updated: the thread that applies changes is blocked.
    Freeze,
    /// The node checks the certificates of all nodes as if more time had passed.
    Age {
        /// The additional time, in days.
        days: u32,
    },
}

pub(crate) fn parse(arguments: &Arguments<'_>) -> Result<Inside, String> {
    let [node, rest @ ..] = &arguments.words[..] else { return Err(arguments.mismatch()) };
    let effect = match (arguments.name, rest) {
        ("skew", [offset]) => NodeFault::Skew { ahead_ms: offset_ms(offset)? },
        ("disk", ["full"]) => NodeFault::DiskFull,
        ("disk", ["slow", delay]) => NodeFault::DiskSlow { delay_ms: millis(delay)? },
        ("dns", ["dead"]) => NodeFault::DnsDead,
        ("dns", ["slow", delay]) => NodeFault::DnsSlow { delay_ms: millis(delay)? },
        ("stall", []) => NodeFault::Stall,
        ("overload", [share]) => NodeFault::Overload { share: percent(share)? },
        ("freeze", []) => NodeFault::Freeze,
        ("age", [age]) => NodeFault::Age { days: days(age)? },
        ("poison", []) => NodeFault::Poison,
        _ => return Err(arguments.mismatch()),
    };
    Ok(Inside { node: (*node).to_owned(), effect })
}

impl fmt::Display for Inside {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = &self.node;
        match self.effect {
            NodeFault::Skew { ahead_ms } => write!(f, "skew {node} {}", Offset(ahead_ms)),
            NodeFault::DiskFull => write!(f, "disk {node} full"),
            NodeFault::DiskSlow { delay_ms } => write!(f, "disk {node} slow {}", Millis(delay_ms)),
            NodeFault::DnsDead => write!(f, "dns {node} dead"),
            NodeFault::DnsSlow { delay_ms } => write!(f, "dns {node} slow {}", Millis(delay_ms)),
            NodeFault::Stall => write!(f, "stall {node}"),
            NodeFault::Overload { share } => write!(f, "overload {node} {}", Percent(share)),
            NodeFault::Freeze => write!(f, "freeze {node}"),
            NodeFault::Age { days } => write!(f, "age {node} {days}d"),
            NodeFault::Poison => write!(f, "poison {node}"),
        }
    }
}

impl Inside {
    fn names(&self, node: &NodeName) -> bool {
        place::words(&self.node).any(|name| name == node.as_str())
    }
}

#[async_trait]
impl Family for Inside {
    fn problem(&self) -> Option<&'static str> {
        const HOUR_MS: u64 = 3_600_000;
        const YEAR_MS: u64 = 8_760 * HOUR_MS;
        match self.effect {
            NodeFault::Skew { ahead_ms } => (!(1..=YEAR_MS).contains(&ahead_ms.unsigned_abs()))
                .then_some("a clock is between 1ms and 8760h (a year) ahead or behind"),
            NodeFault::DiskSlow { delay_ms } | NodeFault::DnsSlow { delay_ms } => {
                (!(1..=HOUR_MS).contains(&delay_ms)).then_some("a delay is between 1ms and 1h")
            }
            NodeFault::Overload { share } => (!(share > 0.0 && share < 1.0))
                .then_some("an overloaded node is busy for more than 0% and less than 100% of the time"),
            NodeFault::Age { days } => {
                (!(1..=36_500).contains(&days)).then_some("an age is between 1d and 36500d")
            }
            NodeFault::DiskFull
            | NodeFault::DnsDead
            | NodeFault::Poison
            | NodeFault::Stall
            | NodeFault::Freeze => None,
        }
    }

    fn affects_requests(&self) -> bool {
        matches!(self.effect, NodeFault::Stall | NodeFault::Overload { .. } | NodeFault::Freeze)
    }

    fn needs_process(&self) -> bool {
        false
    }

    async fn resolve(&mut self, testbed: &Testbed, _rng: &mut Seed) -> Result<Resolution, ChaosError> {
        let blocks_threads = matches!(self.effect, NodeFault::Stall | NodeFault::Overload { .. });
        let warning = (blocks_threads && testbed.nodes().len() > MANY_NODES).then(|| {
            format!(
                "the nodes of a cluster that began with more than {MANY_NODES} have no threads for requests"
            )
        });
        Ok(Resolution { warning, ..Resolution::default() })
    }

    fn add_to(&self, faults: &mut NodeFaults, node: &NodeName, _machines: &[AffectedMachine]) {
        if !self.names(node) {
            return;
        }

        match self.effect {
            NodeFault::Skew { ahead_ms } => {
                faults.clock_ahead_ms = faults.clock_ahead_ms.saturating_add(ahead_ms);
            }
            NodeFault::DiskFull => faults.disk.full = true,
            NodeFault::DiskSlow { delay_ms } => faults.disk.delay_ms = faults.disk.delay_ms.max(delay_ms),
            NodeFault::DnsDead => faults.dns.dead = true,
            NodeFault::DnsSlow { delay_ms } => faults.dns.delay_ms = faults.dns.delay_ms.max(delay_ms),
            NodeFault::Stall => faults.stalled = true,
            NodeFault::Overload { share } => faults.overloaded = faults.overloaded.max(share),
            NodeFault::Freeze => faults.frozen = true,
            NodeFault::Age { days } => faults.certificate_age_days = faults.certificate_age_days.max(days),
            NodeFault::Poison => faults.unreadable_gossip = true,
        }
    }

    fn remains(&self, nodes: &[NodeView], _same_process: Option<&NodeView>) -> bool {
        nodes.iter().any(|node| self.names(&node.spec.name))
    }

    fn healing_stage(&self, nodes: &[NodeView]) -> HealingStage {
        let has_dead_node = nodes.iter().any(|node| self.names(&node.spec.name) && node.has_exited());
        if self.trips_watchdog() && has_dead_node { HealingStage::DeadNodes } else { HealingStage::Imitated }
    }

    fn trips_watchdog(&self) -> bool {
        self.effect == NodeFault::Stall
    }

    fn confirm(&self, evidence: Evidence<'_>) -> Option<String> {
        confirm_at_node(&self.node, self.effect, evidence.before, evidence.now)
    }
}

/// The metrics or the status of a node show the effect of a fault inside it.
fn confirm_at_node(node: &str, effect: NodeFault, before: &Observation, now: &Observation) -> Option<String> {
    let old = before.report(node);
    let new = now.report(node);
    let slower = |times: fn(&NodeMetrics) -> DurationTotal, delay_ms: u64, what: &str| {
        let (mean_s, added_s) = times(&new?.metrics).slowdown_since(times(&old?.metrics))?;
        // Half of the delay is enough, because some of the operations may have begun before the fault.
        (added_s * 2e3 >= delay_ms as f64)
            .then(|| format!("{node}: {what} {:.0} ms on average", mean_s * 1e3))
    };
    match effect {
        NodeFault::DiskFull => {
            let viewers = now.viewers(node, |peer| peer.trouble.is_some() && !peer.is_stale());
            let viewer = viewers.first()?;
            let trouble = now.peer(viewer, node)?.trouble.as_ref()?;
            Some(format!("{node} told {}: {trouble}", viewers.join(", ")))
        }
        NodeFault::DiskSlow { delay_ms } => {
            slower(|metrics| metrics.disk, delay_ms, "a write to its disk took")
        }
        NodeFault::DnsSlow { delay_ms } => {
            slower(|metrics| metrics.dns, delay_ms, "an answer about a public name took")
        }
        NodeFault::DnsDead => {
            let failed = new?.metrics.failed_dns.saturating_sub(old?.metrics.failed_dns);
            (failed > 0).then(|| format!("{node}: {failed} queries for public names failed"))
        }
        NodeFault::Skew { ahead_ms } => {
            let old = old?;
            let new = new?;
            let passed_s = new.read_at.as_secs_f64() - old.read_at.as_secs_f64();
            let ahead_s = new.metrics.clock_s - old.metrics.clock_s - passed_s;
            let is_skewed = ahead_s * 2e3 * ahead_ms.signum() as f64 >= ahead_ms.unsigned_abs() as f64;
            is_skewed.then(|| format!("the clock of {node} changed by {ahead_s:+.1} s"))
        }
        NodeFault::Stall => evidence::silence(node, before, now),
        NodeFault::Overload { share } => {
            /// The average wait for a thread that is busy nearly always.
            const MEAN_WAIT_MS: f64 = 185.0;
            let wait_ms = (MEAN_WAIT_MS * share * share) as u64;
            slower(|metrics| metrics.thread_delays, wait_ms, "work waited for a thread")
        }
        NodeFault::Freeze => {
            now.peer(node, node)?.is_stale().then(|| format!("{node} reported that {STALE_VIEW}"))
        }
        NodeFault::Age { days } => {
            const DAY_S: f64 = 86_400.0;
            let old = old?.metrics.certificate_expires_s;
            let new = new?.metrics.certificate_expires_s;
            ((old - new) * 2.0 >= f64::from(days) * DAY_S).then(|| match new / DAY_S {
                left if left < 0.0 => format!("the certificate of {node} expired {:.0} days ago", -left),
                left => format!("the certificate of {node} expires in {left:.0} days"),
            })
        }
        NodeFault::Poison => {
            let unreadable = |observation: &Observation, viewer: &str| {
                observation.report(viewer).map_or(0, |report| report.metrics.unreadable_gossip)
            };
            let others = now.nodes.keys().map(NodeName::as_str).filter(|other| *other != node);
            let viewers: Vec<&str> =
                others.filter(|viewer| unreadable(now, viewer) > unreadable(before, viewer)).collect();
            (!viewers.is_empty()).then(|| format!("{} could not read a value in gossip", viewers.join(", ")))
        }
    }
}
