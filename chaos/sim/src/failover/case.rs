//! The cases: how the Machine is chosen, what is wrong, and which traffic the app has.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use skein_model::{MachineId, NodeNumber};

/// A node, and the app's Machine on it. The edge has a Machine only if the app replays requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Site {
    Edge = 1,
    Near,
    Far,
}

impl Site {
    pub(super) const ALL: [Self; 3] = [Self::Edge, Self::Near, Self::Far];

    pub(super) fn of(node: NodeNumber) -> Self {
        Self::ALL[node.0 as usize - 1]
    }

    pub(super) fn node(self) -> NodeNumber {
        NodeNumber(self as u32)
    }

    pub(super) fn machine(self) -> MachineId {
        MachineId::from_bits(self as u64)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Choice {
    Nearest,
    PreferRegion,
    ForceRegions,
    PreferInstance,
    ForceInstance,
    ReplayRegion,
    ReplayList,
    ReplayAlias,
    ReplayElsewhere,
    ReplayPreferInstance,
    ReplayFallback,
    ReplayJson,
    ReplayCached,
    /// The client is a Machine on another server of the near region, and calls an address of that region.
    Flycast,
    Tcp,
    Udp,
}

#[expect(clippy::wildcard_enum_match_arm, reason = "each property concerns a few of many choices")]
impl Choice {
    /// The Machines that may give the final response, the most wanted first.
    pub(super) fn allowed(self) -> &'static [Site] {
        match self {
            Self::ForceInstance | Self::ReplayRegion => &[Site::Near],
            Self::ReplayFallback => &[Site::Near, Site::Edge],
            _ => &[Site::Near, Site::Far],
        }
    }

    pub(super) fn header(self) -> Option<(&'static str, String)> {
        Some(match self {
            Self::PreferRegion | Self::Flycast => ("fly-prefer-region", "iad".to_owned()),
            Self::ForceRegions => ("fly-force-region", "iad,lhr".to_owned()),
            Self::PreferInstance => ("fly-prefer-instance-id", Site::Near.machine().to_string()),
            Self::ForceInstance => ("fly-force-instance-id", Site::Near.machine().to_string()),
            _ => return None,
        })
    }

    /// What the edge's Machine answers to a request that was not replayed yet.
    pub(super) fn instruction(self) -> Option<String> {
        Some(match self {
            Self::ReplayRegion => "region=iad".to_owned(),
            Self::ReplayList | Self::ReplayCached => r#"region="iad,lhr""#.to_owned(),
            Self::ReplayAlias => r#"region="iad,eu""#.to_owned(),
            Self::ReplayElsewhere => "elsewhere=true".to_owned(),
            Self::ReplayPreferInstance => format!("prefer_instance={};elsewhere=true", Site::Near.machine()),
            Self::ReplayFallback => "region=iad;timeout=2s;fallback=force_self".to_owned(),
            Self::ReplayJson => r#"{"region":"iad,lhr"}"#.to_owned(),
            _ => return None,
        })
    }

    pub(super) fn is_http(self) -> bool {
        !matches!(self, Self::Tcp | Self::Udp)
    }
}

/// What is wrong with the near Machine, its node, or the link between that node and the edge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Fault {
    DeadNode,
    PausedNode,
    RestartingNode,
    CutLink,
    CutToWorker,
    CutToEdge,
    Crashes,
    Hangs,
    Refuses,
    Answers500,
    FailsAllChecks,
    /// Three of four probes fail, and three of four requests.
    FailsMostChecks,
    /// Other edges keep the Machine at its hard limit.
    Full,
    Autostopped,
    /// Nothing is wrong, but two long polls wait.
    LongPolls,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Traffic {
    Light,
    Quiet,
    Heavy,
}

impl Traffic {
    /// The time between two requests.
    pub(super) fn gap(self) -> Duration {
        Duration::from_millis(match self {
            Self::Quiet => 30_000,
            Self::Light => 200,
            Self::Heavy => 2,
        })
    }
}

/// One combination of a choice, a fault and traffic. Its text has a word for each property.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Case {
    pub(super) choice: Choice,
    pub(super) fault: Fault,
    pub(super) traffic: Traffic,
    pub(super) is_post: bool,
    pub(super) has_check: bool,
    /// Whether autostart has to start the far Machine.
    pub(super) is_far_stopped: bool,
}

impl Case {
    /// Every meaningful combination, the quickest to run first.
    pub fn all() -> Vec<Self> {
        let mut cases = Vec::new();
        for &traffic in Traffic::value_variants() {
            for &fault in Fault::value_variants() {
                for &choice in Choice::value_variants() {
                    cases.extend((0..8).map(|bits| Self {
                        choice,
                        fault,
                        traffic,
                        is_post: bits & 1 != 0,
                        has_check: bits & 2 != 0,
                        is_far_stopped: bits & 4 != 0,
                    }));
                }
            }
        }
        cases.retain(Self::is_meaningful);
        cases
    }

    /// Few cases, in which each two properties that can occur together do so.
    pub fn pairs() -> Vec<Self> {
        let all: Vec<_> = Self::all().into_iter().map(|case| (case, case.property_pairs())).collect();
        let mut covered = BTreeSet::<[u8; 4]>::new();
        let mut chosen = Vec::new();
        // Cases that cover more new pairs are taken first.
        for least in (1..=all[0].1.len()).rev() {
            for (case, pairs) in &all {
                if pairs.iter().filter(|pair| !covered.contains(*pair)).count() >= least {
                    covered.extend(pairs);
                    chosen.push(*case);
                }
            }
        }
        chosen
    }

    /// Each pair has the positions of two properties, and their values.
    fn property_pairs(self) -> Vec<[u8; 4]> {
        let Self { choice, fault, traffic, is_post, has_check, is_far_stopped } = self;
        let values = [
            choice as u8,
            fault as u8,
            traffic as u8,
            is_post.into(),
            has_check.into(),
            is_far_stopped.into(),
        ];
        let positions = (0..values.len()).flat_map(|a| (0..a).map(move |b| (a, b)));
        positions.map(|(a, b)| [a as u8, b as u8, values[a], values[b]]).collect()
    }

    fn is_meaningful(&self) -> bool {
        use Fault as F;
        let is_udp = self.choice == Choice::Udp;
        let needs_http = self.is_post || matches!(self.fault, F::Answers500 | F::LongPolls);
        // Without HTTP, the proxy can't know that a response is due.
        let needs_check = matches!(self.fault, F::Answers500 | F::FailsAllChecks | F::FailsMostChecks)
            || (self.fault == F::Hangs && !self.choice.is_http())
            || (self.fault == F::Refuses && is_udp);
        // A datagram does not wait for a start, and each edge counts only its own flows.
        let can_start_far = !is_udp && self.choice.allowed().contains(&Site::Far);
        (self.choice.is_http() || !needs_http)
            && (self.has_check || !needs_check)
            && (can_start_far || !self.is_far_stopped)
            && !(is_udp && self.fault == F::Full)
    }

    pub(super) fn region(self, site: Site) -> &'static str {
        match site {
            Site::Edge if self.choice != Choice::Flycast => "ord",
            Site::Edge | Site::Near => "iad",
            Site::Far => "lhr",
        }
    }

    /// A restart endangers only requests that take a while.
    pub(super) fn response_time(self) -> Duration {
        let is_slow = self.fault == Fault::RestartingNode && self.choice.is_http();
        Duration::from_millis(if is_slow { 3_000 } else { 5 })
    }

    pub(super) fn fault_time(self) -> Duration {
        Duration::from_secs(match (self.fault, self.traffic) {
            (Fault::RestartingNode, _) => 6,
            (_, Traffic::Quiet) => 400,
            (_, Traffic::Light) => 40,
            (_, Traffic::Heavy) => 13,
        })
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = [
            self.choice.to_possible_value(),
            self.fault.to_possible_value(),
            self.traffic.to_possible_value(),
        ];
        for name in names.iter().flatten() {
            write!(f, "{} ", name.get_name())?;
        }
        let method = if self.is_post { "post" } else { "get" };
        let check = if self.has_check { "check" } else { "no-check" };
        let far = if self.is_far_stopped { "far-stopped" } else { "far-running" };
        write!(f, "{method} {check} {far}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_cases_cover_every_pair() {
        let covered =
            |cases: &[Case]| BTreeSet::from_iter(cases.iter().flat_map(|case| case.property_pairs()));
        let pairs = Case::pairs();
        assert_eq!(covered(&pairs), covered(&Case::all()));
        assert!(pairs.len() < 300, "{}", pairs.len());
    }
}
