//! How a member tells a node that it was removed.
//!
//! Each admission has a greater node number than all earlier ones, also that of a key which was removed before. So a
//! member that knows the admission of a node's number, and refuses its key, proves a removal after that admission.
//! The proof is the reason with which it closes the connection, and TLS shows that it comes from a member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quinn::{ConnectionError, VarInt};
use skein_model::NodeNumber;
use skein_model::facts::Facts;

use super::close_codes::{NOT_A_MEMBER, REMOVED};

/// How many refusals without a proof show a removal. A single one may come from a member that lags.
const UNPROVEN_REFUSALS: u32 = 3;

/// What this node can tell others about their removal.
#[derive(Debug, Default)]
pub(super) struct Witness {
    pub(super) facts: Arc<Facts>,
    pub(super) voters: Vec<NodeNumber>,
}

impl Witness {
    /// The code and the reason for closing a connection of `node`, whose key is fenced.
    pub(super) fn refuse(&self, node: NodeNumber) -> (VarInt, String) {
        if !self.facts.was_removed(node) {
            return (NOT_A_MEMBER, format!("the admission of node {node} is not known here yet"));
        }
        let voters = self.voters.iter().filter(|voter| !self.facts.was_removed(**voter));
        (REMOVED, voters.fold(proof_prefix(node), |reason, voter| format!("{reason} {voter}")))
    }
}

fn proof_prefix(node: NodeNumber) -> String {
    format!("node {node} was removed; the voters are")
}

/// What members have said about the removal of this node.
#[derive(Debug, Clone, Default)]
pub struct RemovalEvidence {
    /// The members that have proven it, each with the voters of its cluster store.
    proofs: BTreeMap<NodeNumber, BTreeSet<NodeNumber>>,
    /// The refusals in a row by earlier versions, which send no proof, while no member has accepted this node.
    unproven: u32,
}

impl RemovalEvidence {
    /// Takes note of how `peer` has ended a connection. Returns whether that was about a removal.
    pub(super) fn record(
        &mut self,
        own: NodeNumber,
        peer: NodeNumber,
        end: &ConnectionError,
        is_accepted_elsewhere: impl FnOnce() -> bool,
    ) -> bool {
        let ConnectionError::ApplicationClosed(closed) = end else { return false };
        let reason = String::from_utf8_lossy(&closed.reason);
        // Members of version 0.1 send only the text.
        if closed.error_code != REMOVED && reason != format!("node {own} was removed") {
            return false;
        }
        let parse =
            |voters: &str| voters.split_whitespace().map(|voter| voter.parse().map(NodeNumber)).collect();
        match reason.strip_prefix(&proof_prefix(own)).map(parse) {
            Some(Ok(voters)) => _ = self.proofs.insert(peer, voters),
            Some(Err(_)) | None => {
                self.unproven = if is_accepted_elsewhere() { 0 } else { self.unproven + 1 }
            }
        }
        true
    }

    /// Whether this node was removed. A proof from a side whose voter it has removed itself does not count: each side
    /// was then told that the other is lost, and they must not end each other.
    pub fn is_conclusive(&self, own_facts: &Facts) -> bool {
        let mut proofs = self.proofs.iter();
        self.unproven >= UNPROVEN_REFUSALS
            || proofs
                .any(|(peer, voters)| !voters.iter().chain([peer]).any(|node| own_facts.was_removed(*node)))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use quinn::ApplicationClose;
    use skein_model::facts::Command;
    use skein_testing as testing;

    use super::*;

    /// The facts after `admitted` nodes have joined, and some were removed.
    pub(crate) fn facts(admitted: u8, removed: &[u32]) -> Facts {
        let token = Command::CreateJoinToken { token: testing::join_token([0; 32]) };
        let joins = (1..=admitted).map(|key| testing::add_node([0; 32], "iad", [key; 32]));
        let removals = removed.iter().map(|number| Command::RemoveNode { number: NodeNumber(*number) });
        testing::state([token].into_iter().chain(joins).chain(removals))
    }

    fn after_refusals(
        own: u32,
        peer: u32,
        (error_code, reason): (VarInt, String),
        is_accepted: bool,
    ) -> RemovalEvidence {
        let end = ConnectionError::ApplicationClosed(ApplicationClose { error_code, reason: reason.into() });
        let mut evidence = RemovalEvidence::default();
        for _ in 0..UNPROVEN_REFUSALS {
            evidence.record(NodeNumber(own), NodeNumber(peer), &end, || is_accepted);
        }
        evidence
    }

    /// The refusal by a side that was recovered on node 3. Node 4 was no voter.
    fn refusal_of(node: u32) -> (VarInt, String) {
        Witness { facts: facts(4, &[1, 2]).into(), voters: vec![NodeNumber(3)] }.refuse(NodeNumber(node))
    }

    #[test]
    fn proof_counts_although_a_member_that_lags_accepts_the_node() {
        assert!(after_refusals(1, 3, refusal_of(1), true).is_conclusive(&facts(4, &[])));
    }

    #[test]
    fn member_that_lags_does_not_end_a_node_that_was_admitted_again() {
        assert!(!after_refusals(5, 3, refusal_of(5), false).is_conclusive(&facts(5, &[1, 2])));
    }

    #[test]
    fn side_that_was_recovered_too_is_ended_by_no_node_of_the_other() {
        for peer in [3, 4] {
            assert!(!after_refusals(1, peer, refusal_of(1), false).is_conclusive(&facts(4, &[2, 3])));
        }
    }

    #[test]
    fn refusals_of_an_earlier_version_count_only_while_no_member_accepts_the_node() {
        for is_accepted in [false, true] {
            let evidence = after_refusals(1, 3, (REMOVED, "node 1 was removed".into()), is_accepted);
            assert_eq!(evidence.is_conclusive(&facts(4, &[])), !is_accepted);
        }
    }
}
