//! Tests of the replay settings of organizations, and of the permissions that follow from them.

use std::collections::BTreeSet;

use ulid::Ulid;

use super::*;
use crate::facts::{Command, Fact, Org, Proposal};
use crate::testing::ORG;
use crate::{AppId, codec, testing};

const OTHER: OrgId = OrgId(Ulid(2));
const THIRD: OrgId = OrgId(Ulid(3));

fn create(org: OrgId, slug: &str) -> Command {
    Command::CreateOrg { id: org, slug: slug.parse().unwrap(), name: slug.to_owned() }
}

fn cross(org: OrgId, enabled: bool) -> Command {
    Command::SetCrossNetworkReplays { org, enabled }
}

fn add(org: OrgId, sources: &[OrgId]) -> Command {
    Command::AddReplaySources { org, sources: sources.iter().copied().collect() }
}

fn remove(org: OrgId, sources: &[OrgId]) -> Command {
    Command::RemoveReplaySources { org, sources: sources.iter().copied().collect() }
}

/// A cluster with three organizations.
struct Fixture {
    state: Facts,
    requests: u128,
}

impl Fixture {
    fn new() -> Self {
        Self { state: testing::state([create(OTHER, "other"), create(THIRD, "third")]), requests: 100 }
    }

    /// Applies a command. Returns whether it changed the settings.
    fn apply(&mut self, command: Command) -> Result<bool, Refusal> {
        self.requests += 1;
        let proposal = Proposal { request: Ulid(self.requests), now_ms: 0, command };
        let (outcome, mut changed) = self.state.apply(&proposal);
        changed.remove(&FactKey::Answered(Ulid(self.requests)));
        assert!(changed.iter().all(|key| *key == FactKey::ReplaySettings(ORG)), "{changed:?}");
        outcome.map(|_| !changed.is_empty())
    }

    fn sources(&self) -> Vec<OrgId> {
        self.state.replay_settings(ORG).replay_sources.into_iter().collect()
    }
}

#[test]
fn replay_settings_have_safe_defaults_and_change_once() {
    let mut f = Fixture::new();
    let initial_count = f.state.facts().len();
    assert_eq!(f.state.replay_settings(ORG), ReplaySettings::defaults(ORG));
    assert_eq!(f.apply(cross(ORG, false)), Ok(false), "the setting has this value already");
    assert_eq!(f.apply(cross(ORG, true)), Ok(true));
    assert_eq!(f.apply(cross(ORG, true)), Ok(false));
    assert_eq!(f.apply(add(ORG, &[OTHER])), Ok(true));
    assert_eq!(f.apply(add(ORG, &[THIRD, OTHER])), Ok(true), "one source is new");
    assert_eq!(f.apply(add(ORG, &[OTHER])), Ok(false));
    assert!(f.state.replay_settings(ORG).cross_network_replays, "the settings are independent");
    assert_eq!(f.sources(), [OTHER, THIRD]);
    assert_eq!(f.apply(remove(ORG, &[OTHER])), Ok(true));
    assert_eq!(f.apply(remove(ORG, &[OTHER])), Ok(false));
    assert_eq!(f.sources(), [THIRD]);
    assert_eq!(f.apply(remove(ORG, &[THIRD])), Ok(true));
    assert_eq!(f.apply(cross(ORG, false)), Ok(true));
    let answers = f.state.facts().iter().filter(|fact| matches!(fact, Fact::Answered(..))).count();
    // The initial facts include the outcomes of the three commands that created the cluster.
    assert_eq!(f.state.facts().len() - answers, initial_count - 3, "the fact exists only after a change");
}

#[test]
fn refused_command_does_not_change_the_settings() {
    let mut f = Fixture::new();
    let unknown = OrgId(Ulid(99));
    let missing = || Err(Refusal::NotFound("organization".into()));
    for command in [cross(unknown, true), add(unknown, &[ORG]), remove(unknown, &[ORG])] {
        assert_eq!(f.apply(command), missing());
    }
    assert_eq!(f.apply(add(ORG, &[OTHER, unknown])), missing(), "all sources or none");
    assert_eq!(f.apply(add(ORG, &[OTHER, ORG])), Err(Refusal::OwnReplaySource));
    assert_eq!(f.sources(), []);
}

#[test]
fn number_of_replay_sources_is_limited() {
    let many = (1_000..).take(MAX_REPLAY_SOURCES + 1).map(|id| OrgId(Ulid(id))).collect::<Vec<_>>();
    let orgs = many.iter().map(|org| create(*org, &format!("org-{}", org.0.0)));
    let mut f = Fixture { state: testing::state(orgs), requests: 5_000 };
    assert_eq!(f.apply(add(ORG, &many)), Err(Refusal::TooManyReplaySources));
    assert_eq!(f.apply(add(ORG, &many[1..])), Ok(true));
    assert_eq!(f.apply(add(ORG, &many[..1])), Err(Refusal::TooManyReplaySources));
    assert_eq!(f.apply(add(ORG, &many[1..3])), Ok(false), "listed sources can be added again");
    assert_eq!(f.apply(remove(ORG, &many[1..2])), Ok(true));
    assert_eq!(f.apply(add(ORG, &many[..1])), Ok(true));
    assert_eq!(f.sources().len(), MAX_REPLAY_SOURCES);
}

/// Stored facts, log entries and snapshots of builds that did not have these settings.
#[test]
fn data_of_builds_without_replay_settings_is_read() {
    let org = Org { id: OTHER, slug: "acme".parse().unwrap(), name: "Acme".into(), created_ms: 7 };
    let done: Result<Outcome, Refusal> = Ok(Outcome::Done);
    let used: Result<Outcome, Refusal> = Err(Refusal::JoinTokenUsed);
    let facts: [(&[u8], Fact); 3] = [
        (b"\x01\x02\x1a00000000000000000000000002\x04acme\x04Acme\x07", Fact::Org(org)),
        (b"\x01\n\x1a00000000000000000000000003\x04\x00\x00", Fact::Answered(Ulid(3), 4, done)),
        (b"\x01\n\x1a00000000000000000000000003\x04\x01\x07", Fact::Answered(Ulid(3), 4, used)),
    ];
    for (written, fact) in facts {
        assert_eq!(codec::decode::<Fact>(written), Ok(fact));
    }
    let command = Command::RemoveNode { number: crate::NodeNumber(1) };
    assert_eq!(codec::decode::<Command>(b"\x01\x0c\x01"), Ok(command));
}

/// Creates an app for the test of all pairs.
fn app(id: u128, org: OrgId, network: &str) -> Command {
    Command::CreateApp {
        id: AppId(Ulid(id)),
        name: format!("app-{id}").parse().unwrap(),
        org,
        network: network.parse().unwrap(),
    }
}

/// Tests every pair of source and target with each setting on and off. There are two organizations with three
/// networks each, one of which has the same name in both, and a third organization that is allowed
/// everywhere.
#[test]
fn every_replay_is_allowed_or_refused_as_documented() {
    let apps = [
        (10, ORG, "default"),
        (11, ORG, "default"),
        (12, ORG, "blue"),
        (13, ORG, "green"),
        (20, OTHER, "default"),
        (21, OTHER, "blue"),
        (22, OTHER, "red"),
    ];
    let mut allowed = BTreeSet::new();
    for settings in 0..1 << 4u32 {
        let is_enabled = |bit: u32| settings & (1 << bit) != 0;
        let mut f = Fixture::new();
        let create_apps = apps.map(|(id, org, network)| app(id, org, network));
        let change_settings = [
            cross(ORG, is_enabled(0)),
            cross(OTHER, is_enabled(1)),
            add(ORG, &[THIRD]),
            add(OTHER, &[THIRD]),
            if is_enabled(2) { add(OTHER, &[ORG]) } else { remove(OTHER, &[ORG]) },
            if is_enabled(3) { add(ORG, &[OTHER]) } else { remove(ORG, &[OTHER]) },
        ];
        for command in create_apps.into_iter().chain(change_settings) {
            f.requests += 1;
            let proposal = Proposal { request: Ulid(f.requests), now_ms: 0, command };
            f.state.apply(&proposal).0.unwrap();
        }
        for (from, from_org, from_network) in apps {
            for (to, to_org, to_network) in apps {
                // "By default, cross-app routing works within the same organization and network."
                // "[…] you can enable cross-network replays for your organization."
                // "To allow replay requests from apps in other organizations, you must configure an
                // allowlist on the target organization." It is "not affected by this setting".
                let documented = match (from_org == to_org, from_network == to_network) {
                    (true, true) => Ok(()),
                    (true, false) if is_enabled(if to_org == ORG { 0 } else { 1 }) => Ok(()),
                    (true, false) => Err(ReplayDenied::Network),
                    (false, _) if is_enabled(if to_org == OTHER { 2 } else { 3 }) => Ok(()),
                    (false, _) => Err(ReplayDenied::Organization),
                };
                let app_of = |id| f.state.app(AppId(Ulid(id))).unwrap();
                let actual = f.state.may_replay(app_of(from), app_of(to));
                assert_eq!(actual, documented, "{from} to {to}, settings {settings:04b}");
                if actual.is_ok() {
                    allowed.insert((from, to));
                }
            }
        }
    }
    assert_eq!(allowed.len(), apps.len() * apps.len(), "each pair passes under some settings");
}
