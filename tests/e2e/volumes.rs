//! Tests of volumes and their snapshots.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::support::cluster::{User, json_string};
use crate::support::{Cluster, Request, TIMEOUT, eventually};

#[test]
fn attached_volume_cannot_be_shared_or_destroyed() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    cluster.skein(&["apps", "create", "shop"]).expect_success();
    let volume = cluster.skein_json(&["volumes", "create", "data", "-a", "shop", "-r", "lhr", "--json"]);
    let id = json_string(&volume["id"]);
    let machine = |region: &str| {
        let config =
            json!({"init": {"exec": ["sleep", "1000"]}, "mounts": [{"volume": id, "path": "/data"}]});
        let body = json!({"region": region, "config": config}).to_string();
        cluster.api("POST", "/v1/apps/shop/machines").body(body).reply()
    };
    let wrong_region = machine("iad");
    assert!(wrong_region.status == 422 && wrong_region.text().contains("lhr"), "{}", wrong_region.text());
    let created = machine("").json();
    assert_eq!(created["region"], "lhr", "a Machine is created on the node of its volume");
    let attached = cluster.api("GET", &format!("/v1/apps/shop/volumes/{id}")).expect_success().json();
    assert_eq!(attached["attached_machine_id"], created["id"]);
    let conflict = machine("lhr");
    assert!(
        conflict.status >= 400 && conflict.text().contains(&json_string(&created["id"])),
        "{}",
        conflict.text()
    );
    let refused = cluster.skein(&["volumes", "destroy", &id, "-a", "shop", "--yes"]).refused();
    assert!(refused.contains("attached to machine"), "{refused}");

    let files = cluster.data_dir("lhr-1").join("volumes").join(&id);
    eventually(
        "the volume's directory exists",
        TIMEOUT,
        || if files.exists() { Ok(()) } else { Err(&files) },
    );
    cluster.skein(&["machines", "destroy", "--force", &json_string(&created["id"])]).expect_success();
    cluster.skein(&["volumes", "destroy", &id, "-a", "shop", "--yes"]).expect_success();
    eventually("the files are removed", TIMEOUT, || if files.exists() { Err(&files) } else { Ok(()) });
    assert_eq!(cluster.skein_json(&["volumes", "list", "-a", "shop", "--json"]), json!([]));
}

#[test]
fn snapshot_is_consistent_and_can_be_restored_as_a_volume() {
    require!(root);
    let cluster = Cluster::up_as_user(User::Root, &["--regions", "iad,lhr", "--no-demo"]);
    cluster.skein(&["apps", "create", "shop"]).expect_success();
    let volume = cluster.skein_json(&["volumes", "create", "data", "-a", "shop", "-r", "lhr", "--json"]);
    // The Machine writes two files one after the other, so at any time their numbers differ by 1 at most.
    let script = "cd /data; i=0; while :; do i=$((i+1)); echo $i > a; echo $i > b; done";
    let mounts = json!([{"volume": volume["id"], "path": "/data"}]);
    let body = json!({"config": {"init": {"exec": ["sh", "-c", script]}, "mounts": mounts}}).to_string();
    let machine = cluster.api("POST", "/v1/apps/shop/machines").body(body).expect_success().json();
    let directory = cluster.data_dir("lhr-1").join("volumes");
    let number = |volume: &str, file: &str| -> Result<u64, String> {
        let text =
            fs::read_to_string(directory.join(volume).join(file)).map_err(|error| error.to_string())?;
        text.trim().parse().map_err(|_| format!("{file}: {text:?}"))
    };
    let id = json_string(&volume["id"]);
    eventually("the Machine writes", TIMEOUT, || number(&id, "b"));

    let snapshot = cluster.skein_json(&["volumes", "snapshots", "create", &id, "-a", "shop", "--json"]);
    assert_eq!(snapshot["status"], "created");
    let from = number(&id, "a").unwrap_or_default();
    eventually("the Machine continues to write", TIMEOUT, || match number(&id, "a") {
        Ok(now) if now > from + 100 => Ok(()),
        other => Err(other),
    });
    let listed = cluster.skein_json(&["volumes", "snapshots", "list", &id, "-a", "shop", "--json"]);
    assert_eq!(listed, json!([snapshot]));

    let snapshot = json_string(&snapshot["id"]);
    let create = ["volumes", "create", "back", "-a", "shop", "--snapshot-id", &snapshot, "--json"];
    let restored = cluster.skein_json(&create);
    assert_eq!((&restored["region"], &restored["name"]), (&json!("lhr"), &json!("back")));
    let forked = cluster.skein_json(&["volumes", "fork", &id, "-a", "shop", "--json"]);
    for copy in [&restored, &forked] {
        let copy = json_string(&copy["id"]);
        let read = |file| fs::read_to_string(directory.join(&copy).join(file)).unwrap();
        let a = read("a");
        let b = read("b");
        // A file is briefly empty while it is being written.
        if let (Ok(a), Ok(b)) = (a.trim().parse::<u64>(), b.trim().parse::<u64>()) {
            assert!(a == b || a == b + 1, "a is {a}, b is {b}");
        }
    }

    let unknown = json!({"name": "data", "snapshot_id": "vs_00000000000000000000000000"}).to_string();
    assert_eq!(cluster.api("POST", "/v1/apps/shop/volumes").body(unknown).reply().status, 404);

    cluster.skein(&["machines", "destroy", "--force", &json_string(&machine["id"])]).expect_success();
    cluster.skein(&["apps", "destroy", "shop"]).expect_success();
    let files = cluster.data_dir("lhr-1").join("snapshots").join(&snapshot);
    eventually("snapshots are removed with their app", TIMEOUT, || {
        if files.exists() { Err(&files) } else { Ok(()) }
    });
}

#[test]
fn snapshot_survives_a_clock_that_is_ahead() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let create_snapshot = |app: &str| {
        cluster.skein(&["apps", "create", app]).expect_success();
        let volume =
            json_string(&cluster.skein_json(&["volumes", "create", "data", "-a", app, "--json"])["id"]);
        let snapshot = cluster.skein_json(&["volumes", "snapshots", "create", &volume, "-a", app, "--json"]);
        cluster.data_dir("iad-1").join("snapshots").join(json_string(&snapshot["id"]))
    };
    let kept = create_snapshot("shop");
    let of_destroyed_app = create_snapshot("other");
    let fault = json!({"clock_ahead_ms": 6 * 24 * 3_600_000}).to_string();
    cluster.api("PUT", "/skein/v1/faults").body(fault).expect_success();

    // The removal of the newer snapshot shows that the node has looked at both.
    cluster.skein(&["apps", "destroy", "other"]).expect_success();
    eventually("the snapshot of the destroyed app is removed", TIMEOUT, || {
        if of_destroyed_app.exists() { Err(&of_destroyed_app) } else { Ok(()) }
    });
    assert!(kept.exists());
}

#[test]
fn app_that_was_created_with_a_clock_behind_is_destroyed_with_its_data() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let fault = json!({"clock_ahead_ms": -600_000}).to_string();
    cluster.api("PUT", "/skein/v1/faults").body(fault).expect_success();
    cluster.skein(&["apps", "create", "shop"]).expect_success();
    let volume = cluster.skein_json(&["volumes", "create", "data", "-a", "shop", "--json"]);
    let mounts = json!([{"volume": volume["id"], "path": "/data"}]);
    let body = json!({"skip_launch": true, "config": {"init": {"exec": ["true"]}, "mounts": mounts}});
    cluster.api("POST", "/v1/apps/shop/machines").body(body.to_string()).expect_success();
    let files = cluster.data_dir("iad-1").join("volumes").join(json_string(&volume["id"]));

    cluster.skein(&["apps", "destroy", "shop"]).expect_success();
    eventually("the Machine and the files are removed", TIMEOUT, || {
        let machines = cluster.api("GET", "/skein/v1/machines").expect_success().json();
        if machines == json!([]) && !files.exists() { Ok(()) } else { Err(machines) }
    });
}

/// Only tokens with access to a snapshot's app can read the snapshot's files.
#[test]
fn snapshot_of_another_organization_is_not_found() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    cluster.skein(&["apps", "create", "shop"]).expect_success();
    let volume = cluster.skein_json(&["volumes", "create", "data", "-a", "shop", "--json"]);
    let id = json_string(&volume["id"]);
    let snapshot = cluster.skein_json(&["volumes", "snapshots", "create", &id, "-a", "shop", "--json"]);
    cluster.skein(&["orgs", "create", "rivals"]).expect_success();
    cluster.skein(&["apps", "create", "copycat", "-o", "rivals"]).expect_success();
    let token = json_string(&cluster.skein_json(&["tokens", "create", "-o", "rivals", "--json"])["token"]);
    let create_as_other_org = |body: Value| {
        let api = cluster.up_output["api"]["url"].as_str().unwrap().trim_start_matches("http://");
        let request = Request::new("POST", api.parse().unwrap(), "/v1/apps/copycat/volumes");
        request.header("authorization", &format!("Bearer {token}")).body(body.to_string()).reply()
    };
    assert_eq!(create_as_other_org(json!({"name": "data"})).status, 200);
    assert_eq!(create_as_other_org(json!({"name": "data", "snapshot_id": snapshot["id"]})).status, 404);
    assert_eq!(create_as_other_org(json!({"name": "data", "source_volume_id": id})).status, 404);
}

/// The host's own file system is not changed by the mount.
#[test]
fn volume_can_be_mounted_where_the_host_has_no_directory() {
    require!(root);
    let cluster = Cluster::up_as_user(User::Root, &["--regions", "iad", "--no-demo"]);
    cluster.skein(&["apps", "create", "shop"]).expect_success();
    let volume = cluster.skein_json(&["volumes", "create", "data", "-a", "shop", "--json"]);
    let script =
        "echo kept > /var/lib/skein-test/deep/file; echo entries=$(ls /var/lib | wc -l); exec sleep 1000";
    let mounts = json!([{"volume": volume["id"], "path": "/var/lib/skein-test/deep"}]);
    let body = json!({"config": {"init": {"exec": ["sh", "-c", script]}, "mounts": mounts}}).to_string();
    let machine = cluster.api("POST", "/v1/apps/shop/machines").body(body).expect_success().json();
    let visible_entries: usize = eventually("the Machine has counted the entries", TIMEOUT, || {
        let log = cluster.skein(&["logs", "-a", "shop"]).expect_success();
        let count = log.lines().find_map(|line| line.rsplit_once("entries=")?.1.parse().ok());
        count.ok_or(log)
    });
    let file = cluster.data_dir("iad-1").join("volumes").join(json_string(&volume["id"])).join("file");
    assert_eq!(fs::read_to_string(&file).unwrap(), "kept\n");
    assert!(!Path::new("/var/lib/skein-test").exists());
    let entries = fs::read_dir("/var/lib").unwrap().count() + 1;
    assert!(
        visible_entries + 3 >= entries,
        "the Machine sees the entries of the host's directory: {visible_entries} of {entries}"
    );
    cluster.skein(&["machines", "destroy", "--force", &json_string(&machine["id"])]).expect_success();
}
