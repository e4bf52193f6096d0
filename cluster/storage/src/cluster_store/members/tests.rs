use proptest::prelude::*;
use skein_model::facts::{Fact, Node};

use super::*;

fn state(nodes: impl IntoIterator<Item = Id>) -> Facts {
    Facts::from_facts(nodes.into_iter().map(|number| {
        Fact::Node(Node {
            number: NodeNumber(number),
            name: format!("iad-{number}").parse().unwrap(),
            region: "iad".parse().unwrap(),
            key: [number as u8; 32],
            backhaul: "127.0.0.1:1".parse().unwrap(),
            joined_ms: 0,
        })
    }))
}

/// The state of a cluster in which `me` leads and every member has the whole log.
fn view(me: Id, voters: &[Id], learners: &[Id]) -> RaftView {
    let members = voters.iter().chain(learners);
    RaftView {
        me,
        leader: Some(me),
        leads: true,
        term: 1,
        vote: openraft::Vote::new_committed(1, me),
        voters: voters.iter().copied().collect(),
        learners: learners.iter().copied().collect(),
        quorums: vec![voters.iter().copied().collect()],
        quorum_ack: Some(Duration::ZERO),
        last_index: 1_000,
        matched: members.map(|id| (*id, 1_000)).collect(),
        stopped: None,
    }
}

/// The next step towards three voters if no voter has been unreachable for long.
fn decide(view: &RaftView, state: &Facts, reachable: impl Fn(Id) -> bool) -> Option<MembershipChange> {
    decide_without(view, state, reachable, &[])
}

/// Like `decide`, after the voters in `lost` have been unreachable for long.
fn decide_without(
    view: &RaftView,
    state: &Facts,
    reachable: impl Fn(Id) -> bool,
    lost: &[Id],
) -> Option<MembershipChange> {
    let lost = lost.iter().copied().collect();
    next(view, &MembershipInputs { state, reachable: &reachable, lost, leaving: BTreeSet::new() })
}

fn voters<const N: usize>(ids: [Id; N]) -> Option<MembershipChange> {
    Some(MembershipChange::Voters(BTreeSet::from(ids)))
}

#[test]
fn new_node_is_a_learner_and_two_nodes_have_one_voter() {
    assert_eq!(
        decide(&view(1, &[1], &[]), &state([1, 2, 3]), |_| true),
        Some(MembershipChange::AddLearners(BTreeSet::from([2, 3])))
    );
    assert_eq!(decide(&view(1, &[1], &[2]), &state([1, 2]), |_| true), None);
    assert_eq!(decide(&view(1, &[1, 2], &[]), &state([1, 2]), |_| true), voters([1]));
}

#[test]
fn first_nodes_that_caught_up_become_voters_together() {
    let nodes = state([1, 2, 3, 4]);
    let mut view = view(1, &[1], &[2, 3, 4]);
    assert_eq!(decide(&view, &nodes, |_| true), voters([1, 2, 3]));
    assert_eq!(decide(&view, &nodes, |id| id != 2), voters([1, 3, 4]), "node 2 is unreachable");
    assert_eq!(decide(&view, &nodes, |id| id == 1 || id == 4), None, "never two voters on the way to three");
    view.matched.insert(3, 10);
    assert_eq!(decide(&view, &nodes, |_| true), voters([1, 2, 4]), "node 3 is behind");
    view.matched.remove(&2);
    assert_eq!(decide(&view, &nodes, |_| true), None, "a node that never answered cannot become a voter");
}

#[test]
fn only_removed_voters_are_replaced_at_once() {
    let settled = view(1, &[1, 2, 3], &[4]);
    assert_eq!(decide(&settled, &state([1, 2, 3, 4]), |id| id != 3), None);
    assert_eq!(decide(&settled, &state([1, 2, 4]), |_| true), voters([1, 2, 4]));
    assert_eq!(
        decide(&settled, &state([1, 2, 4]), |id| id != 4),
        voters([1, 2, 4]),
        "a removed node must get no more facts"
    );
    assert_eq!(decide(&view(1, &[1, 2], &[4]), &state([1, 2, 4]), |_| true), voters([1, 2, 4]));
}

#[test]
fn long_lost_voter_is_replaced_by_a_learner() {
    let five = state([1, 2, 3, 4, 5]);
    let settled = view(1, &[1, 2, 3], &[4, 5]);
    let without = |lost: &[Id], down: &[Id]| decide_without(&settled, &five, |id| !down.contains(&id), lost);
    assert_eq!(without(&[3], &[3]), voters([1, 2, 4]));
    assert_eq!(without(&[3], &[3, 4]), voters([1, 2, 5]), "the first learner is down as well");
    assert_eq!(without(&[3], &[3, 4, 5]), None, "a lost voter stays until a learner can replace it");
    assert_eq!(without(&[2, 3], &[2, 3]), None, "a change needs a quorum of the present voters");
    assert_eq!(decide_without(&view(1, &[1, 2, 3], &[]), &state([1, 2, 3]), |id| id != 3, &[3]), None);
}

#[test]
fn surplus_lost_voter_is_dropped_without_replacement() {
    let four = view(1, &[1, 2, 3, 4], &[5]);
    assert_eq!(decide_without(&four, &state([1, 2, 3, 4, 5]), |id| id != 3, &[3]), voters([1, 2, 4]));
}

#[test]
fn leaving_leader_hands_over_to_a_node_that_caught_up() {
    let leave = |view: &RaftView, nodes: &[Id], reachable: &dyn Fn(Id) -> bool| {
        let state = state(nodes.iter().copied());
        let lost = BTreeSet::new();
        next(view, &MembershipInputs { state: &state, reachable, lost, leaving: [view.me].into() })
    };
    assert_eq!(leave(&view(1, &[1], &[2]), &[1, 2], &|_| true), voters([2]));
    assert_eq!(leave(&view(1, &[2], &[]), &[1, 2], &|_| true), None, "node 1 has handed over");
    assert_eq!(leave(&view(1, &[1], &[2]), &[1, 2], &|_| false), None, "no other node can take over");
    assert_eq!(leave(&view(1, &[1], &[]), &[1], &|_| true), None, "it is the last node");
    assert_eq!(leave(&view(2, &[1, 2, 3], &[]), &[1, 2, 3], &|_| true), voters([1]));
    assert_eq!(leave(&view(1, &[1, 3, 4], &[2]), &[1, 2, 3, 4], &|_| true), voters([2, 3, 4]));
    assert_eq!(leave(&view(1, &[1, 2, 3], &[4, 5]), &[1, 2, 3, 4, 5], &|id| id > 3), None, "no quorum");
}

#[test]
fn removed_learner_leaves_the_membership() {
    let removal = Some(MembershipChange::RemoveLearners(BTreeSet::from([4])));
    assert_eq!(decide(&view(1, &[1, 2, 3], &[4]), &state([1, 2, 3]), |_| true), removal);
}

#[test]
fn first_remaining_voter_replaces_a_removed_leader() {
    let nodes = state([2, 3, 4]);
    assert_eq!(
        decide(&view(1, &[1, 2, 3], &[4]), &nodes, |_| true),
        None,
        "a removed leader changes nothing"
    );
    let follower = |me| RaftView { me, leads: false, ..view(1, &[1, 2, 3], &[4]) };
    assert_eq!(decide(&follower(2), &nodes, |_| true), Some(MembershipChange::StartElection));
    assert_eq!(decide(&follower(3), &nodes, |_| true), None);
    assert_eq!(decide(&follower(4), &nodes, |_| true), None, "node 4 is not a voter");
    assert_eq!(decide(&follower(2), &state([1, 2, 3]), |_| true), None, "the leader stays");
}

#[test]
fn new_leader_completes_a_pending_change() {
    let quorums = vec![BTreeSet::from([1]), BTreeSet::from([1, 2, 3])];
    let pending = RaftView { quorums, ..view(2, &[1, 2, 3], &[]) };
    assert_eq!(decide(&pending, &state([1, 2, 3]), |_| true), voters([1, 2, 3]));
    // Voter 4 was about to replace voter 3.
    let quorums = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2, 4])];
    let pending = RaftView { quorums, ..view(2, &[1, 2, 3, 4], &[]) };
    assert_eq!(decide(&pending, &state([1, 2, 3, 4]), |_| true), voters([1, 2, 4]));
}

/// Changes the view as if Raft had made the change.
fn apply_change(view: &mut RaftView, change: &MembershipChange) {
    match change {
        MembershipChange::AddLearners(ids) => {
            view.learners.extend(ids);
            view.matched.extend(ids.iter().map(|id| (*id, view.last_index)));
        }
        MembershipChange::RemoveLearners(ids) => view.learners.retain(|id| !ids.contains(id)),
        MembershipChange::Voters(ids) => {
            let members: BTreeSet<Id> = view.voters.union(&view.learners).copied().collect();
            assert!(ids.is_subset(&members), "voters are members first");
            assert!(ids.contains(&view.me), "the leader stays a voter");
            view.learners = members.difference(ids).copied().collect();
            view.voters = ids.clone();
            view.quorums = vec![ids.clone()];
        }
        MembershipChange::StartElection => panic!("this node leads"),
    }
}

proptest! {
    /// From any membership, the steps end and result in the membership that the facts require.
    #[test]
    fn membership_converges_to_the_facts(
        nodes in proptest::collection::btree_set(2u32..9, 0..7),
        old_voters in proptest::collection::btree_set(2u32..9, 0..4),
        old_learners in proptest::collection::btree_set(2u32..9, 0..4),
    ) {
        let nodes: BTreeSet<Id> = nodes.into_iter().chain([1]).collect();
        let old_voters: Vec<Id> = old_voters.into_iter().chain([1]).collect();
        let old_learners: Vec<Id> = old_learners.into_iter().filter(|id| !old_voters.contains(id)).collect();
        let state = state(nodes.iter().copied());
        let mut view = view(1, &old_voters, &old_learners);
        for _ in 0..40 {
            let Some(next) = decide(&view, &state, |_| true) else { break };
            apply_change(&mut view, &next);
        }
        prop_assert_eq!(decide(&view, &state, |_| true), None);
        let members: BTreeSet<Id> = view.voters.union(&view.learners).copied().collect();
        prop_assert_eq!(&members, &nodes);
        prop_assert_eq!(view.voters.len(), if nodes.len() < 3 { 1 } else { 3 });
    }
}
