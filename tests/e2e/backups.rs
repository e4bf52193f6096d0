//! Backups in a directory, their restore into another cluster or the same, and volumes that move between nodes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::images::App;
use crate::support::cluster::{User, json_string};
use crate::support::images::{Layer, fly_toml};
use crate::support::process::run;
use crate::support::{Cluster, TIMEOUT, eventually};

fn up(regions: &str) -> Cluster {
    Cluster::up_as_user(User::Root, &["--regions", regions, "--no-demo"])
}

/// Creates the app `shop` with a secret, and a Machine in London whose volume has the file `orders`.
fn open_shop(cluster: &Cluster) -> (String, Value) {
    cluster.skein(&["apps", "create", "shop"]).expect_success();
    cluster.skein(&["secrets", "set", "GREETING=welcome", "-a", "shop"]).expect_success();
    let volume = json_string(
        &cluster.skein_json(&["volumes", "create", "data", "-a", "shop", "-r", "lhr", "--json"])["id"],
    );
    let exec = ["sh", "-c", "echo $GREETING; exec sleep 1000"];
    let config = json!({"init": {"exec": exec}, "mounts": [{"volume": volume, "path": "/data"}], "stop_config": {"signal": "SIGKILL"}});
    let machine = cluster
        .api("POST", "/v1/apps/shop/machines")
        .body(json!({"config": config}).to_string())
        .expect_success()
        .json();
    eventually("the Machine runs", TIMEOUT, || expect_greeting(cluster));
    let node = json_string(&machine["node"]);
    fs::write(orders(cluster, &node, &volume), "42 orders").unwrap();
    (volume, machine)
}

fn orders(cluster: &Cluster, node: &str, volume: &str) -> PathBuf {
    cluster.data_dir(node).join("volumes").join(volume).join("orders")
}

fn expect_greeting(cluster: &Cluster) -> Result<(), String> {
    let logs = cluster.skein(&["logs", "-a", "shop", "--no-tail"]).expect_success();
    if logs.contains("welcome") { Ok(()) } else { Err(logs) }
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

fn packs(store: &Path) -> Vec<PathBuf> {
    let mut files = files_below(store);
    files.retain(|file| file.ancestors().nth(2).is_some_and(|directory| directory.ends_with("data")));
    files
}

/// Sets backups up, and returns the file with their key.
pub(crate) fn set_up(cluster: &Cluster, store: &str, options: &[&str]) -> String {
    let result = cluster.skein(&[&["backup", "setup", "--to", store, "--node", "iad-1"], options].concat());
    let key = result
        .stderr
        .split_whitespace()
        .find(|word| word.contains(".key"))
        .map(|word| word.trim_end_matches('.').to_owned());
    result.expect_success();
    key.unwrap()
}

#[test]
fn only_a_whole_backup_with_its_key_is_restored_and_only_into_an_empty_cluster() {
    require!(root);
    let old = up("iad,lhr");
    let new = up("iad");
    let (volume, machine) = open_shop(&old);
    let token = old.skein(&["tokens", "create", "--app", "shop"]).expect_success();
    let directory = old.environment.path().join("store");
    let store = directory.to_str().unwrap();
    let key = set_up(&old, store, &[]);
    old.skein(&["backup", "create"]).expect_success();
    // The second backup has the volume of the first.
    old.kill("lhr-1");
    let gaps = eventually("the backup has gaps", TIMEOUT, || {
        Some(old.skein(&["backup", "create"])).filter(|result| !result.status.success()).ok_or(())
    });
    assert!(gaps.stderr.contains(&format!("volume {volume}: as in backup")), "{gaps:?}");
    assert!(old.skein(&["status"]).stderr.contains("the last attempt has failed"));
    for file in files_below(&directory) {
        let text = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
        assert!(
            !["orders", "GREETING", "shop"].iter().any(|word| text.contains(word)),
            "{file:?} is not encrypted"
        );
    }
    let restore = |cluster: &Cluster, key: &str| {
        cluster.skein(&["backup", "restore", "--from", store, "--key", key, "--any-region"])
    };

    let other_key = set_up(&new, new.environment.path().join("store").to_str().unwrap(), &[]);
    assert!(restore(&new, &other_key).refused().contains("needs the key"));
    let part = packs(&directory).remove(0);
    let whole = fs::read(&part).unwrap();
    let altered = [&whole[..50], &[!whole[50]], &whole[51..]].concat();
    for damaged in [&whole[..whole.len() - 1], &altered] {
        fs::write(&part, damaged).unwrap();
        assert!(restore(&new, &key).refused().contains("cut off or altered"));
        assert_eq!(new.skein_json(&["apps", "list", "--json"]), json!([]));
    }
    fs::write(&part, whole).unwrap();

    restore(&new, &key).expect_success();

    assert_eq!(fs::read_to_string(orders(&new, "iad-1", &volume)).unwrap(), "42 orders");
    assert_eq!(new.machines("shop")[0]["id"], machine["id"]);
    eventually("the Machine has its secret", TIMEOUT, || expect_greeting(&new));
    let mut as_job = new.environment.command();
    as_job
        .env("SKEIN_API_URL", json_string(&new.up_output["api"]["url"]))
        .env("SKEIN_API_TOKEN", token.trim());
    assert!(
        as_job.args(["volumes", "list", "-a", "shop"]).output().unwrap().status.success(),
        "tokens are restored"
    );
    assert!(restore(&new, &key).refused().contains("restore into a new cluster"));
}

#[test]
fn schedule_keeps_the_newest_backups_and_goes_on_after_the_store_was_down() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let directory = cluster.environment.path().join("store");
    set_up(&cluster, directory.to_str().unwrap(), &["--every", "1s", "--keep", "2"]);
    let ids = || {
        cluster
            .skein_json(&["backup", "list", "--json"])
            .as_array()
            .unwrap()
            .iter()
            .map(|backup| json_string(&backup["id"]))
            .collect::<Vec<_>>()
    };
    let first = eventually("there is a backup", TIMEOUT, || ids().first().cloned().ok_or(()));
    eventually("it is replaced by two newer ones", TIMEOUT, || {
        Some(ids()).filter(|ids| ids.len() == 2 && !ids.contains(&first)).ok_or(())
    });
    let is_failing = |expected: f64| {
        let failing = || {
            Some(cluster.metric_sum("iad-1", "skein_backup_failing"))
                .filter(|value| *value == expected)
                .ok_or(())
        };
        eventually("the metric follows the store", TIMEOUT, failing);
    };

    eventually("a file takes the place of the store", TIMEOUT, || {
        fs::remove_dir_all(&directory).and_then(|()| fs::write(&directory, ""))
    });
    is_failing(1.0);
    assert!(cluster.skein(&["status"]).stderr.contains("can't be used"));
    fs::remove_file(&directory).unwrap();
    is_failing(0.0);
}

#[test]
fn snapshot_is_restored_on_another_node_and_a_removed_node_hands_its_volumes_over() {
    require!(root);
    let cluster = up("iad,lhr");
    let (volume, machine) = open_shop(&cluster);
    let snapshot = json_string(
        &cluster.skein_json(&["volumes", "snapshots", "create", &volume, "-a", "shop", "--json"])["id"],
    );

    let copy = cluster.skein_json(&[
        "volumes",
        "create",
        "copy",
        "-a",
        "shop",
        "-r",
        "iad",
        "--snapshot-id",
        &snapshot,
        "--json",
    ]);

    assert_eq!(
        fs::read_to_string(orders(&cluster, "iad-1", &json_string(&copy["id"]))).unwrap(),
        "42 orders"
    );
    cluster.skein(&["apps", "create", "other"]).expect_success();
    let token = cluster.skein(&["tokens", "create", "--app", "other"]).expect_success();
    let mut stranger = cluster.environment.command();
    stranger
        .env("SKEIN_API_URL", json_string(&cluster.up_output["api"]["url"]))
        .env("SKEIN_API_TOKEN", token.trim());
    let refused = stranger
        .args(["volumes", "create", "copy", "-a", "other", "-r", "iad", "--snapshot-id", &snapshot])
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("snapshot not found"), "{refused:?}");

    cluster.skein(&["node", "drain", "lhr-1"]).expect_success();
    assert!(cluster.skein(&["node", "remove", "lhr-1"]).refused().contains("--move-volumes"));
    assert!(
        cluster
            .skein(&["node", "remove", "lhr-1", "--move-volumes", "--yes"])
            .refused()
            .contains("--to NODE")
    );
    cluster.skein(&["node", "remove", "lhr-1", "--move-volumes", "--to", "iad-1", "--yes"]).expect_success();

    let moved = cluster.machines("shop").remove(0);
    assert!(
        moved["id"] != machine["id"] && moved["node"] == "iad-1" && moved["state"] == "started",
        "{moved}"
    );
    let file = orders(&cluster, "iad-1", &json_string(&moved["config"]["mounts"][0]["volume"]));
    assert_eq!(fs::read_to_string(file).unwrap(), "42 orders");
    let data_dir = cluster.data_dir("iad-1");
    assert!(!data_dir.join("archives").exists(), "the files were streamed");
    for entry in fs::read_dir(data_dir.join("volumes")).unwrap() {
        let path = entry.unwrap().path();
        assert!(path.extension().is_none(), "a transfer has left {path:?}");
    }
}

#[test]
fn last_copy_of_a_lost_volume_stays_and_comes_back_only_with_the_key() {
    require!(root);
    let cluster = up("iad,lhr");
    let (volume, machine) = open_shop(&cluster);
    let spare = cluster.skein_json(&["volumes", "create", "spare", "-a", "shop", "-r", "lhr", "--json"]);
    let key = set_up(&cluster, cluster.environment.path().join("store").to_str().unwrap(), &["--keep", "1"]);
    let backups_after_two_more = || {
        cluster.skein(&["backup", "create"]).expect_success();
        cluster.skein(&["backup", "create"]).expect_success();
        cluster.skein_json(&["backup", "list", "--json"]).as_array().unwrap().len()
    };
    assert_eq!(backups_after_two_more(), 1);
    cluster.kill("lhr-1");
    let advice = eventually("the node is removed", TIMEOUT, || {
        let result = cluster.skein(&["node", "remove", "lhr-1", "--yes"]);
        if result.status.success() { Ok(result.stderr) } else { Err(result) }
    });
    assert!(
        advice.contains(&format!("skein backup restore --volume {volume} --key '{key}' --any-region")),
        "{advice}"
    );
    assert_eq!(backups_after_two_more(), 2);

    let restore =
        |options: &[&str]| cluster.skein(&[&["backup", "restore", "--volume", &volume], options].concat());
    assert!(restore(&["--any-region"]).refused().contains("--key"));
    assert!(restore(&["--key", &key]).refused().contains("--any-region"));
    restore(&["--key", &key, "--any-region"]).expect_success();

    let revived = cluster.machines("shop").remove(0);
    assert!(revived["id"] == machine["id"] && revived["state"] == "started", "{revived}");
    let copy = json_string(&revived["config"]["mounts"][0]["volume"]);
    assert_eq!(fs::read_to_string(orders(&cluster, "iad-1", &copy)).unwrap(), "42 orders");
    assert!(cluster.skein(&["backup", "list"]).stderr.contains("the only copy lies on the same server"));
    assert_eq!(backups_after_two_more(), 2, "the other volume is still lost");
    cluster.skein(&["backup", "forget", &copy, "--yes"]).refused();
    cluster.skein(&["backup", "forget", &json_string(&spare["id"]), "--yes"]).expect_success();
    assert_eq!(backups_after_two_more(), 1);
}

#[test]
fn damage_that_was_found_and_a_new_key_each_begin_a_new_repository() {
    require!(root);
    let cluster = up("iad,lhr");
    let (volume, _) = open_shop(&cluster);
    let store = cluster.environment.path().join("store");
    let old_key = set_up(&cluster, store.to_str().unwrap(), &[]);
    let back_up = || json_string(&cluster.skein_json(&["backup", "create", "--json"])["id"]);
    back_up();
    let pack = packs(&store).into_iter().min_by_key(|pack| pack.metadata().unwrap().len()).unwrap();
    fs::write(&pack, Vec::from_iter(fs::read(&pack).unwrap().into_iter().rev())).unwrap();

    let error = cluster.skein(&["backup", "verify"]).refused();
    assert!(error.contains(pack.file_name().unwrap().to_str().unwrap()), "{error}");
    let mended = back_up();
    cluster.skein(&["backup", "verify"]).expect_success();

    cluster.skein(&["backup", "setup", "--new-key"]).expect_success();
    back_up();
    assert_eq!(files_below(&store).iter().filter(|file| file.ends_with("seal.pem")).count(), 3);
    assert!(cluster.skein(&["backup", "restore", &mended, "--volume", &volume]).refused().contains("key"));
    cluster.skein(&["backup", "restore", &mended, "--volume", &volume, "--key", &old_key]).expect_success();
}

#[test]
fn restored_volume_overwrites_nothing_and_serves_once_it_is_attached() {
    require!(root);
    require!("busybox");
    let mut app = App::of(up("iad").into(), "shop");
    let command = ["sh", "-c", "[ ! -e /www/poison ] && exec httpd -f -p 8080 -h /www"];
    app.layout.add("1", json!({"Cmd": command}), &[&Layer::busybox().bytes()]);
    app.write(
        "fly.toml",
        fly_toml("shop", "[[restart]]\npolicy = 'never'\n[mounts]\nsource = 'data'\ndestination = '/www'"),
    );
    app.deploy("1").expect_success();
    set_up(&app.cluster, app.directory.with_extension("store").to_str().unwrap(), &[]);
    let machine = app.machine();
    let backups = ["echo -n monday > /www/index.html", "echo -n today > /www/index.html; touch /www/poison"]
        .map(|script| {
            app.exec(script).expect_success();
            json_string(&app.cluster.skein_json(&["backup", "create", "--json"])["id"])
        });

    let [good, poisoned] =
        backups.map(|id| app.cluster.skein_json(&["backup", "restore", &id, "-a", "shop", "--json"]));

    assert_eq!(app.page(), "today");
    app.skein(&["volumes", "attach", &json_string(&poisoned["copies"][0]["id"])]).refused();
    let in_use = app.skein(&["volumes", "attach", &json_string(&good["copies"][0]["original"])]).refused();
    assert!(in_use.contains("a Machine has it"), "{in_use}");
    let advice = json_string(&good["notes"][0]);
    app.skein(&Vec::from_iter(advice.split('`').nth(1).unwrap().split(' ').skip(1))).expect_success();
    assert_eq!(app.page(), "monday");
    assert_eq!(app.cluster.machines_in("shop", "iad"), [machine]);
    assert_eq!(
        app.cluster.skein_json(&["volumes", "list", "-a", "shop", "--json"]).as_array().unwrap().len(),
        3
    );
}

#[test]
fn owners_look_the_same_on_a_node_where_the_organization_has_other_ids() {
    require!(root);
    require!("busybox");
    let mut app = App::of(up("iad,lhr").into(), "shop");
    app.add_site("1");
    app.write("fly.toml", fly_toml("shop", "[mounts]\nsource = 'data'\ndestination = '/data'"));
    app.skein(&["orgs", "create", "acme"]).expect_success();
    let image = app.layout.name("1");
    app.skein(&["deploy", "-a", "first", "-o", "acme", "--regions", "iad", "--image", &image])
        .expect_success();
    app.skein(&["deploy", "--regions", "lhr", "--image", &image]).expect_success();
    let inside = |script: &str| {
        let machine = json_string(&app.cluster.machines("shop")[0]["id"]);
        app.skein(&["machines", "exec", &machine, "--", "sh", "-ec", script]).expect_success()
    };
    let ids = inside("mkdir /data/db; chown web:staff /data/db; cat /proc/self/uid_map");
    let key = set_up(&app.cluster, app.directory.with_extension("store").to_str().unwrap(), &[]);
    app.skein(&["backup", "create"]).expect_success();

    app.skein(&["node", "drain", "lhr-1"]).expect_success();
    app.skein(&["node", "remove", "lhr-1", "--move-volumes", "--to", "iad-1", "--yes"]).expect_success();

    assert_ne!(inside("cat /proc/self/uid_map"), ids);
    assert_eq!(inside("stat -c %U:%G /data/db; rmdir /data/db"), "web:staff\n");
    let restored = app.cluster.skein_json(&["backup", "restore", "-a", "shop", "--key", &key, "--json"]);
    let copy = json_string(&restored["copies"][0]["id"]);
    app.skein(&["volumes", "attach", &copy, "--machine", &app.machine()]).expect_success();
    assert_eq!(inside("stat -c %U:%G /data/db"), "web:staff\n");
}

#[test]
fn backup_of_the_third_release_is_restored_whole_and_by_app() {
    require!(root);
    let cluster = up("iad");
    let directory = cluster.environment.path();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/backups/level-3.tar.gz");
    run(Command::new("tar").args(["xzf", archive, "-C"]).arg(directory), TIMEOUT).expect_success();
    let [store, key] = ["store", "backup.key"].map(|name| directory.join(name).display().to_string());

    for words in [&["verify"][..], &["restore"], &["restore", "--app", "shop"]] {
        cluster.skein(&[&["backup"], words, &["--from", &store, "--key", &key]].concat()).expect_success();
    }

    eventually("the Machine has its secret", TIMEOUT, || expect_greeting(&cluster));
    let volumes = cluster.skein_json(&["volumes", "list", "-a", "shop", "--json"]);
    let read =
        |volume: &Value| fs::read_to_string(orders(&cluster, "iad-1", &json_string(&volume["id"]))).unwrap();
    assert_eq!(Vec::from_iter(volumes.as_array().unwrap().iter().map(read)), ["42 orders"; 2]);
}
