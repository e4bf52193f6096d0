//! The faults that can be injected into a testbed.

use std::fmt;

use serde::de::value::MapAccessDeserializer;
use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use skein_events::SpanRef;
use skein_model::MachineId;
use skein_model::fault::LinkRule;
use skein_testbed::NodeSpec;

use crate::place::{self, Place};

/// Each `node` is a list with commas of nodes, regions, `leader` and `random`. An injected fault has only nodes there.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Fault {
    /// A node's process is killed (SIGKILL). Healing starts the node again.
    Kill { node: String },
    /// A node's process is stopped (SIGSTOP). Healing resumes it (SIGCONT).
    Pause { node: String },
    /// A node is drained, terminated and started again. This fault needs no healing.
    Restart { node: String },
    /// A node is restarted with a copy of its cluster store that lacks the changes of the last seconds. This fault
    /// needs no healing.
    Restore { node: String },
    /// A second process is started from a copy of a node's data directory, and has to be refused. This fault needs no
    /// healing.
    Clone { node: String },
    /// An actor of a node is killed, and its supervisor has to restart it. This fault needs no healing.
    CrashActor {
        node: String,
        /// The name of the actor, or its first words.
        actor: String,
    },
    /// A node is drained. Healing ends the drain.
    Drain { node: String },
    /// The packets of some links are dropped, delayed, duplicated, reordered or limited to a rate.
    Link {
        from: Place,
        to: Place,
        /// Whether packets in the other direction are unaffected.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        one_way: bool,
        #[serde(flatten)]
        effect: LinkFault,
    },
    /// The same between Machines. A [`Self::Link`] becomes this when it is injected with a place that is no node or region.
    AppLink {
        from: Place,
        to: Place,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        one_way: bool,
        #[serde(flatten)]
        effect: LinkFault,
    },
    /// TCP connections between Machines are reset or refused.
    Connections {
        from: Place,
        to: Place,
        /// Whether the connections that `to` opens are unaffected.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        one_way: bool,
        effect: ConnectionFault,
    },
    /// Some Machines misbehave.
    Machine {
        /// Ids of Machines or names of apps, with commas, or `random`.
        machine: String,
        /// A region, a node, the id of a Machine or `random`, to select only some Machines of the app.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        place: Option<String>,
        #[serde(flatten)]
        effect: MachineFault,
    },
    /// A part of a node misbehaves. This lasts through restarts of the node.
    Inside {
        node: String,
        #[serde(flatten)]
        effect: NodeFault,
    },
    /// All edges present an expired certificate for a host name.
    Expire {
        /// The host name, in lower case.
        host: String,
    },
}

impl Fault {
    /// Returns the nodes, with commas, if this is a fault of nodes.
    pub fn node(&self) -> Option<&str> {
        match self {
            Self::Kill { node }
            | Self::Pause { node }
            | Self::Restart { node }
            | Self::Restore { node }
            | Self::Clone { node }
            | Self::CrashActor { node, .. }
            | Self::Drain { node }
            | Self::Inside { node, .. } => Some(node),
            Self::Link { .. }
            | Self::AppLink { .. }
            | Self::Connections { .. }
            | Self::Machine { .. }
            | Self::Expire { .. } => None,
        }
    }

    /// Returns the same fault for each of its nodes, or the fault itself if it is no fault of nodes.
    pub(crate) fn for_each_node(&self) -> Vec<Self> {
        let Some(nodes) = self.node() else { return vec![self.clone()] };
        let with_node = |name: &str| {
            let mut fault = self.clone();
            fault.set_node(name.to_owned());
            fault
        };
        place::words(nodes).map(with_node).collect()
    }

    /// Returns the two sides of a fault that has places.
    pub fn places(&self) -> Option<[&Place; 2]> {
        let (Self::Link { from, to, .. }
        | Self::AppLink { from, to, .. }
        | Self::Connections { from, to, .. }) = self
        else {
            return None;
        };
        Some([from, to])
    }

    pub fn places_mut(&mut self) -> Option<[&mut Place; 2]> {
        let (Self::Link { from, to, .. }
        | Self::AppLink { from, to, .. }
        | Self::Connections { from, to, .. }) = self
        else {
            return None;
        };
        Some([from, to])
    }

    /// Whether the fault acts between Machines, in a cluster with these nodes.
    pub fn is_between_apps(&self, nodes: &[NodeSpec]) -> bool {
        let Some(places) = self.places() else { return false };
        !matches!(self, Self::Link { .. }) || !places.iter().all(|place| place.has_only_nodes(nodes))
    }

    /// The fault as it is if it has a duration: `reset` then goes on.
    #[must_use]
    pub fn lasting(mut self) -> Self {
        if let Self::Connections { effect: effect @ ConnectionFault::Reset, .. } = &mut self {
            *effect = ConnectionFault::KeepResetting;
        }
        self
    }

    /// Replaces the nodes of a fault of nodes.
    pub(crate) fn set_node(&mut self, name: String) {
        match self {
            Self::Kill { node }
            | Self::Pause { node }
            | Self::Restart { node }
            | Self::Restore { node }
            | Self::Clone { node }
            | Self::CrashActor { node, .. }
            | Self::Drain { node }
            | Self::Inside { node, .. } => *node = name,
            Self::Link { .. }
            | Self::AppLink { .. }
            | Self::Connections { .. }
            | Self::Machine { .. }
            | Self::Expire { .. } => {}
        }
    }

    /// Whether the fault is over as soon as it has been injected, so that there is nothing to heal.
    pub fn is_momentary(&self) -> bool {
        matches!(
            self,
            Self::Restart { .. }
                | Self::Restore { .. }
                | Self::Clone { .. }
                | Self::CrashActor { .. }
                | Self::Machine { effect: MachineFault::Crash, .. }
                | Self::Connections { effect: ConnectionFault::Reset, .. }
        )
    }

    /// Whether nodes imitate the fault. The testbed causes all others itself.
    pub(crate) fn is_imitated(&self) -> bool {
        match self {
            Self::Link { .. }
            | Self::AppLink { .. }
            | Self::Connections { .. }
            | Self::Machine { .. }
            | Self::Inside { .. }
            | Self::Expire { .. } => true,
            Self::Kill { .. }
            | Self::Pause { .. }
            | Self::Restart { .. }
            | Self::Restore { .. }
            | Self::Clone { .. }
            | Self::CrashActor { .. }
            | Self::Drain { .. } => false,
        }
    }

    /// Returns a description of the value that is out of range, or `None` if all values are valid. Faults
    /// from the API and from files are checked with this.
    pub fn problem(&self) -> Option<&'static str> {
        match self {
            Self::Link { effect, .. } | Self::AppLink { effect, .. } => effect.problem(),
            Self::Connections { one_way, effect, .. } => {
                (*one_way && *effect != ConnectionFault::Refuse).then_some("reset has no option --one-way")
            }
            Self::Machine { effect, .. } => effect.problem(),
            Self::Inside { effect, .. } => effect.problem(),
            Self::Kill { .. }
            | Self::Pause { .. }
            | Self::Restart { .. }
            | Self::Restore { .. }
            | Self::Clone { .. }
            | Self::CrashActor { .. }
            | Self::Drain { .. }
            | Self::Expire { .. } => None,
        }
    }
}

/// The effect on the TCP connections between Machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConnectionFault {
    /// Both ends of each open connection get a reset. This fault needs no healing.
    Reset,
    /// The same happens to each new connection too.
    KeepResetting,
    /// New connections are refused, and open ones stay.
    Refuse,
}

/// The effect on a Machine.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(tag = "effect", rename_all = "snake_case")]
pub enum MachineFault {
    /// The first process is killed (SIGKILL). The restart policy of the Machine decides what follows.
    Crash,
    /// All processes are stopped (SIGSTOP). Healing continues them (SIGCONT).
    Hang,
    /// All processes are stopped for a share of the time.
    Slow {
        /// The share, above 0 and below 1.
        share: f64,
    },
    FailChecks,
}

impl MachineFault {
    fn problem(self) -> Option<&'static str> {
        match self {
            Self::Slow { share } => (!(share > 0.0 && share < 1.0))
                .then_some("a slow Machine is stopped for more than 0% and less than 100% of the time"),
            Self::Crash | Self::Hang | Self::FailChecks => None,
        }
    }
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

impl NodeFault {
    fn problem(self) -> Option<&'static str> {
        const HOUR_MS: u64 = 3_600_000;
        const YEAR_MS: u64 = 8_760 * HOUR_MS;
        match self {
            Self::Skew { ahead_ms } => (!(1..=YEAR_MS).contains(&ahead_ms.unsigned_abs()))
                .then_some("a clock is between 1ms and 8760h (a year) ahead or behind"),
            Self::DiskSlow { delay_ms } | Self::DnsSlow { delay_ms } => {
                (!(1..=HOUR_MS).contains(&delay_ms)).then_some("a delay is between 1ms and 1h")
            }
            Self::Overload { share } => (!(share > 0.0 && share < 1.0))
                .then_some("an overloaded node is busy for more than 0% and less than 100% of the time"),
            Self::Age { days } => {
                (!(1..=36_500).contains(&days)).then_some("an age is between 1d and 36500d")
            }
            Self::DiskFull | Self::DnsDead | Self::Poison | Self::Stall | Self::Freeze => None,
        }
    }
}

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
    pub fn rule(self) -> LinkRule {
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

    /// Returns a description of the value that is out of range, or `None` if all values are valid. Faults
    /// from the API and from files are checked with this.
    pub fn problem(self) -> Option<&'static str> {
        // One hour. Use a partition for longer delays; their sums could overflow.
        const LONGEST_US: u64 = 3_600_000_000;
        match self {
            Self::Partition => None,
            Self::Latency { delay_us, jitter_us } => (delay_us > LONGEST_US || jitter_us > LONGEST_US)
                .then_some("a packet is held back for an hour at most"),
            Self::Loss { burst: Some(0 | 1_001..), .. } => Some("a burst has 1 to 1000 packets"),
            Self::Loss { share, .. } | Self::Duplicate { share } | Self::Reorder { share } => {
                (!(0.0..=1.0).contains(&share)).then_some("a share of packets is 0% to 100%")
            }
            Self::Rate { bytes } => (bytes == 0).then_some("a rate is at least one byte per second"),
        }
    }
}

/// A request to inject a fault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct InjectJson {
    /// The fault, as an object or in the words of the command line.
    #[serde(deserialize_with = "object_or_text")]
    pub fault: Fault,
    /// The time after which the fault is healed automatically, in milliseconds. Without this field the
    /// fault lasts until it is healed through the API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
    /// Decides what `random` stands for. Without it, each injection chooses anew.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<u64>,
}

/// Deserializes a fault from an object, or from a string such as `partition iad lhr`.
fn object_or_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Fault, D::Error> {
    struct ObjectOrText;
    impl<'de> Visitor<'de> for ObjectOrText {
        type Value = Fault;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a fault, as an object or a string such as \"partition iad lhr\"")
        }
        fn visit_str<E: de::Error>(self, text: &str) -> Result<Fault, E> {
            text.parse().map_err(E::custom)
        }
        fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Fault, A::Error> {
            Fault::deserialize(MapAccessDeserializer::new(map))
        }
    }
    deserializer.deserialize_any(ObjectOrText)
}

/// An injected fault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ActiveJson {
    /// The id for `chaos heal`: `f1`, `f2`, …
    pub id: String,
    /// The fault as it is written on the command line, such as `pause iad-1`.
    pub text: String,
    pub fault: Fault,
    /// The time until the fault is healed automatically, in milliseconds, or `null` if that is not planned.
    pub heals_in_ms: Option<u64>,
    /// Whether the fault is still active. A restart, for example, is over at once.
    pub active: bool,
    /// The affected Machines, for a fault of Machines.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub machines: Vec<MachineId>,
    /// The span of its injection; `None` from a testbed of an earlier version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub span: Option<SpanRef>,
    /// Why the fault can have no effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_names_the_fault_as_an_object_or_as_text() {
        let parse = serde_json::from_str::<InjectJson>;
        let text = parse(r#"{"fault":"partition iad lhr","for_ms":5}"#).unwrap();
        let object =
            parse(r#"{"fault":{"kind":"link","from":"iad","to":"lhr","link":"partition"},"for_ms":5}"#);
        assert_eq!(text, object.unwrap());
        let error = parse(r#"{"fault":"partition"}"#).unwrap_err().to_string();
        assert!(error.contains("usage: partition PLACE"), "{error}");
    }
}
