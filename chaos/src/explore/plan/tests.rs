use super::*;
use crate::explore::Bounds;
use crate::scenario::parse;

const SCENARIO: &str = "title = 'a'
    cluster.regions = ['iad:2', 'lhr']
    app = [{ name = 'db' }, { name = 'etcd' }, { name = 'web' }]
    workload = [{ app = 'web', kind = 'set', write = 'POST / {value}', list = 'GET /' }]";

/// Members are written as `APP/GROUP NODE`, with a `+` for a volume, and calls as `APP CALLEE PORT`.
fn topology(members: &[&str], calls: &[&str]) -> Topology {
    let member = |text: &&str| {
        let (unit, node) = text.trim_end_matches('+').split_once(' ').unwrap();
        let (app, group) = unit.split_once('/').unwrap_or((unit, "app"));
        Member {
            app: app.parse().unwrap(),
            group: group.parse().unwrap(),
            region: node[..3].parse().unwrap(),
            node: node.parse().unwrap(),
            has_volume: text.ends_with('+'),
            is_external: false,
        }
    };
    let call = |text: &&str| {
        let [caller, callee, port] = Vec::from_iter(text.split(' '))[..] else { panic!("{text}") };
        let callee = match (callee.parse(), callee.parse()) {
            (Ok(address), _) => Callee::Host { name: None, address },
            (_, Ok(name)) => Callee::App { name, group: None },
            _ => Callee::Host { name: Some(callee.to_owned()), address: [192, 0, 2, 1].into() },
        };
        DependencyUse { caller: caller.parse().unwrap(), callee, port: port.parse().unwrap() }
    };
    Topology {
        members: members.iter().map(member).collect(),
        dependencies: Some(calls.iter().map(call).collect()),
    }
}

fn plan(topology: &Topology, kinds: &str) -> Vec<Schedule> {
    let scenario = &parse(SCENARIO).unwrap();
    let planner =
        Planner { scenario, topology, kinds: &kinds.parse().unwrap(), member_time: Duration::from_secs(45) };
    planner.plan().0.into_iter().map(|run| run.schedule).collect()
}

fn texts(topology: &Topology, kinds: &str) -> Vec<String> {
    plan(topology, kinds).iter().map(Schedule::to_string).collect()
}

#[test]
fn members_are_isolated_first_and_take_their_turns_in_one_run() {
    let shop =
        topology(&["db iad-1+", "db lhr-1+", "web iad-1", "web lhr-1"], &["db db 5432", "web db 5432"]);

    assert_eq!(
        texts(&shop, ""),
        [
            "partition iad everyone for 45s; partition lhr everyone for 45s",
            "partition web db for 5s; reset web db for 5s; partition db web --one-way for 5s",
            "partition db db:5432 for 5s; reset db db:5432 for 5s; partition db:5432 db --one-way for 5s",
            "hang db iad for 45s; hang db lhr for 45s",
            "crash db iad for 45s; crash db lhr for 45s",
            "deploy db",
            "deploy web",
        ]
    );
    assert_eq!(plan(&shop, "")[0].0[1].at, Duration::from_secs(56));
}

#[test]
fn each_run_is_a_valid_scenario() {
    let members = [
        "db iad-1+",
        "db iad-1+",
        "db iad-2+",
        "db lhr-1+",
        "etcd iad-1",
        "web/app iad-1",
        "web/cache lhr-1+",
    ];
    let calls =
        ["db etcd 2379", "db etcd 2380", "web 2001:db8::1 80", "web 2001:db8::1 443", "web a.example 443"];

    for schedule in plan(&topology(&members, &calls), "") {
        let text = schedule.scenario_text(&SCENARIO.parse().unwrap(), Bounds::of(&parse(SCENARIO).unwrap()));
        let scenario = parse(&text).unwrap_or_else(|errors| panic!("{schedule}: {errors:?}"));
        assert_eq!(scenario.faults.len() + scenario.steps.len(), schedule.0.len());
        assert!(scenario.steps.iter().all(|step| step.under_load));
    }
}

#[test]
fn member_is_named_by_the_widest_place_that_has_no_other() {
    let members = ["db iad-1+", "db iad-1+", "db iad-2+", "db lhr-1+"];

    let schedule = plan(&topology(&members, &["db etcd 2379"]), "links").remove(0);

    let expected = [
        "partition db@1 db,etcd",
        "partition db@2 db,etcd",
        "partition iad-2 everyone",
        "partition lhr everyone",
    ];
    assert_eq!(schedule.faults(), expected);
}

#[test]
fn apps_in_the_same_regions_share_their_partitions_and_the_called_one_comes_first() {
    let members = ["db iad-1+", "db lhr-1+", "etcd iad-1+", "etcd lhr-1+", "web iad-1"];

    let runs = texts(&topology(&members, &["web etcd 2379"]), "links,hang");

    assert_eq!(runs.len(), 3, "{runs:?}");
    assert!(runs[1].starts_with("hang etcd") && runs[2].starts_with("hang db"), "{runs:?}");
}

#[test]
fn app_without_a_volume_is_stateful_if_it_is_called_or_stores_writes_alone() {
    let crashed = |members: &[&str], calls: &[&str]| texts(&topology(members, calls), "crash");

    assert_eq!(crashed(&["web iad-1"], &[]), ["crash web iad"]);
    assert_eq!(crashed(&["web iad-1", "db lhr-1"], &["web db 6379"]), ["crash db lhr"]);
    assert_eq!(crashed(&["web/app iad-1", "web/db lhr-1+"], &["web a.example 443"]), ["crash web/db lhr"]);
}

#[test]
fn dependency_is_broken_by_port_only_if_it_has_a_few_fixed_ones() {
    let reset = |calls: &[&str]| {
        Vec::from_iter(plan(&topology(&["web iad-1"], calls), "reset").iter().flat_map(Schedule::faults))
    };

    assert_eq!(reset(&["web db 6379", "web db 26379"]), ["reset web db:6379", "reset web db:26379"]);
    assert_eq!(reset(&["web db 4369", "web db 40123"]), ["reset web db"]);
    assert_eq!(reset(&["web api.example.com 443"]), ["reset web api.example.com"]);
    assert_eq!(reset(&["web odd,name.example 443"]), ["reset web 192.0.2.1"]);
}

#[test]
fn runs_share_state_through_outside_hosts_and_external_machines() {
    let mut shop = topology(&["db iad-1", "web iad-1"], &["web db 5432"]);
    assert_eq!(shop.shared_state(), None);

    shop.members[0].is_external = true;
    assert_eq!(shop.shared_state().unwrap(), "web has contacted db, an external Machine");
    assert!(topology(&[], &["web a.example 443"]).shared_state().unwrap().contains("a.example"));
    assert!(Topology::default().shared_state().is_some());
}
