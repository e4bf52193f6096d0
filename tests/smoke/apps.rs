//! Apps and their Machines: releases, secrets, the Machines API, autostart, volumes and tokens.

use serde_json::json;

use crate::clusters::{deploy, three_regions, two_regions};
use crate::support::cluster::json_string;
use crate::support::{Cluster, TIMEOUT, eventually};

/// Runs a line in the app's first Machine, and returns its output.
#[track_caller]
fn run_in(cluster: &Cluster, app: &str, line: &str) -> String {
    let id = json_string(&cluster.machines(app)[0]["id"]);
    cluster.skein(&["machines", "exec", "-a", app, &id, "--", "sh", "-c", line]).expect_success()
}

#[test]
fn deploy_changes_the_app_and_a_rollback_brings_the_earlier_release_back() {
    let cluster = two_regions();
    deploy(&cluster, "colours", "lhr", "[env]\nCOLOUR = 'red'");
    deploy(&cluster, "colours", "lhr", "[env]\nCOLOUR = 'blue'");
    assert_eq!(run_in(&cluster, "colours", "echo $COLOUR"), "blue\n");

    cluster.skein(&["releases", "rollback", "-a", "colours"]).expect_success();

    assert_eq!(run_in(&cluster, "colours", "echo $COLOUR"), "red\n");
    assert_eq!(cluster.get("colours", "iad-1", "/").field("region"), "lhr");
}

#[test]
fn secret_reaches_the_machine_and_is_not_listed() {
    let cluster = two_regions();
    deploy(&cluster, "vault", "iad", "");

    cluster.skein(&["secrets", "set", "-a", "vault", "PASSWORD=swordfish"]).expect_success();

    assert_eq!(run_in(&cluster, "vault", "echo $PASSWORD"), "swordfish\n");
    let list = cluster.skein(&["secrets", "list", "-a", "vault"]).expect_success();
    assert!(list.contains("PASSWORD") && !list.contains("swordfish"), "{list}");
}

#[test]
fn machines_api_creates_stops_and_destroys_a_machine_whose_output_is_in_the_log() {
    let cluster = two_regions();
    cluster.skein(&["apps", "create", "jobs"]).expect_success();
    let exec = ["sh", "-c", "echo working in $FLY_REGION; exec sleep 600"];
    let body = json!({"region": "lhr", "config": {"init": {"exec": exec}}}).to_string();

    let id = cluster.api("POST", "/v1/apps/jobs/machines").body(body).expect_success().field("id");

    let machine = format!("/v1/apps/jobs/machines/{id}");
    eventually("the log has the Machine's output", TIMEOUT, || {
        let log = cluster.skein(&["logs", "-a", "jobs", "--no-tail"]).expect_success();
        if log.contains("working in lhr") { Ok(()) } else { Err(log) }
    });
    cluster.api("POST", &format!("{machine}/stop")).expect_success();
    cluster.api("GET", &format!("{machine}/wait?state=stopped")).expect_success();
    cluster.api("DELETE", &machine).expect_success();
    assert_eq!(cluster.api("GET", "/v1/apps/jobs/machines").expect_success().json(), json!([]));
}

#[test]
fn request_starts_a_stopped_machine() {
    let cluster = two_regions();
    deploy(&cluster, "sleepy", "lhr", "auto_start_machines = true");
    let id = json_string(&cluster.machines("sleepy")[0]["id"]);
    cluster.skein(&["machines", "stop", "-a", "sleepy", &id]).expect_success();

    assert_eq!(cluster.get("sleepy", "iad-1", "/").field("machine"), id);
}

#[test]
fn volume_keeps_its_files_over_a_deploy() {
    let cluster = three_regions();
    let mount = "[mounts]\nsource = 'data'\ndestination = '/data'\n";
    // A Machine without namespaces gets the directory in a variable.
    let note = "${SKEIN_MOUNT_DATA:-/data}/note";
    deploy(&cluster, "notes", "iad", mount);
    run_in(&cluster, "notes", &format!("echo kept > {note}"));

    deploy(&cluster, "notes", "iad", &format!("{mount}[env]\nVERSION = '2'"));

    assert_eq!(run_in(&cluster, "notes", &format!("echo $VERSION; cat {note}")), "2\nkept\n");
}

#[test]
fn token_opens_only_the_apps_of_its_organization() {
    let cluster = two_regions();
    cluster.skein(&["orgs", "create", "acme"]).expect_success();
    cluster.skein(&["apps", "create", "anvils", "--org", "acme"]).expect_success();
    let token = json_string(&cluster.skein_json(&["tokens", "create", "-o", "acme", "--json"])["token"]);
    let status = |app: &str, token: &str| {
        cluster.api("GET", &format!("/v1/apps/{app}/machines")).with_token(token).reply().status
    };

    assert_eq!(status("anvils", &token), 200);
    assert_eq!(status("hello", &token), 404);
    assert_eq!(status("anvils", "skt_wrong"), 401);
}
