//! Servers leave, return and are replaced, and apps keep their Machines, their data and their migrations.

use serde_json::Value;

use crate::images::App;
use crate::releases::{deploy, json_of};
use crate::support::cluster::{User, json_string};
use crate::support::images::fly_toml;
use crate::support::process::CommandResult;
use crate::support::{Cluster, TIMEOUT, eventually};

fn shop(regions: &str) -> App {
    App::of(Cluster::up_as_user(User::Root, &["--regions", regions, "--no-demo"]).into(), "shop")
}

fn skein(app: &App, line: &str) -> CommandResult {
    app.skein(&Vec::from_iter(line.split(' ')))
}

fn hosts(app: &App) -> Vec<String> {
    let mut nodes =
        Vec::from_iter(app.cluster.machines("shop").iter().map(|machine| json_string(&machine["node"])));
    nodes.sort();
    nodes
}

pub(crate) fn lose(app: &App, node: &str) {
    skein(app, &format!("chaos inject kill {node}")).expect_success();
    eventually("the node is removed", TIMEOUT, || {
        let result = skein(app, &format!("node remove {node} --yes"));
        if result.status.success() { Ok(()) } else { Err(result) }
    });
}

fn until_complete(app: &App, description: &str) -> Value {
    eventually("the release is complete", TIMEOUT, || {
        let latest = json_of(app, "releases")[0].take();
        if latest["status"] == "complete" && latest["description"] == description {
            Ok(latest)
        } else {
            Err(latest)
        }
    })
}

#[test]
fn machines_without_volumes_outlive_their_servers() {
    require!(root);
    let app = shop("iad,lhr:2");
    app.write("fly.toml", "app = 'shop'\nprimary_region = 'lhr'\nbuild.image = 'skein/hello'\nhttp_service.internal_port = 8080");
    deploy(&app, "--ha").expect_success();
    assert_eq!(hosts(&app), ["lhr-1", "lhr-2"]);
    let first = app.cluster.machines("shop").remove(0);
    let id = json_string(&first["id"]);
    let standby = json_of(&app, &format!("machines clone {id} --standby-for {id}"));
    assert_ne!(standby["node"], first["node"]);
    skein(&app, &format!("machines destroy {} --force", json_string(&standby["id"]))).expect_success();

    skein(&app, "node drain lhr-1").expect_success();
    skein(&app, "node remove lhr-1 --yes").expect_success();
    assert_eq!(hosts(&app), ["lhr-2"; 2]);
    let id = app.cluster.machines_in("shop", "lhr").remove(0);
    let standby = skein(&app, &format!("machines clone {id} --standby-for {id}"));
    assert!(standby.stderr.contains("the standby shares the server lhr-2"), "{standby:?}");
    skein(&app, &format!("machines clone {id}")).expect_success();

    skein(&app, "node drain lhr-2").expect_success();
    skein(&app, "node remove lhr-2 --yes").expect_success();
    assert_eq!(skein(&app, "status -a shop").expect_success().matches("in lhr is missing").count(), 3);
    skein(&app, "orgs create zoo").expect_success();
    let stranger = json_string(&json_of(&app, "tokens create -o zoo")["token"]);
    let status = app.cluster.api("GET", "/skein/v1/status").with_token(&stranger).expect_success().json();
    assert_eq!(status["missing"], Value::Null);
    let tenant = json_string(&json_of(&app, "tokens create -o personal")["token"]);
    let replace =
        app.cluster.api("POST", "/skein/v1/apps/shop/releases").body(r#"{"kind": "replace"}"#.to_owned());
    assert_eq!(replace.with_token(&tenant).reply().status, 403);

    let added = json_string(&json_of(&app, "node add --region lhr")["name"]);
    until_complete(&app, "replace missing Machines");
    assert_eq!(hosts(&app), [added.as_str(); 3]);
    assert!(!skein(&app, "status -a shop").expect_success().contains("missing"));
}

#[test]
fn volume_that_was_moved_and_then_lost_is_restored_and_not_replaced_by_an_empty_one() {
    require!(root);
    require!("busybox");
    let mut app = shop("iad,lhr,nrt,syd");
    app.add_site("1");
    app.write("fly.toml", fly_toml("shop", "[mounts]\nsource = 'data'\ndestination = '/data'"));
    deploy(&app, &format!("--regions syd --image {}", app.layout.name("1"))).expect_success();
    let machine = app.cluster.machines_in("shop", "syd").remove(0);
    app.skein(&["machines", "exec", &machine, "--", "sh", "-c", "echo 42 > /data/orders"]).expect_success();
    let store = app.directory.with_extension("store");
    let key = crate::backups::set_up(&app.cluster, store.to_str().unwrap(), &["--keep", "1"]);
    let backup = json_string(&json_of(&app, "backup create")["id"]);
    skein(&app, "node drain syd-1").expect_success();
    skein(&app, "node remove syd-1 --move-volumes --to nrt-1 --yes").expect_success();
    let volume = json_string(&json_of(&app, "volumes list")[0]["id"]);
    assert!(skein(&app, "backup volumes").expect_success().contains(&format!("moved, as {volume}")));

    lose(&app, "nrt-1");
    skein(&app, "backup create").expect_success();

    let restore = format!("backup restore --volume {volume} --key");
    assert!(skein(&app, "status -a shop").expect_success().contains(&restore));
    assert!(skein(&app, "volumes list").expect_success().contains(&restore));
    assert!(app.deploy("1").refused().contains(&restore));
    assert!(skein(&app, "scale count 1 --region iad").refused().contains(&restore));
    let stored = json_of(&app, &format!("backup volumes {backup} --key {key}"))[0].take();
    assert!(stored["is_lost"] == true && stored["machine"] == machine, "{stored}");

    let restored = json_of(&app, &format!("{restore} {key} --any-region"));
    assert!(restored["attachments"][0]["release"].is_u64(), "{restored}");
    assert_eq!(app.exec("cat /data/orders").expect_success(), "42\n");
    assert_eq!(
        json_of(&app, "status -a shop")["missing"],
        serde_json::json!({"machines": [], "volumes": []})
    );
}

#[test]
fn migration_outlasts_its_driver_whose_node_then_runs_only_the_new_version() {
    require!(root);
    let app = shop("iad,lhr,nrt");
    app.write("work.sh", "echo $FLY_REGION-$VERSION >> starts; exec sleep 600");
    app.write(
        "migrate.sh",
        "echo begun >> migration; until [ -e go ]; do sleep 0.1; done; echo done >> migration",
    );
    app.write("fly.toml", "app = 'shop'\nprimary_region = 'lhr'\nprocesses.app = 'sh work.sh'\ndeploy.release_command = 'sh migrate.sh'");
    let read = |name: &str| std::fs::read_to_string(app.directory.join(name));
    deploy(&app, "--regions iad,lhr -e VERSION=1 --skip-release-command").expect_success();
    deploy(&app, "-e VERSION=2 --detach").expect_success();
    eventually("the migration runs", TIMEOUT, || read("migration"));

    app.cluster.kill("iad-1");
    eventually("another node drives the release", TIMEOUT, || {
        let release = app.cluster.api_at("lhr-1", "GET", "/skein/v1/apps/shop/releases/2").reply().text();
        if release.contains("continues the release") { Ok(()) } else { Err(release) }
    });
    app.write("go", "");
    until_complete(&app, "deploy");
    assert_eq!(read("migration").unwrap(), "begun\ndone\n");

    app.write("starts", "");
    skein(&app, "node restart iad-1").expect_success();
    let starts = eventually("the Machine starts", TIMEOUT, || {
        Some(read("starts").unwrap()).filter(|text| !text.is_empty()).ok_or("no start")
    });
    assert_eq!(starts, "iad-2\n");
}

#[test]
fn standby_stops_for_a_replacement_and_status_tells_how_to_spread_machines() {
    require!(root);
    let app = shop("iad,lhr:2");
    app.write("fly.toml", "app = 'shop'\nprimary_region = 'lhr'\nbuild.image = 'skein/hello'\nhttp_service.internal_port = 8080");
    deploy(&app, "--ha").expect_success();
    let watched =
        app.cluster.machines("shop").into_iter().find(|machine| machine["node"] == "lhr-1").unwrap();
    let watched = json_string(&watched["id"]);
    let standby = json_of(&app, &format!("machines clone {watched} --region iad --standby-for {watched}"));
    let standby = format!("/v1/apps/shop/machines/{}", json_string(&standby["id"]));
    let until_standby_is = |state: &str| {
        eventually(state, TIMEOUT, || {
            let machine = app.cluster.api("GET", &standby).expect_success().json();
            if machine["state"] == state { Ok(()) } else { Err(machine) }
        });
    };
    skein(&app, "chaos inject kill lhr-1").expect_success();
    until_standby_is("started");

    skein(&app, "node remove lhr-1 --yes").expect_success();
    until_complete(&app, "replace missing Machines");

    until_standby_is("stopped");
    assert_eq!(hosts(&app), ["iad-1", "lhr-2", "lhr-2"]);
    assert!(!skein(&app, "status -a shop").expect_success().contains("share the server"));

    let added = json_string(&json_of(&app, "node add --region lhr")["name"]);
    let status = app.sh("skein node check 2>&1").expect_success();
    let advice = status.lines().find(|line| line.contains("share the server lhr-2")).expect(&status);
    assert!(skein(&app, "status -a shop").expect_success().contains(advice));
    app.sh(advice.split('`').nth(1).unwrap()).expect_success();
    assert!(hosts(&app).contains(&added) && hosts(&app).len() == 3);
    assert!(!skein(&app, "status -a shop").expect_success().contains("share the server"));
}
