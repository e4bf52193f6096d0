//! Network policies: which connections may go directly to and from a Machine. Traffic through the proxy is not
//! affected.
//!
//! A policy selects Machines of its app and allows ports. As soon as a Machine is selected by a policy with a
//! rule for a direction, everything else in that direction is denied.
//!
//! Source: `machines/guides-examples/network-policies` of `superfly/docs`.

pub mod explain;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::{AppId, MachineId, PolicyId};

pub const MAX_POLICIES: usize = 100;
/// The maximum number of ranges of ports in a policy, over all its rules.
pub const MAX_PORT_RANGES: usize = 1_000;
/// The maximum number of rules of a policy.
pub const MAX_RULES: usize = 100;
/// The maximum number of Machine ids and metadata pairs in a selector.
pub const MAX_SELECTED: usize = 1_000;
/// The longest name of a policy, in bytes.
pub const MAX_NAME: usize = 128;

/// The direction of a connection, as seen from the Machine: it depends on who opens the connection, not on
/// the direction of a single packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// Connections to the Machine.
    Ingress,
    /// Connections that the Machine opens.
    Egress,
}

/// A transport protocol with ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    Tcp,
    Udp,
}

/// A range of allowed ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortRange {
    pub protocol: Transport,
    pub first: u16,
    /// The last port, not below `first`.
    pub last: u16,
}

/// A rule that allows ports in one direction. A rule without ports allows nothing, and so closes the direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    pub direction: Direction,
    /// The allowed ports of the connection's receiver.
    pub ports: Vec<PortRange>,
}

/// Which Machines of the app a policy applies to: those that match all given kinds of criteria. At least one
/// has to be given.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Selector {
    /// Selects all Machines if neither `machines` nor `metadata` is given. Otherwise it has no effect.
    pub all: bool,
    /// The selected Machines; empty for any.
    pub machines: BTreeSet<MachineId>,
    /// Pairs that the Machine's metadata must contain.
    pub metadata: BTreeMap<String, String>,
}

impl Selector {
    /// Whether the selector names any criterion.
    pub fn is_empty(&self) -> bool {
        !self.all && self.machines.is_empty() && self.metadata.is_empty()
    }

    /// Whether the policy applies to a Machine.
    pub fn selects(&self, machine: MachineId, metadata: &BTreeMap<String, String>) -> bool {
        !self.is_empty()
            && (self.machines.is_empty() || self.machines.contains(&machine))
            && self.metadata.iter().all(|(key, value)| metadata.get(key) == Some(value))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkPolicy {
    pub id: PolicyId,
    pub app: AppId,
    /// The name. Several policies may have the same one.
    pub name: String,
    /// The Machines that the policy applies to.
    pub selector: Selector,
    pub rules: Vec<Rule>,
    /// The creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The time of the last update, in milliseconds since the Unix epoch.
    pub updated_ms: u64,
}

/// Why a policy is refused. The caller caused the error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPolicy {
    /// The selector selects nothing.
    #[error("selector is empty; it needs \"all\": true, \"machines\" or \"metadata\"")]
    EmptySelector,
    #[error("rules is empty; a policy without rules changes nothing")]
    NoRules,
    #[error("rules[{rule}]: port 0 does not exist; ports are 1 to 65535")]
    PortZero { rule: usize },
    /// A range ends before it begins.
    #[error("rules[{rule}]: the range {first}-{last} is empty; its first port is above its last")]
    ReversedRange { rule: usize, first: u16, last: u16 },
    /// The policy exceeds a limit.
    #[error("the policy has {count} {what}; the maximum is {max}")]
    TooMany {
        /// What there is too much of.
        what: &'static str,
        /// The number given.
        count: usize,
        max: usize,
    },
}

impl NetworkPolicy {
    /// Checks the selector, the rules and the limits.
    ///
    /// # Errors
    /// [`InvalidPolicy`], for the first mistake.
    pub fn check(&self) -> Result<(), InvalidPolicy> {
        let port_ranges = self.rules.iter().map(|rule| rule.ports.len()).sum();
        for (what, count, max) in [
            ("bytes in its name", self.name.len(), MAX_NAME),
            ("rules", self.rules.len(), MAX_RULES),
            ("port ranges", port_ranges, MAX_PORT_RANGES),
            ("criteria", self.selector.machines.len() + self.selector.metadata.len(), MAX_SELECTED),
        ] {
            if count > max {
                return Err(InvalidPolicy::TooMany { what, count, max });
            }
        }
        if self.selector.is_empty() {
            return Err(InvalidPolicy::EmptySelector);
        }
        if self.rules.is_empty() {
            return Err(InvalidPolicy::NoRules);
        }
        for (rule, PortRange { first, last, .. }) in self
            .rules
            .iter()
            .enumerate()
            .flat_map(|(index, rule)| rule.ports.iter().map(move |port| (index, port)))
        {
            if *first == 0 || *last == 0 {
                return Err(InvalidPolicy::PortZero { rule });
            }
            if first > last {
                return Err(InvalidPolicy::ReversedRange { rule, first: *first, last: *last });
            }
        }
        Ok(())
    }
}

/// Identifies a rule of a policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RuleRef {
    pub policy: PolicyId,
    pub rule: usize,
}

/// What the policies of a Machine say about a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyDecision {
    /// No rule applies to the direction.
    Open,
    Allowed(RuleRef),
    /// This rule, the first for the direction, closes it, and no rule allows the port.
    Denied(RuleRef),
}

/// Decides about a connection to `port`, from the policies that select the Machine. A protocol without ports,
/// such as ICMP, is `None` and allowed by no rule.
pub fn decide<'a>(
    policies: impl IntoIterator<Item = &'a NetworkPolicy>,
    direction: Direction,
    port: Option<(Transport, u16)>,
) -> PolicyDecision {
    let mut closed_by = None;
    for policy in policies {
        let rules = policy.rules.iter().enumerate().filter(|(_, rule)| rule.direction == direction);
        for (index, rule) in rules {
            let found = RuleRef { policy: policy.id, rule: index };
            if port.is_some_and(|port| rule.ports.iter().any(|range| range.contains(port))) {
                return PolicyDecision::Allowed(found);
            }
            closed_by = closed_by.or(Some(found));
        }
    }
    closed_by.map_or(PolicyDecision::Open, PolicyDecision::Denied)
}

impl PortRange {
    fn contains(self, (protocol, port): (Transport, u16)) -> bool {
        self.protocol == protocol && (self.first..=self.last).contains(&port)
    }
}

/// The policies of a Machine in a form that decides about each packet quickly.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PacketFilter {
    ingress: Option<ClosedDirection>,
    egress: Option<ClosedDirection>,
}

/// The ports that remain open in a closed direction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClosedDirection {
    pub closed_by: RuleRef,
    /// Disjoint ranges in ascending order, for TCP and UDP.
    open: [Vec<(u16, u16)>; 2],
}

impl PacketFilter {
    /// Combines the policies that select a Machine. `None` if they close no direction.
    pub fn new<'a>(policies: impl IntoIterator<Item = &'a NetworkPolicy> + Clone) -> Option<Self> {
        let closed = |direction| {
            let PolicyDecision::Denied(closed_by) = decide(policies.clone(), direction, None) else {
                return None;
            };
            let rules = policies.clone().into_iter().flat_map(|policy| &policy.rules);
            let ranges: Vec<&PortRange> =
                rules.filter(|rule| rule.direction == direction).flat_map(|rule| &rule.ports).collect();
            let open = [Transport::Tcp, Transport::Udp].map(|protocol| merged(&ranges, protocol));
            Some(ClosedDirection { closed_by, open })
        };
        let filter = Self { ingress: closed(Direction::Ingress), egress: closed(Direction::Egress) };
        (filter != Self::default()).then_some(filter)
    }

    /// The rule that denies a connection; `None` if it is permitted. `port` has the same meaning as in
    /// [`decide`].
    pub fn denies(&self, direction: Direction, port: Option<(Transport, u16)>) -> Option<RuleRef> {
        let closed = match direction {
            Direction::Ingress => self.ingress.as_ref(),
            Direction::Egress => self.egress.as_ref(),
        }?;
        let is_open = port.is_some_and(|(protocol, port)| {
            let open = &closed.open[protocol as usize];
            let after = open.partition_point(|(first, _)| *first <= port);
            after.checked_sub(1).is_some_and(|index| port <= open[index].1)
        });
        (!is_open).then_some(closed.closed_by)
    }

    pub fn closing_rules(&self) -> impl Iterator<Item = (Direction, RuleRef)> {
        let closed = [(Direction::Ingress, &self.ingress), (Direction::Egress, &self.egress)];
        closed.into_iter().filter_map(|(direction, closed)| Some((direction, closed.as_ref()?.closed_by)))
    }
}

/// The ranges of a protocol as disjoint ranges in ascending order.
fn merged(ranges: &[&PortRange], protocol: Transport) -> Vec<(u16, u16)> {
    let of_protocol = ranges.iter().filter(|range| range.protocol == protocol);
    let mut sorted: Vec<(u16, u16)> = of_protocol.map(|range| (range.first, range.last)).collect();
    sorted.sort_unstable();
    let mut merged: Vec<(u16, u16)> = Vec::new();
    for (first, last) in sorted {
        match merged.last_mut() {
            Some(before) if first <= before.1.saturating_add(1) => before.1 = before.1.max(last),
            Some(_) | None => merged.push((first, last)),
        }
    }
    merged
}

#[cfg(test)]
mod tests;
