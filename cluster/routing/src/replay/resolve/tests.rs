//! Resolves instructions against complete cluster views, and checks the error codes of refused ones.

use std::sync::Arc;

use skein_model::OrgId;
use skein_model::cluster_view::{Changes, fold};
use skein_model::facts::Command;
use skein_testing as testing;
use skein_testing::ORG;
use ulid::Ulid;

use super::*;

const OTHER: OrgId = OrgId(Ulid(2));
const THIRD: OrgId = OrgId(Ulid(3));

/// Two apps on one network, one app on another network, and one app in each of two other organizations. Each
/// app has one Machine, whose id is the app's number.
const APPS: [(u128, &str, OrgId, &str); 5] = [
    (1, "one", ORG, "default"),
    (2, "two", ORG, "default"),
    (3, "apart", ORG, "blue"),
    (4, "other", OTHER, "default"),
    (5, "third", THIRD, "default"),
];

fn cluster_view(settings: impl IntoIterator<Item = Command>) -> ClusterView {
    let org = |id, slug: &str| Command::CreateOrg { id, slug: slug.parse().unwrap(), name: String::new() };
    let apps = APPS.map(|(id, name, org, network)| Command::CreateApp {
        id: AppId(Ulid(id)),
        name: name.parse().unwrap(),
        org,
        network: network.parse().unwrap(),
    });
    let orgs = [org(OTHER, "other"), org(THIRD, "third")];
    let state = testing::state(orgs.into_iter().chain(apps).chain(settings));
    let machines = APPS.map(|(id, ..)| skein_model::record::MachineRecord {
        app: AppId(Ulid(id)),
        ..testing::record(u64::try_from(id).unwrap())
    });
    let node = testing::facts(testing::node(1, "iad"), 1, machines);
    let changes =
        Changes { cluster_store: Some((1, Arc::new(state))), nodes: vec![node], ..Changes::default() };
    fold(&ClusterView::default(), changes)
}

fn allow(target: OrgId, source: OrgId) -> Command {
    Command::AddReplaySources { org: target, sources: [source].into() }
}

/// Resolves an instruction of the app `from`.
fn resolve_from(cluster_view: &ClusterView, from: &str, replay: Replay) -> Result<Target, ReplayRefusal> {
    let source = cluster_view.app_by_name(from).unwrap();
    let (machine, _) = *source.machines.keys().next().unwrap();
    resolve(&replay, source, machine, cluster_view)
}

fn to(app: &str) -> Replay {
    Replay { app: Some(app.to_owned()), ..Replay::default() }
}

/// The error code of a replay from app to app, or `None` if it is permitted.
fn code(cluster_view: &ClusterView, from: &str, target: &str) -> Option<&'static str> {
    match resolve_from(cluster_view, from, to(target)) {
        Ok(found) => {
            assert_eq!(Some(found.app), cluster_view.app_by_name(target).map(|app| app.app.id));
            None
        }
        Err(refusal) => Some(refusal.code().as_str()),
    }
}

/// "By default, cross-app routing works within the same organization and network."
#[test]
fn apps_can_replay_only_within_their_network_by_default() {
    let cluster_view = cluster_view([]);
    assert_eq!(code(&cluster_view, "one", "one"), None);
    assert_eq!(code(&cluster_view, "one", "two"), None);
    assert_eq!(code(&cluster_view, "one", "apart"), Some("PA05"));
    assert_eq!(code(&cluster_view, "one", "other"), Some("PA05"));
    assert_eq!(code(&cluster_view, "one", "missing"), Some("PA04"));
}

/// "Cross-network replay restrictions only apply to same-org replays. Cross-organization replays (via the
/// allowlist) are not affected by this setting."
#[test]
fn each_setting_permits_only_its_own_replays() {
    let cross = |org| Command::SetCrossNetworkReplays { org, enabled: true };
    let open = cluster_view([cross(ORG), cross(OTHER)]);
    assert_eq!(code(&open, "one", "apart"), None);
    assert_eq!(code(&open, "apart", "two"), None);
    assert_eq!(code(&open, "one", "other"), Some("PA05"));
    assert_eq!(code(&open, "other", "one"), Some("PA05"));

    let listed = cluster_view([allow(OTHER, ORG)]);
    assert_eq!(code(&listed, "one", "other"), None);
    assert_eq!(code(&listed, "apart", "other"), None, "the network does not matter");
    assert_eq!(code(&listed, "other", "one"), Some("PA05"), "the opposite direction is not permitted");
    assert_eq!(code(&listed, "third", "other"), Some("PA05"), "only listed organizations are permitted");
    assert_eq!(code(&listed, "one", "apart"), Some("PA05"));
}

/// Each app in a chain of replays needs its own permission. The permissions of the app that the client
/// addressed do not matter.
#[test]
fn source_in_a_chain_is_the_app_that_sent_the_instruction() {
    let cluster_view = cluster_view([allow(OTHER, ORG), allow(THIRD, OTHER)]);
    assert_eq!(code(&cluster_view, "one", "other"), None);
    assert_eq!(code(&cluster_view, "other", "third"), None);
    assert_eq!(code(&cluster_view, "one", "third"), Some("PA05"));
    assert_eq!(
        code(&cluster_view, "other", "one"),
        Some("PA05"),
        "the opposite direction needs its own permission"
    );
}

/// The error does not reveal whether a Machine of another organization exists.
#[test]
fn permission_is_checked_before_the_machine() {
    let cluster_view = cluster_view([]);
    for (name, expected) in [
        ("other", ReplayRefusal::Organization("other".to_owned())),
        ("missing", ReplayRefusal::NoApp("missing".to_owned())),
    ] {
        for instance in ["00000000000004", "00000000000009"] {
            let instance = Some(instance.to_owned());
            assert_eq!(
                resolve_from(&cluster_view, "one", Replay { instance, ..to(name) }),
                Err(expected.clone())
            );
        }
    }
}

/// "don't specify both app and instance if instance isn't in that app"
#[test]
fn instance_must_belong_to_the_target_app() {
    let cluster_view = cluster_view([allow(OTHER, ORG)]);
    let named = |id: &str, app: Option<&str>| {
        let app = app.map(str::to_owned);
        resolve_from(&cluster_view, "one", Replay { instance: Some(id.to_owned()), app, ..Replay::default() })
    };
    assert_eq!(named("00000000000001", None).unwrap().app, AppId(Ulid(1)));
    assert_eq!(named("00000000000004", Some("other")).unwrap().app, AppId(Ulid(4)));
    for (id, app) in [("00000000000002", None), ("00000000000001", Some("other")), ("no-id", Some("two"))] {
        assert_eq!(named(id, app), Err(ReplayRefusal::NoMachine(id.to_owned())), "{app:?}");
    }
}
