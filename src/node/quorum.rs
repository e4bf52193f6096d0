//! Tells which single loss would leave the cluster store without a quorum.

use std::collections::BTreeSet;

use serde::Serialize;
use skein_api_types::NodeJson;
use skein_model::{NodeName, RegionCode};

#[derive(Debug, Serialize)]
pub(crate) struct QuorumReport {
    voters: Vec<NodeName>,
    has_quorum: bool,
    /// The servers and the regions without which the live voters are no quorum.
    pub(crate) critical_servers: Vec<NodeName>,
    critical_regions: BTreeSet<RegionCode>,
}

impl QuorumReport {
    pub(crate) fn of(nodes: &[NodeJson]) -> Self {
        let voters = Vec::from_iter(nodes.iter().filter(|node| node.is_voter()));
        let live = || voters.iter().filter(|voter| voter.alive);
        let survives = |lost: usize| live().count().saturating_sub(lost) * 2 > voters.len();
        let live_in = |region| live().filter(|voter| voter.region == region).count();
        Self {
            voters: voters.iter().map(|voter| voter.name.clone()).collect(),
            has_quorum: survives(0),
            critical_servers: if survives(1) {
                Vec::new()
            } else {
                live().map(|voter| voter.name.clone()).collect()
            },
            critical_regions: live()
                .map(|voter| voter.region)
                .filter(|region| !survives(live_in(*region)))
                .collect(),
        }
    }

    pub(super) fn describe(&self) -> String {
        let voters = Vec::from_iter(self.voters.iter().map(NodeName::as_str)).join(", ");
        let servers = self.critical_servers.iter().map(|name| format!("the server {name}"));
        let regions = self.critical_regions.iter().map(|region| format!("the region {region}"));
        let losses = Vec::from_iter(servers.chain(regions)).join(", or of ");
        if !self.has_quorum {
            format!(
                "warning: the voters ({voters}) have no quorum; start the dead ones, or see `skein node recover --help`"
            )
        } else if losses.is_empty() {
            format!("the quorum of the voters ({voters}) survives the loss of any one server or region")
        } else {
            format!(
                "warning: the quorum of the voters ({voters}) would not survive the loss of {losses}; with live servers \
                 in three regions it would"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `!` marks a dead voter.
    fn describe(voters: &str) -> String {
        let node = |word: &str| {
            let node = serde_json::json!({
                "number": 1, "name": word[..5], "region": word[..3], "alive": !word.ends_with('!'), "draining": false,
                "suspect": false, "registry": "voter", "machines": 0, "rtt_ms": 0, "api": "127.0.0.1:1",
            });
            serde_json::from_value(node).unwrap()
        };
        QuorumReport::of(&Vec::from_iter(voters.split(' ').map(node))).describe()
    }

    #[test]
    fn report_names_each_single_loss_that_ends_the_quorum() {
        for (voters, expected) in [
            ("iad-1", "loss of the server iad-1, or of the region iad;"),
            ("iad-1 iad-2 lhr-1", "not survive the loss of the region iad;"),
            ("iad-1 iad-2 lhr-1 lhr-2 nrt-1", "survives the loss of any one"),
            ("iad-1 lhr-1 nrt-1!", "loss of the server iad-1, or of the server lhr-1, or of the region iad,"),
            ("iad-1 lhr-1! nrt-1!", "have no quorum"),
        ] {
            assert!(describe(voters).contains(expected), "{}", describe(voters));
        }
    }
}
