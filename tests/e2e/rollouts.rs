//! Ordinary mistakes, which must not take an app down or off its data.

use serde_json::json;

use crate::images::App;
use crate::releases::{config, deploy, json_of, server, under_load, versions};
use crate::support::cluster::{COMMAND_TIMEOUT, json_string};
use crate::support::process::run;
use crate::support::{Cluster, Request, TIMEOUT, eventually};

#[test]
fn bad_secret_fails_no_request_and_a_rollback_keeps_the_good_one() {
    require!(root);
    let app = server(App::new("keyed"));
    deploy(&app, "-e VERSION=1").expect_success();
    deploy(&app, "-e VERSION=2").expect_success();
    under_load(&app, 20, || {
        app.skein(&["secrets", "set", "KEY=good"]).expect_success();
        let before = json_of(&app, "secrets list");
        let error = app.skein(&["secrets", "set", "KEY=bad", "FAULT=at-once"]).refused();
        assert!(error.contains("no database") && error.contains("previous values"), "{error}");
        assert_eq!(json_of(&app, "secrets list"), before);
    });
    app.skein(&["releases", "rollback"]).expect_success();
    assert_eq!(app.page(), "1good");
}

#[test]
fn failing_app_gets_its_secrets_one_by_one_after_its_restarts_are_used_up() {
    require!(root);
    let app = server(App::new("needy"));
    app.write("fly.toml", config("needy", "[[restart]]\npolicy = \"on-failure\"\nretries = 1"));
    app.skein(&["deploy", "-e", "NEEDS=DATABASE KEY"]).refused();
    assert_eq!(app.cluster.machines("needy")[0]["state"], "stopped");

    let first = app.skein(&["secrets", "set", "DATABASE=db"]);
    assert!(first.status.success() && first.stderr.contains("warning: as before"), "{first:?}");
    app.skein(&["secrets", "set", "KEY=key"]).expect_success();

    assert_eq!(app.cluster.machines("needy")[0]["state"], "started");
    assert_eq!(json_of(&app, "releases")[0]["is_current"], true);
}

#[test]
fn volume_leaves_its_machine_only_with_consent_and_returns_with_a_rollback() {
    require!(root);
    let app = server(App::new("stored"));
    let mount = |name: &str| {
        app.write(
            "fly.toml",
            config("stored", &format!("[mounts]\nsource = {name:?}\ndestination = \"/data\"")),
        )
    };
    mount("data");
    deploy(&app, "--copy").expect_success();
    app.exec("echo orders > /data/table").expect_success();
    let taken = format!("volume {} (data) is taken", json_string(&json_of(&app, "volumes list")[0]["id"]));

    mount("dta");
    assert!(deploy(&app, "--copy --dry-run").expect_success().contains(&taken));
    assert!(deploy(&app, "--copy").refused().contains(&taken));
    deploy(&app, "--copy --yes").expect_success();
    assert_eq!(app.exec("ls /data").expect_success(), "");

    assert!(app.skein(&["releases", "rollback"]).refused().contains("unattached"));
    app.skein(&["releases", "rollback", "--yes"]).expect_success();
    assert_eq!(app.exec("cat /data/table").expect_success(), "orders\n");
}

#[test]
fn failed_deploy_returns_to_the_machine_as_it_was_changed_by_hand() {
    require!(root);
    let app = server(App::new("tuned"));
    deploy(&app, "-e VERSION=1").expect_success();
    app.skein(&["machines", "update", &app.machine(), "-e", "KEY=by-hand", "--yes"]).expect_success();

    deploy(&app, "-e VERSION=2 -e FAULT=at-once --strategy immediate").refused();

    assert_eq!(app.page(), "1by-hand");
}

#[test]
fn deploy_reaches_what_was_named() {
    let app = App::of(Cluster::shared(&["--regions", "iad,lhr", "--no-demo"]), "named");
    app.write("fly.toml", "app = 'named'\nprimary_region = 'cdg'\nbuild.image = 'skein/hello'\nhttp_service.internal_port = 8080");
    let first = deploy(&app, "--regions iad,lhr -e VERSION=1");
    assert!(first.stderr.contains("no node is in the primary region cdg"), "{first:?}");
    assert!(deploy(&app, "--regions lhr --dry-run").stderr.contains("those in iad are updated too"));
    assert!(deploy(&app, "--exclude-regions lrh").refused().contains("lhr"));

    deploy(&app, "--only-regions lhr -e VERSION=2").expect_success();
    let staging = run(
        app.command(&["deploy", "--primary-region", "LHR"]).env("FLY_APP", "named-staging"),
        COMMAND_TIMEOUT,
    );

    assert!(staging.status.success() && staging.stderr.contains("FLY_APP names"), "{staging:?}");
    assert_eq!(app.cluster.machines("named-staging")[0]["config"]["env"]["PRIMARY_REGION"], "lhr");
    assert_eq!(versions(&app, 2), ["1", "2"].map(str::to_owned).into());
    assert!(app.skein(&["releases"]).expect_success().contains("partial, current"));
}

#[test]
fn cancel_ends_a_release_command_whose_output_is_shown_and_undoes_an_update() {
    require!(root);
    let app = server(App::new("regretted"));
    deploy(&app, "-e VERSION=1").expect_success();
    assert!(app.skein(&["releases", "cancel"]).refused().contains("no release"));
    app.write(
        "fly.toml",
        config("regretted", "[deploy]\nrelease_command = \"sh -c 'echo step $((1 + 1)); exec sleep 600'\""),
    );
    for (options, line) in
        [("", "  step 2"), (" --skip-release-command --strategy immediate -e FAULT=deaf", "is updated")]
    {
        let number = json_of(&app, &format!("deploy --detach -e VERSION=2{options}"))["release"].take();
        eventually("the release has come that far", TIMEOUT, || {
            let release = app
                .cluster
                .api("GET", &format!("/skein/v1/apps/regretted/releases/{number}"))
                .expect_success()
                .text();
            if release.contains(line) { Ok(()) } else { Err(release) }
        });
        assert_eq!(json_of(&app, "releases cancel")["status"], "rolled_back");
        assert_eq!(versions(&app, 1), ["1".to_owned()].into());
    }
}

#[test]
fn request_that_outlasts_the_kill_timeout_is_finished() {
    require!(root);
    let app = server(App::new("patient"));
    app.write(
        "fly.toml",
        format!("kill_timeout = \"1s\"\nkill_signal = \"SIGTERM\"\n{}", config("patient", "")),
    );
    deploy(&app, "--regions lhr:2 -e VERSION=1").expect_success();
    let edge = app.cluster.dedicated_endpoint("patient", "iad-1");
    let request = std::thread::spawn(move || {
        Request::post(edge, "/slow", "order").timeout(TIMEOUT).expect_success().text()
    });
    app.expect_log("slow request");
    deploy(&app, "-e VERSION=2").expect_success();
    assert_eq!(request.join().unwrap(), "1");
}

#[test]
fn only_releases_choose_ids_and_only_the_operator_moves_volumes() {
    let cluster = Cluster::shared(&["--regions", "iad,lhr", "--no-demo"]);
    cluster.skein(&["orgs", "create", "movers"]).expect_success();
    cluster.skein(&["apps", "create", "mover", "-o", "movers"]).expect_success();
    let token = cluster.skein(&["tokens", "create", "-o", "movers"]).expect_success();
    let post = |path: &str, body: serde_json::Value| cluster.api("POST", path).body(body.to_string());
    let machine =
        json!({"skein_id": "00000000000001", "skip_launch": true, "config": {"image": "skein/hello"}});
    let volume = post("/v1/apps/mover/volumes", json!({"name": "data"})).expect_success().field("id");

    assert_ne!(post("/v1/apps/mover/machines", machine).expect_success().field("id"), "00000000000001");
    assert_ne!(
        post("/v1/apps/mover/volumes", json!({"name": "data", "skein_id": volume}))
            .expect_success()
            .field("id"),
        volume
    );
    let moving =
        post("/skein/v1/apps/mover/releases", json!({"kind": "move", "from": "iad-1", "to": "lhr-1"}));
    assert_eq!(moving.with_token(token.trim()).reply().status, 403);
}

#[test]
fn every_task_tells_of_its_work_and_a_link_to_a_dead_node_is_failing() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    eventually("every task has succeeded", TIMEOUT, || {
        let tree = cluster.skein_json(&["node", "actors", "iad-1", "--json"]);
        let mut tasks = tree["supervisors"][0]["actors"].as_array().unwrap().clone();
        assert!(tasks.iter().any(|task| task["name"] == "controller"), "{tree}");
        tasks.retain(|task| task["kind"] == "task" && !task["progress"]["last_success_ago_ms"].is_u64());
        if tasks.is_empty() { Ok(()) } else { Err(tasks) }
    });
    cluster.kill("lhr-1");
    eventually("the link is failing", TIMEOUT, || {
        let table = cluster.skein(&["node", "actors", "iad-1"]).expect_success();
        let is_failing =
            |line: &str| ["link to", "failing", "last error", "lhr-1"].iter().all(|text| line.contains(text));
        if table.lines().any(is_failing) { Ok(()) } else { Err(table) }
    });
}
