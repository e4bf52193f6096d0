use openraft::CommittedLeaderId;
use skein_testing::instant;
use ulid::Ulid;

use super::*;
use crate::cluster_store::mark::Confirmed;

const BOUND: Duration = Duration::from_secs(15);
const SECOND: Duration = Duration::from_secs(1);

fn entry(term: u64, index: u64) -> LogId<Id> {
    LogId::new(CommittedLeaderId::new(term, 1), index)
}

/// A log of term 1 that ends at `stored`, on a node that has confirmed the entry `confirmed`.
fn log(stored: u64, confirmed: u64) -> LogEnd {
    let confirmed =
        Confirmed { file: Ulid(1), vote: Vote::new(1, 1), last: Some(entry(1, confirmed)), alone: false };
    LogEnd { stored: Some(entry(1, stored)), confirmed }
}

fn member(log: LogEnd) -> OwnClusterStore {
    OwnClusterStore { log, is_listed: true, is_alone: false, is_only_voter: false }
}

fn report(voters: &[Id], applied: u64, last: u64) -> Report {
    Report {
        vote: Vote::new_committed(1, 1),
        voters: voters.iter().copied().collect(),
        last: Some(entry(1, last)),
        applied: Some(entry(1, applied)),
        digest: Digest::default(),
        release: String::new(),
        current_ago: None,
        leads: false,
    }
}

fn surveyed(reports: impl IntoIterator<Item = (Id, Report)>) -> Freshness {
    let mut freshness = Freshness::new(instant());
    freshness.record_survey(&reports.into_iter().collect());
    freshness
}

#[test]
fn facts_are_trusted_only_within_the_bound_after_a_confirmation() {
    let start = instant();
    let own = member(log(10, 10));
    let mut freshness = Freshness::new(start);
    assert_eq!(freshness.outdated(&own, BOUND, start), Some(Outdated::Starting));
    assert_eq!(freshness.outdated(&own, BOUND, start + BOUND + SECOND), Some(Outdated::Behind(BOUND)));
    freshness.record_current(start + BOUND);
    freshness.record_current(start);
    assert_eq!(freshness.outdated(&own, BOUND, start + BOUND * 2), None);
    assert_eq!(freshness.outdated(&own, BOUND, start + BOUND * 2 + SECOND), Some(Outdated::Behind(BOUND)));
}

#[test]
fn single_node_needs_no_confirmation_and_a_node_without_facts_is_never_trusted() {
    let start = instant();
    let own = OwnClusterStore { is_alone: true, ..member(log(10, 10)) };
    let freshness = Freshness::new(start);
    let later = start + BOUND * 9;
    assert_eq!(freshness.outdated(&own, BOUND, later), None);
    let empty = OwnClusterStore { is_listed: false, ..own };
    assert_eq!(freshness.outdated(&empty, BOUND, later), Some(Outdated::NeverReceived));
}

#[test]
fn node_takes_no_part_in_elections_before_it_has_asked_the_others() {
    let own = log(10, 10);
    assert!(!Freshness::new(instant()).may_vote_for(Some(entry(9, 99)), &own));
    assert!(surveyed([]).may_campaign(&own));
}

#[test]
fn restored_node_votes_as_if_it_had_what_it_has_confirmed() {
    let freshness = surveyed([]);
    let own = log(10, 20);
    assert!(!freshness.may_campaign(&own));
    assert!(!freshness.may_vote_for(Some(entry(1, 19)), &own));
    assert!(freshness.may_vote_for(Some(entry(1, 20)), &own));
    assert_eq!(freshness.outdated(&member(own), BOUND, instant()), Some(Outdated::Restored));
}

#[test]
fn uncommitted_entries_of_others_count_only_while_their_voter_answers() {
    let own = log(10, 10);
    let voters = [1, 2, 3];
    let mut freshness = surveyed([(2, report(&voters, 12, 14)), (4, report(&voters, 12, 16))]);
    assert!(!freshness.may_vote_for(Some(entry(1, 13)), &own));
    assert!(freshness.may_vote_for(Some(entry(1, 14)), &own), "node 4 has no vote and can't be elected");
    freshness.record_survey(&BTreeMap::new());
    assert!(freshness.may_vote_for(Some(entry(1, 12)), &own));
    assert!(!freshness.may_vote_for(Some(entry(1, 11)), &own));
}

#[test]
fn only_voter_takes_lost_entries_from_the_node_that_has_most() {
    let reports = BTreeMap::from([(2, report(&[1], 10, 12)), (3, report(&[1], 10, 11))]);
    let freshness = surveyed(reports.clone());
    let own = log(10, 10);
    assert!(!freshness.may_campaign(&own));
    let only_voter = OwnClusterStore { is_only_voter: true, ..member(own) };
    assert_eq!(freshness.outdated(&only_voter, BOUND, instant()), Some(Outdated::Restored));
    assert_eq!(lender(1, own.stored, &reports), Some(2));
    assert_eq!(lender(1, Some(entry(1, 12)), &reports), None);
    assert_eq!(lender(1, own.stored, &BTreeMap::from([(2, report(&[1, 2, 3], 10, 12))])), None);
}

#[test]
fn entries_contradict_each_other_if_no_log_can_have_both() {
    for (one, other, expected) in [
        (entry(1, 5), entry(1, 5), false),
        (entry(1, 5), entry(2, 6), false),
        (entry(1, 5), entry(2, 5), true),
        (entry(1, 6), entry(2, 5), true),
    ] {
        assert_eq!((contradict(one, other), contradict(other, one)), (expected, expected), "{one} {other}");
    }
}
