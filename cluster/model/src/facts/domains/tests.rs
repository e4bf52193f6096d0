//! Tests of leases, proofs of ownership and the progress of certificates.

use ulid::Ulid;

use super::*;
use crate::domain::{CertificateProblem, Configured, Reason};
use crate::facts::{App, Challenge, ChallengeKind, Command, Fact, Proposal};
use crate::id::{NetworkId, NodeNumber, OrgId};

const APP: AppId = AppId(Ulid(1));

fn host() -> HostName {
    "www.example.org".parse().unwrap()
}

/// A cluster store with one app, which has a host name that needs a certificate.
fn state() -> Facts {
    let web = App {
        id: APP,
        name: "web".parse().unwrap(),
        org: OrgId(Ulid(1)),
        network: NetworkId(1),
        created_ms: 0,
    };
    let hostname = HostnameEntry { name: host(), app: APP, acme: true, created_ms: 0 };
    Facts::from_facts([Fact::App(web), Fact::Hostname(hostname)])
}

fn apply(state: &mut Facts, now_ms: u64, command: Command) -> Result<Outcome, Refusal> {
    let request = Ulid(state.facts().len() as u128 + u128::from(now_ms) * 1_000);
    let (outcome, changed) = state.apply(&Proposal { request, now_ms, command });
    for key in &changed {
        assert!(state.fact(key).is_none_or(|fact| fact.key() == *key), "{key:?}");
    }
    assert_eq!(Facts::from_facts(state.facts()), *state);
    outcome
}

fn issuance() -> Issuance {
    Issuance {
        host: host(),
        failures: 1,
        next_ms: 9,
        trouble: Some(CertificateProblem::new(Reason::NoRecords, "")),
        limited_ms: None,
        configured: Configured::default(),
        at_ms: 1,
    }
}

#[test]
fn lease_is_exclusive_until_it_expires_or_is_released() {
    let mut state = state();
    let take = |node, until_ms| Command::TakeLease {
        lease: Lease { duty: Duty::Certificates, node: NodeNumber(node), until_ms },
    };
    apply(&mut state, 1, take(1, 100)).unwrap();
    assert_eq!(apply(&mut state, 99, take(2, 200)), Err(Refusal::LeaseHeld(NodeNumber(1))));
    apply(&mut state, 50, take(1, 150)).unwrap();
    apply(&mut state, 150, take(2, 300)).unwrap();
    assert_eq!(state.lease(Duty::Certificates).unwrap().node, NodeNumber(2));
    apply(&mut state, 160, take(2, 160)).unwrap();
    apply(&mut state, 161, take(1, 300)).unwrap();
}

#[test]
fn data_of_a_host_name_is_removed_with_it() {
    let mut state = state();
    let challenge = Challenge {
        host: host(),
        kind: ChallengeKind::Http01,
        token: "t".into(),
        answer: "a".into(),
        created_ms: 0,
    };
    apply(&mut state, 1, Command::PutChallenge { challenge }).unwrap();
    apply(&mut state, 2, Command::PutIssuance { issuance: issuance() }).unwrap();
    assert!(state.challenge("www.example.org").is_some(), "a check does not end the order");
    apply(&mut state, 2, Command::EndChallenge { host: host() }).unwrap();
    assert!(state.challenges().next().is_none());
    assert_eq!(state.issuance("www.example.org").unwrap().failures, 1);
    let prove = Command::ProveHostname { app: APP, name: host(), proof: Proof::Text };
    apply(&mut state, 3, prove).unwrap();
    apply(&mut state, 4, Command::RemoveHostname { app: APP, name: host() }).unwrap();
    assert!(state.issuance("www.example.org").is_none() && state.proof("www.example.org").is_none());
    let late = apply(&mut state, 5, Command::PutIssuance { issuance: issuance() });
    assert_eq!(late, Err(Refusal::NotFound("host name".into())), "the host name was removed meanwhile");
}

#[test]
fn stopping_acme_keeps_the_host_name_and_its_proof() {
    let mut state = state();
    let prove = Command::ProveHostname { app: APP, name: host(), proof: Proof::Text };
    apply(&mut state, 1, prove).unwrap();
    apply(&mut state, 2, Command::PutIssuance { issuance: issuance() }).unwrap();
    apply(&mut state, 3, Command::StopAcme { app: APP, name: host() }).unwrap();
    assert!(!state.hostname("www.example.org").unwrap().acme);
    assert!(state.issuance("www.example.org").is_none());
    assert_eq!(state.proof("www.example.org"), Some(Proof::Text));
    let other = Command::StopAcme { app: AppId(Ulid(2)), name: host() };
    assert_eq!(apply(&mut state, 4, other), Err(Refusal::NotFound("certificate".into())));
}

#[test]
fn operator_confirmation_is_not_replaced_by_a_delegation() {
    let mut state = state();
    for (now_ms, proof, known) in [
        (1, Proof::Operator, Proof::Operator),
        (2, Proof::Delegation, Proof::Operator),
        (3, Proof::Text, Proof::Text),
        (4, Proof::Delegation, Proof::Delegation),
    ] {
        apply(&mut state, now_ms, Command::ProveHostname { app: APP, name: host(), proof }).unwrap();
        assert_eq!(state.proof("www.example.org"), Some(known));
    }
}

#[test]
fn lease_that_ends_too_far_ahead_does_not_block_other_nodes() {
    let year_ms = 365 * 24 * 3_600_000;
    let take = |node, until_ms| Command::TakeLease {
        lease: Lease { duty: Duty::Certificates, node: NodeNumber(node), until_ms },
    };
    let mut state = state();
    apply(&mut state, year_ms, take(1, year_ms + 30_000)).unwrap();
    // At format level 1, the rule of the first version applies: the lease blocks other nodes until it ends.
    assert_eq!(apply(&mut state, 1_000, take(2, 31_000)), Err(Refusal::LeaseHeld(NodeNumber(1))));
    apply(&mut state, 1_001, Command::RaiseLevel { level: 2 }).unwrap();
    apply(&mut state, 1_002, take(2, 31_002)).unwrap();
    assert_eq!(apply(&mut state, 1_003, take(1, 31_003)), Err(Refusal::LeaseHeld(NodeNumber(2))));
}
