//! The random commands of a user, some of them mistakes.

use skein_api_types::releases::{Change, Deployment, Group, GroupMount, Options, Scope, Strategy};
use skein_model::ProcessGroup;
use skein_model::facts::{Secret, SecretsChange};
use skein_model::machine::{GoDuration, PROCESS_GROUP_KEY, Service};
use skein_releases::record::Request;

use super::expected::{DATABASE, Expected};
use super::process::BAD;
use super::world::{APP, REGIONS, SharedWorld};

pub(super) const WAIT_TIMEOUT: GoDuration = GoDuration(std::time::Duration::from_secs(15));

pub(super) fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("invariant: a valid name")
}

pub(super) fn group(group_name: &str, code: &str) -> (ProcessGroup, Group) {
    let mut group = Group::default();
    group.config.init.exec = vec!["app".to_owned()];
    group.config.env.insert("CODE".to_owned(), code.to_owned());
    group.config.metadata.insert(PROCESS_GROUP_KEY.to_owned(), group_name.to_owned());
    group.config.services.extend((group_name == "web").then(Service::default));
    group.mounts.extend(
        (group_name == DATABASE).then(|| GroupMount { source: "data".to_owned(), ..GroupMount::default() }),
    );
    (name(group_name), group)
}

fn deploy(world: &SharedWorld, code: &str, may_be_partial: bool) -> Change {
    let strategy =
        [Strategy::Rolling, Strategy::Rolling, Strategy::Immediate, Strategy::Canary, Strategy::Bluegreen]
            [world.below(5)];
    let has_database = matches!(strategy, Strategy::Rolling | Strategy::Immediate);
    let names = [Some("web"), (world.below(3) > 0).then_some("worker"), has_database.then_some(DATABASE)];
    let only_regions =
        Vec::from_iter((may_be_partial && world.below(5) == 0).then(|| REGIONS[world.below(4)].to_owned()));
    Change::Deploy(Box::new(Deployment {
        groups: names.into_iter().flatten().map(|name| group(name, code)).collect(),
        regions: vec![REGIONS[0].to_owned()],
        is_default_region: true,
        options: Options { strategy, wait_timeout: Some(WAIT_TIMEOUT), ..Options::default() },
        scope: Scope { only_regions, ..Scope::default() },
        may_detach_volumes: true,
        may_replace_volumes: false,
    }))
}

/// Also returns the kind of the command. The first one is a deploy that works.
pub(super) fn command(world: &SharedWorld, expected: &Expected, turn: usize) -> (&'static str, Request) {
    let value = if turn > 0 && world.below(4) == 0 { BAD.to_owned() } else { format!("value-{turn}") };
    let group = ["web", "web", "worker", DATABASE, DATABASE][world.below(5)];
    let region = if group == DATABASE { REGIONS[0] } else { REGIONS[world.below(4)] };
    let mut secrets = SecretsChange::default();
    let (kind, change) = match if turn == 0 { 0 } else { world.below(11) } {
        3 | 4 => {
            secrets.set.push(Secret {
                app: APP,
                name: name("KEY"),
                sealed: Vec::new(),
                digest: value.clone(),
                created_ms: 0,
                updated_ms: 0,
                key: None,
            });
            (
                "secrets",
                Change::Restart { set: [("KEY".to_owned(), value)].into(), unset: Default::default() },
            )
        }
        5..=7 if expected.is_uniform(group, region) => {
            let count = (world.below(3) + usize::from(group != "worker")) as u32;
            (
                "scale",
                Change::Count {
                    counts: [(name(group), count)].into(),
                    regions: vec![region.to_owned()],
                    max_per_region: None,
                    may_replace_volumes: false,
                },
            )
        }
        8 | 9 => {
            let to = expected.earlier.keys().nth(world.below(expected.earlier.len())).copied();
            ("rollback", Change::Rollback { to, strategy: None, may_replace_volumes: true })
        }
        10 => {
            let from = world.below(2);
            let nodes = &mut world.get().nodes;
            (
                "move",
                Change::Move {
                    from: nodes[from].name.clone(),
                    to: nodes[1 - from].name.clone(),
                    machine: None,
                },
            )
        }
        _ => ("deploy", deploy(world, &value, turn > 0)),
    };
    (kind, Request { change, secrets, who: "user".to_owned(), by_operator: true, call_id: None })
}
