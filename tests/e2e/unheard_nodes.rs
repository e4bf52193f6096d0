//! Tests of decisions about another node of which gossip says nothing, or nothing new.

use std::fs;

use serde_json::json;

use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::node::Node;
use crate::support::{Cluster, TIMEOUT, eventually};

#[test]
fn machine_and_volume_of_an_unheard_node_are_not_taken_for_absent() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    cluster.skein(&["apps", "create", "shop"]).expect_success();
    let volume = cluster.skein_json(&["volumes", "create", "data", "-a", "shop", "-r", "lhr", "--json"]);
    let id = json_string(&volume["id"]);
    let create = |name: &str, region: &str, mounts| {
        let config = json!({"init": {"exec": ["sleep", "1000"]}, "mounts": mounts});
        let body = json!({"name": name, "region": region, "skip_launch": true, "config": config});
        cluster.api("POST", "/v1/apps/shop/machines").body(body.to_string()).reply()
    };
    let machine = json_string(&create("db", "lhr", json!([{"volume": id, "path": "/data"}])).json()["id"]);
    let machine = format!("/v1/apps/shop/machines/{machine}");
    let volume = format!("/v1/apps/shop/volumes/{id}");
    let file = cluster.data_dir("lhr-1").join("volumes").join(&id).join("db");
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(&file, "only copy").unwrap();

    cluster.kill("lhr-1");
    cluster.skein(&["node", "restart", "iad-1"]).expect_success();

    for reply in [
        cluster.api("DELETE", &volume).reply(),
        cluster.api("GET", &machine).reply(),
        create("db", "iad", json!([])),
    ] {
        assert!(reply.status == 503 && reply.text().contains("lhr-1"), "{reply:?}");
    }
    let listed = cluster.skein(&["machines", "list", "-a", "shop"]);
    assert!(listed.status.success() && listed.stderr.contains("no answer from lhr-1"), "{}", listed.stderr);
    assert_eq!(create("", "iad", json!([])).status, 200, "a Machine without a name can be created");

    cluster.skein(&["node", "restart", "lhr-1"]).expect_success();
    let wait_for_status = |method: &str, path: &str, status: u16| {
        eventually(path, TIMEOUT, || match cluster.api(method, path).reply() {
            reply if reply.status == status => Ok(()),
            reply => Err(reply),
        });
    };
    wait_for_status("DELETE", &volume, 412);
    assert_eq!(fs::read_to_string(&file).unwrap(), "only copy");
    wait_for_status("GET", "/v1/apps/shop/machines/00000000000001", 404);
    wait_for_status("DELETE", &machine, 200);
    cluster.api("DELETE", &volume).expect_success();
    eventually("the files are removed", TIMEOUT, || if file.exists() { Err(&file) } else { Ok(()) });
}

#[test]
fn deferred_update_cannot_mount_the_volume_of_another_app() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let [own, foreign] = ["shop", "other"].map(|app| {
        cluster.skein(&["apps", "create", app]).expect_success();
        cluster.skein_json(&["volumes", "create", "data", "-a", app, "-r", "lhr", "--json"])["id"].clone()
    });
    let body = |mounts| {
        let config = json!({"init": {"exec": ["sleep", "1000"]}, "mounts": mounts});
        json!({"region": "lhr", "skip_launch": true, "config": config}).to_string()
    };
    let machine = cluster.api("POST", "/v1/apps/shop/machines").body(body(json!([]))).expect_success().json();
    cluster.kill("lhr-1");
    let path = format!("/v1/apps/shop/machines/{}?defer=true", json_string(&machine["id"]));
    let update = |volume| {
        cluster.api("POST", &path).body(body(json!([{"volume": volume, "path": "/data"}]))).reply().status
    };
    assert_eq!((update(foreign), update(own)), (422, 202));
}

#[test]
fn node_that_answers_is_not_removed_although_gossip_says_it_is_dead() {
    let environment = TestEnvironment::new();
    let [first_directory, second_directory] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let first = Node::start(&environment, first_directory.path(), "bootstrap = true");
    let token = first.call_as_operator("POST", "/skein/v1/join_tokens", json!({}));
    let join = format!("join = {}", token["token"]);
    let start_second = || Node::start_in(&environment, second_directory.path(), "lhr", &join);
    drop(start_second());
    eventually("the second node counts as dead", TIMEOUT, || {
        let nodes = first.call_as_operator("GET", "/skein/v1/nodes", json!({}));
        if nodes[1]["alive"] == false { Ok(()) } else { Err(nodes) }
    });
    first.call_as_operator("PUT", "/skein/v1/faults", json!({"frozen": true}));
    let second = start_second();
    eventually("the second node reaches the first", TIMEOUT, || {
        let reply = second
            .call(&first.operator, "POST", "/v1/apps")
            .body(r#"{"name":"shop","org_slug":"personal"}"#)
            .reply();
        if reply.status == 201 { Ok(()) } else { Err(reply) }
    });

    let refused = first.call(&first.operator, "DELETE", "/skein/v1/nodes/lhr-1").reply();
    assert!(refused.status == 409 && refused.text().contains("lhr-1 is alive"), "{refused:?}");
}
