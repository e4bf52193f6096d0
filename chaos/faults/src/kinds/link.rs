//! Faults of the packets between nodes or between Machines: `partition`, `latency`, `loss` and others.

use std::collections::BTreeSet;
use std::fmt;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use skein_model::NodeName;
use skein_model::app_faults::AppEffect;
use skein_model::fault::LinkRule;
use skein_model::random::Seed;
use skein_testbed::{NodeSpec, NodeView, Testbed};

use crate::between_apps::BetweenApps;
use crate::card::{Card, Target};
use crate::error::ChaosError;
use crate::evidence::Evidence;
use crate::family::{DirectedRule, Family, Resolution};
use crate::form::{Arguments, Form, Topic};
use crate::observation::Observation;
use crate::place::{self, EVERYONE, Place, UnknownPlace};
use crate::units::{Micros, Percent, Rate, micros, percent, rate};

pub(crate) const FORMS: &[Form] = &[
    Form::new(Topic::Network, "partition PLACE [PLACE] [--one-way]"),
    Form::new(Topic::Network, "latency PLACE PLACE 200ms [--jitter 20ms] [--one-way]"),
    Form::new(Topic::Network, "loss PLACE PLACE 10% [--burst 8] [--one-way]"),
    Form::new(Topic::Network, "duplicate PLACE PLACE 10% [--one-way]"),
    Form::new(Topic::Network, "reorder PLACE PLACE 10% [--one-way]"),
    Form::new(Topic::Network, "rate PLACE PLACE 1mbit [--one-way]"),
    Form::new(Topic::Network, "jitter PLACE PLACE 50ms [--one-way]"),
];

pub(crate) const CARDS: &[Card] = &[
    Card::new(Target::TwoRegions, "partition _"),
    Card::new(Target::TwoRegions, "latency _ 300ms --jitter 100ms"),
    Card::new(Target::TwoRegions, "loss _ 10%"),
    Card::new(Target::Dependency, "partition _"),
    Card::new(Target::Dependency, "latency _ 100ms"),
    Card::new(Target::Replicas, "partition _"),
    Card::new(Target::Replicas, "latency _ 500ms"),
];

/// A fault of the links between nodes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Link {
    pub from: Place,
    pub to: Place,
    /// Whether packets in the other direction are unaffected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_way: bool,
    #[serde(flatten)]
    pub effect: LinkFault,
}

/// The same between Machines.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AppLink(pub Link);

/// The effect on each packet of a link.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(tag = "link", rename_all = "snake_case")]
pub enum LinkFault {
    /// All packets are dropped.
    Partition,
    /// Packets are delayed.
    Latency {
        /// The delay in each affected direction, in microseconds.
        delay_us: u64,
        /// The maximum additional random delay, in microseconds.
        #[serde(default)]
        jitter_us: u64,
    },
    /// Packets are dropped at random.
    Loss {
        /// The probability, from 0 to 1.
        share: f64,
        /// The mean number of packets that are lost in a row.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        burst: Option<u64>,
    },
    /// Packets are duplicated at random.
    Duplicate {
        /// The probability, from 0 to 1.
        share: f64,
    },
    /// Packets overtake earlier packets at random.
    Reorder {
        /// The probability, from 0 to 1.
        share: f64,
    },
    /// The bandwidth is limited.
    Rate {
        /// The limit in bytes per second, at least 1.
        bytes: u64,
    },
}

impl LinkFault {
    /// Returns the rule that the sending node applies to the link.
    pub(crate) fn rule(self) -> LinkRule {
        let none = LinkRule::default();
        match self {
            Self::Partition => LinkRule { cut: true, ..none },
            Self::Latency { delay_us, jitter_us } => LinkRule { delay_us, jitter_us, ..none },
            Self::Loss { share, burst } => {
                LinkRule { loss: share, loss_burst: burst.unwrap_or_default(), ..none }
            }
            Self::Duplicate { share } => LinkRule { duplicate: share, ..none },
            Self::Reorder { share } => LinkRule { reorder: share, ..none },
            Self::Rate { bytes } => LinkRule { rate: bytes, ..none },
        }
    }
}

pub(crate) fn parse(arguments: &Arguments<'_>) -> Result<Link, String> {
    let (from, to, values) = match &arguments.words[..] {
        [] => return Err(arguments.mismatch()),
        [from] => (*from, EVERYONE, &[][..]),
        [from, to, values @ ..] => (*from, *to, values),
    };
    let option = |name| arguments.options.get(name).copied();

    let effect = match (arguments.name, values) {
        ("partition", []) => LinkFault::Partition,
        ("latency", [delay]) => LinkFault::Latency {
            delay_us: micros(delay)?,
            jitter_us: option("--jitter").map(micros).transpose()?.unwrap_or_default(),
        },
        ("jitter", [jitter]) => LinkFault::Latency { delay_us: 0, jitter_us: micros(jitter)? },
        ("loss", [share]) => {
            let burst = option("--burst").map(str::parse).transpose();
            let burst = burst.map_err(|_| "--burst takes a number of packets")?;
            LinkFault::Loss { share: percent(share)?, burst }
        }
        ("duplicate", [share]) => LinkFault::Duplicate { share: percent(share)? },
        ("reorder", [share]) => LinkFault::Reorder { share: percent(share)? },
        ("rate", [amount]) => LinkFault::Rate { bytes: rate(amount)? },
        _ => return Err(arguments.mismatch()),
    };
    Ok(Link { from: from.to_owned().into(), to: to.to_owned().into(), one_way: arguments.one_way, effect })
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, to, one_way, effect } = self;
        match *effect {
            LinkFault::Partition => write!(f, "partition {from} {to}")?,
            LinkFault::Latency { delay_us: 0, jitter_us } if jitter_us > 0 => {
                write!(f, "jitter {from} {to} {}", Micros(jitter_us))?;
            }
            LinkFault::Latency { delay_us, jitter_us } => {
                write!(f, "latency {from} {to} {}", Micros(delay_us))?;
                if jitter_us > 0 {
                    write!(f, " --jitter {}", Micros(jitter_us))?;
                }
            }
            LinkFault::Loss { share, burst } => {
                write!(f, "loss {from} {to} {}", Percent(share))?;
                if let Some(burst) = burst {
                    write!(f, " --burst {burst}")?;
                }
            }
            LinkFault::Duplicate { share } => write!(f, "duplicate {from} {to} {}", Percent(share))?,
            LinkFault::Reorder { share } => write!(f, "reorder {from} {to} {}", Percent(share))?,
            LinkFault::Rate { bytes } => write!(f, "rate {from} {to} {}", Rate(bytes))?,
        }
        if *one_way { f.write_str(" --one-way") } else { Ok(()) }
    }
}

impl fmt::Display for AppLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[async_trait]
impl Family for Link {
    fn problem(&self) -> Option<&'static str> {
        // One hour. Use a partition for longer delays; their sums could overflow.
        const LONGEST_US: u64 = 3_600_000_000;
        match self.effect {
            LinkFault::Partition => None,
            LinkFault::Latency { delay_us, jitter_us } => (delay_us > LONGEST_US || jitter_us > LONGEST_US)
                .then_some("a packet is held back for an hour at most"),
            LinkFault::Loss { burst: Some(0 | 1_001..), .. } => Some("a burst has 1 to 1000 packets"),
            LinkFault::Loss { share, .. } | LinkFault::Duplicate { share } | LinkFault::Reorder { share } => {
                (!(0.0..=1.0).contains(&share)).then_some("a share of packets is 0% to 100%")
            }
            LinkFault::Rate { bytes } => (bytes == 0).then_some("a rate is at least one byte per second"),
        }
    }

    async fn resolve(&mut self, testbed: &Testbed, _rng: &mut Seed) -> Result<Resolution, ChaosError> {
        let has_no_link = self.link_rules(&place::specs(&testbed.nodes()))?.is_empty();
        let warning = has_no_link.then(|| {
            "there is no link between two nodes in these places; name apps to come between their Machines"
                .to_owned()
        });
        Ok(Resolution { warning, ..Resolution::default() })
    }

    fn link_rules(&self, nodes: &[NodeSpec]) -> Result<Vec<DirectedRule>, UnknownPlace> {
        let mut senders = self.from.find(nodes)?;
        let mut receivers = self.to.find(nodes)?;
        match (&self.from, &self.to) {
            (Place::Named(_), Place::Everyone) => receivers.retain(|node| !senders.contains(node)),
            (Place::Everyone, Place::Named(_)) => senders.retain(|node| !receivers.contains(node)),
            (Place::Named(_), Place::Named(_)) | (Place::Everyone, Place::Everyone) => {}
        }

        // If the places overlap, a link occurs twice. Its rule is applied once.
        let mut links = BTreeSet::new();
        for &sender in &senders {
            for &receiver in receivers.iter().filter(|receiver| **receiver != sender) {
                links.insert((sender, receiver));
                if !self.one_way {
                    links.insert((receiver, sender));
                }
            }
        }

        let rule = self.effect.rule();
        Ok(links.into_iter().map(|(sender, receiver)| DirectedRule { sender, receiver, rule }).collect())
    }

    fn affected_peers(&self, nodes: &[NodeSpec]) -> Option<Vec<Vec<NodeName>>> {
        let both_ways = Self { one_way: false, ..self.clone() };
        // A place is unknown only after its nodes were removed.
        let Ok(links) = both_ways.link_rules(nodes) else { return Some(Vec::new()) };

        let mut peers = vec![Vec::new(); nodes.len()];
        for link in links {
            peers[link.sender].push(nodes[link.receiver].name.clone());
        }
        Some(peers)
    }

    fn remains(&self, nodes: &[NodeView], _same_process: Option<&NodeView>) -> bool {
        let nodes = place::specs(nodes);
        self.from.find(&nodes).is_ok() && self.to.find(&nodes).is_ok()
    }

    fn confirm(&self, evidence: Evidence<'_>) -> Option<String> {
        let Evidence { nodes, before, now, .. } = evidence;
        let name = |index: usize| nodes[index].name.as_str();
        let links = self.link_rules(nodes).ok()?;
        links.iter().find_map(|link| {
            confirm_on_link(self.effect, name(link.sender), name(link.receiver), before, now)
        })
    }
}

#[async_trait]
impl Family for AppLink {
    fn problem(&self) -> Option<&'static str> {
        self.0.problem()
    }

    async fn resolve(&mut self, testbed: &Testbed, rng: &mut Seed) -> Result<Resolution, ChaosError> {
        let Link { from, to, one_way, effect } = &mut self.0;
        let rule = effect.rule();
        let caveat = (rule.reorder > 0.0).then_some(
            "packets can overtake others only while a `latency` between the same places delays them",
        );
        let fault = BetweenApps { from, to, one_way: *one_way, effect: AppEffect::Link(rule), caveat };
        fault.resolve(testbed, rng).await
    }

    /// The fault shows only in the private network.
    fn confirm(&self, _evidence: Evidence<'_>) -> Option<String> {
        None
    }
}

fn confirm_on_link(
    effect: LinkFault,
    sender: &str,
    receiver: &str,
    before: &Observation,
    now: &Observation,
) -> Option<String> {
    let packets = |result: &str| {
        let count =
            now.packets(sender, receiver, result).saturating_sub(before.packets(sender, receiver, result));
        let packets = if count == 1 { "packet" } else { "packets" };
        (count > 0).then(|| format!("{sender} → {receiver}: {count} {packets} {result}"))
    };
    match effect {
        LinkFault::Partition | LinkFault::Loss { .. } => packets("dropped"),
        LinkFault::Duplicate { .. } => packets("duplicated"),
        LinkFault::Reorder { .. } => packets("reordered"),
        LinkFault::Rate { .. } => packets("throttled"),
        LinkFault::Latency { delay_us, jitter_us } => {
            let rtt = |observation: &Observation| observation.peer(sender, receiver).map(|peer| peer.rtt_ms);
            let before = rtt(before)?;
            let now = rtt(now)?;
            // The measured round trip is an average, so it approaches the new value gradually.
            let added_ms = (delay_us as f64 + jitter_us as f64 / 2.0) / 1e3;
            (now - before >= added_ms / 2.0).then(|| {
                format!("{sender} → {receiver}: a round trip of {now:.0} ms instead of {before:.0} ms")
            })
        }
    }
}
