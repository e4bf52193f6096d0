//! The faults that `skein chaos` injects into a single node: the body of `/skein/v1/faults`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::MachineId;

/// The largest offset of a clock, in milliseconds: 20 years.
const MAX_CLOCK_OFFSET_MS: u64 = 20 * 365 * 24 * 3600 * 1000;
/// The longest delay of a disk or DNS server, in milliseconds: an hour.
const MAX_DELAY_MS: u64 = 3600 * 1000;

/// All faults inside one node. The default has none.
///
/// Newer fields are left out while they are unused, because a node of an earlier version refuses unknown fields.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeFaults {
    /// How many milliseconds the node's wall clock is ahead; negative if it is behind.
    pub clock_ahead_ms: i64,
    pub disk: DiskFaults,
    /// The upstream DNS servers, which the node asks for public names.
    pub dns: DnsFaults,
    pub machines: BTreeMap<MachineId, MachineFaults>,
    /// The host names for which the node's edge presents an expired certificate, in lower case.
    pub expired_certificates: BTreeSet<String>,
    /// Whether the node publishes a gossip value that cannot be decoded.
    pub unreadable_gossip: bool,
    /// Whether the threads that handle requests are blocked, as in a deadlock.
    #[serde(skip_serializing_if = "is_default")]
    pub stalled: bool,
    /// The share of the time during which these threads are busy with other work, from 0 to below 1.
    #[serde(skip_serializing_if = "is_default")]
    pub overloaded: f64,
    /// Whether the update of the node's cluster view is blocked.
    #[serde(skip_serializing_if = "is_default")]
    pub frozen: bool,
    /// The node checks the certificates of all nodes as if this many more days had passed.
    #[serde(skip_serializing_if = "is_default")]
    pub certificate_age_days: u32,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The faults of a node's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DiskFaults {
    pub full: bool,
    /// How much longer each write takes until it is durable, in milliseconds.
    pub delay_ms: u64,
}

/// The faults of the upstream DNS servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DnsFaults {
    /// Whether the servers do not answer.
    pub dead: bool,
    /// How much later the servers answer, in milliseconds.
    pub delay_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MachineFaults {
    /// The share of the time during which the Machine's processes are stopped, from 0 to 1.
    pub stopped: f64,
    pub checks_fail: bool,
    /// Whether the Machine's processes are killed, and no new ones start.
    #[serde(skip_serializing_if = "is_default")]
    pub stays_down: bool,
}

impl NodeFaults {
    /// Returns a description of the first value that is out of range, or `None` if all values are valid.
    pub fn problem(&self) -> Option<&'static str> {
        if self.clock_ahead_ms.unsigned_abs() > MAX_CLOCK_OFFSET_MS {
            return Some("a clock is at most 20 years ahead or behind");
        }
        if self.disk.delay_ms.max(self.dns.delay_ms) > MAX_DELAY_MS {
            return Some("a delay is at most an hour");
        }
        if !(0.0..1.0).contains(&self.overloaded) {
            return Some("the share of the time `overloaded` is from 0 to below 1");
        }
        let is_valid = |machine: &MachineFaults| (0.0..=1.0).contains(&machine.stopped);
        (!self.machines.values().all(is_valid)).then_some("the share of the time `stopped` is from 0 to 1")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_members_are_optional_and_unknown_ones_are_refused() {
        assert_eq!(serde_json::from_str::<NodeFaults>("{}").unwrap(), NodeFaults::default());
        let json = r#"{"disk":{"full":true},"machines":{"0123456789abcd":{"stopped":1}}}"#;
        let faults: NodeFaults = serde_json::from_str(json).unwrap();
        assert!(faults.disk.full && faults.problem().is_none());
        assert_eq!(faults.machines.len(), 1);
        assert_eq!(
            serde_json::from_str::<NodeFaults>(&serde_json::to_string(&faults).unwrap()).unwrap(),
            faults
        );
        assert!(serde_json::from_str::<NodeFaults>(r#"{"disks":{}}"#).is_err());
    }

    #[test]
    fn unused_faults_that_an_earlier_release_does_not_know_are_left_out() {
        let json = serde_json::to_value(NodeFaults::default()).unwrap();
        let mut members: Vec<&String> = json.as_object().unwrap().keys().collect();
        members.sort_unstable();
        assert_eq!(
            members,
            ["clock_ahead_ms", "disk", "dns", "expired_certificates", "machines", "unreadable_gossip"]
        );
        let machine = serde_json::to_string(&MachineFaults::default()).unwrap();
        assert_eq!(machine, r#"{"stopped":0.0,"checks_fail":false}"#);
    }

    #[test]
    fn values_out_of_range_are_described() {
        let problem = |json: &str| serde_json::from_str::<NodeFaults>(json).unwrap().problem();
        assert!(problem(r#"{"clock_ahead_ms":-9223372036854775808}"#).unwrap().contains("20 years"));
        assert!(problem(r#"{"dns":{"delay_ms":3600001}}"#).unwrap().contains("an hour"));
        assert!(problem(r#"{"overloaded":1}"#).unwrap().contains("below 1"));
        assert!(problem(r#"{"machines":{"0123456789abcd":{"stopped":1.1}}}"#).unwrap().contains("0 to 1"));
    }
}
