//! Chooses the voters, so that the quorum survives the loss of a region, and then that of as many nodes as possible.

use std::collections::BTreeSet;

use skein_model::RegionCode;

use super::types::Id;

/// A node that stays in the cluster, as the leader sees it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    pub(super) id: Id,
    pub(super) region: RegionCode,
    pub(super) leads: bool,
    pub(super) presence: Presence,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    /// It is reachable, and has nearly the whole log.
    Current,
    Absent,
    /// It has been absent for long enough to lose its vote.
    Lost,
}

/// Returns the voters that should follow `voters`. Either these stay, or a quorum of the new ones is current.
pub(super) fn choose(candidates: &[Candidate], voters: &BTreeSet<Id>, allows_five: bool) -> BTreeSet<Id> {
    let presence = |id: &Id| candidates.iter().find(|node| node.id == *id).map(|node| node.presence);
    let all_stay = voters.iter().all(|id| presence(id).is_some_and(|presence| presence != Presence::Lost));
    let awaits_voter = all_stay && voters.iter().any(|id| presence(id) == Some(Presence::Absent));
    let (current, absent): (Vec<_>, Vec<_>) =
        candidates.iter().copied().partition(|node| node.presence == Presence::Current);
    if awaits_voter || current.is_empty() {
        return voters.clone();
    }
    let mut ranked = rank(current, voters);
    // With two voters the loss of either stops all writes. Where a third one is only absent, it may return.
    if ranked.len() == 2 && voters.len() > 1 {
        ranked.extend(absent.iter().min_by_key(|node| (!voters.contains(&node.id), node.id)));
    }
    let count = match ranked.len() {
        ..3 => 1,
        5.. if allows_five && (survives_any_region(&ranked[..5]) || !survives_any_region(&ranked[..3])) => 5,
        _ => 3,
    };
    ranked[..count].iter().map(|node| node.id).collect()
}

/// The five best voters, taken from the regions in turn. The leader and the present voters come first.
fn rank(mut nodes: Vec<Candidate>, voters: &BTreeSet<Id>) -> Vec<Candidate> {
    let mut ranked = Vec::new();
    while ranked.len() < 5
        && let Some(best) = nodes.iter().copied().min_by_key(|node| {
            (count_in(&ranked, node.region), !node.leads, !voters.contains(&node.id), node.id)
        })
    {
        nodes.retain(|node| node.id != best.id);
        ranked.push(best);
    }
    ranked
}

fn count_in(voters: &[Candidate], region: RegionCode) -> usize {
    voters.iter().filter(|voter| voter.region == region).count()
}

fn survives_any_region(voters: &[Candidate]) -> bool {
    voters.iter().all(|voter| count_in(voters, voter.region) * 2 < voters.len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Node 1 leads. `?` marks an absent node, and `!` a lost one.
    fn candidates(regions: &str) -> Vec<Candidate> {
        let candidate = |(id, word): (Id, &str)| Candidate {
            id,
            region: word[..3].parse().unwrap(),
            leads: id == 1,
            presence: match &word[3..] {
                "?" => Presence::Absent,
                "!" => Presence::Lost,
                _ => Presence::Current,
            },
        };
        (1..).zip(regions.split(' ')).map(candidate).collect()
    }

    fn chosen(regions: &str, voters: &[Id]) -> Vec<Id> {
        Vec::from_iter(choose(&candidates(regions), &voters.iter().copied().collect(), true))
    }

    #[test]
    fn five_nodes_vote_unless_three_survive_more_regions() {
        assert_eq!(chosen("iad iad lhr nrt syd", &[1, 2, 3]), [1, 2, 3, 4, 5]);
        assert_eq!(chosen("iad iad iad iad iad", &[1, 2, 3]), [1, 2, 3, 4, 5]);
        assert_eq!(chosen("iad iad iad lhr nrt", &[1, 2, 3]), [1, 4, 5]);
        assert_eq!(chosen("iad iad iad lhr nrt nrt", &[1, 4, 5]), [1, 2, 4, 5, 6]);
    }

    #[test]
    fn vote_leaves_a_lost_region_and_returns_to_it() {
        assert_eq!(chosen("iad iad lhr nrt?", &[1, 3, 4]), [1, 3, 4]);
        assert_eq!(chosen("iad iad lhr nrt!", &[1, 3, 4]), [1, 2, 3]);
        assert_eq!(chosen("iad iad lhr nrt", &[1, 2, 3]), [1, 3, 4]);
    }

    proptest! {
        #[test]
        fn new_voters_are_stable_and_have_a_current_quorum(
            regions in "iad( (iad|lhr|nrt|syd)[?!]?){0,8}",
            mut voters in proptest::collection::btree_set(2u32..11, 0..5),
        ) {
            voters.insert(1);
            let nodes = candidates(&regions);
            let new = choose(&nodes, &voters, true);
            let current = nodes.iter().filter(|node| new.contains(&node.id) && node.presence == Presence::Current);
            prop_assert!(new == voters || (current.count() * 2 > new.len() && new.contains(&1)));
            prop_assert_eq!(choose(&nodes, &new, true), new);
        }
    }
}
