//! The successor of a move or a restore is the same Machine to its app.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::scope;

use serde_json::{Value, json};

use crate::images::App;
use crate::support::cluster::{User, json_string};
use crate::support::images::{Layer, fly_toml};
use crate::support::{Cluster, Request, TIMEOUT, eventually};

const MOUNTS: &str = "[mounts]\nsource = 'data'\ndestination = '/data'";

/// Waits for the list of members, which know each other by the names of their first Machines.
const ETCD: &str = r#"until [ -e /data/members ]; do sleep 0.2; done
exec /usr/bin/etcd --name $(hostname) --data-dir /data/etcd --initial-cluster $(cat /data/members) \
    --listen-peer-urls http://[::]:2380 --initial-advertise-peer-urls http://$(hostname).vm.store.internal:2380 \
    --listen-client-urls http://0.0.0.0:8080 --advertise-client-urls http://$(hostname).vm.store.internal:8080 \
    --enable-v2 --election-timeout 2000"#;

fn app(name: &'static str, regions: &str) -> App {
    let args = ["--regions", regions, "--no-demo", "--latency", "none"];
    App::of(Cluster::up_as_user(User::Root, &args).into(), name)
}

/// An app with one Machine and its volume.
fn shop(regions: &str) -> App {
    let mut app = app("shop", regions);
    app.add_site("1");
    app.write("fly.toml", fly_toml("shop", MOUNTS));
    app.deploy("1").expect_success();
    app
}

#[track_caller]
fn inside(app: &App, machine: &Value, script: &str) -> String {
    app.skein(&["machines", "exec", &json_string(&machine["id"]), "--", "sh", "-ec", script]).expect_success()
}

fn mark_as_primary(app: &App, id: &str) {
    let path = format!("/v1/apps/shop/machines/{id}/metadata/role");
    let reply = app.cluster.api("POST", &path).body(json!({"value": "primary"}).to_string()).reply();
    assert_eq!(reply.status, 204);
}

/// Moves the app's only Machine to the other node of iad. Returns the successor, and what the command has said.
fn move_over(app: &App) -> (Value, String) {
    let machine = app.cluster.machines("shop").remove(0);
    let to = if machine["node"] == "iad-1" { "iad-2" } else { "iad-1" };
    let said = app
        .sh(&format!("skein machines move {} --to {to} 2>&1", json_string(&machine["id"])))
        .expect_success();
    (app.cluster.machines("shop").remove(0), said)
}

#[test]
fn successor_inherits_names_policies_and_egress_and_its_clone_does_not() {
    require!(root);
    require!("busybox");
    let app = shop("iad:2");
    let first = app.cluster.machines("shop").remove(0);
    let id = json_string(&first["id"]);
    mark_as_primary(&app, &id);
    app.sh(&format!("skein machines egress-ip allocate {id}")).expect_success();
    let policy = json!({
        "name": "closed",
        "selector": {"machines": [{"id": id}]},
        "rules": [{"action": "allow", "direction": "ingress", "ports": [{"protocol": "tcp", "port": 1}]}],
    });
    let created = app.cluster.api("POST", "/v1/apps/shop/network_policies").body(policy.to_string()).reply();
    assert_eq!(created.status, 201, "{}", created.text());

    let (second, said) = move_over(&app);
    assert!(said.contains("FLY_MACHINE_ID changes"), "{said}");
    assert_eq!(second["config"]["metadata"]["role"], "primary");
    move_over(&app);
    app.sh(&format!("skein deploy -e VERSION=2 --image {}", app.layout.name("1"))).expect_success();

    let last = app.cluster.machines("shop").remove(0);
    let last_id = json_string(&last["id"]);
    assert_eq!(last["name"], first["name"]);
    assert_eq!(inside(&app, &last, "echo $(hostname) $FLY_MACHINE_ID"), format!("{id} {last_id}\n"));
    let pairs = app.sh("skein machines egress-ip list --json").expect_success();
    assert!(pairs.contains(&last_id) && !pairs.contains(&id), "{pairs}");

    let clone = app.sh(&format!("skein machines clone {last_id} --json")).expect_success();
    let clone: Value = serde_json::from_str(&clone).unwrap();
    assert_eq!(inside(&app, &clone, "hostname").trim(), clone["id"]);
    for earlier in [&first, &second] {
        let name = format!("{}.vm.shop.internal", json_string(&earlier["id"]));
        assert_eq!(app.cluster.skein_json(&["dig", &name, "--json"])["answers"], json!([last["private_ip"]]));
    }
    let reaches = |from: &Value, to: &Value| {
        let address = json_string(&to["private_ip"]);
        inside(&app, from, &format!("timeout 2 wget -qO- http://[{address}]:8080/ || true")) == "1"
    };
    assert!(reaches(&last, &clone) && !reaches(&clone, &last));
}

#[test]
fn requests_wait_for_a_successor_and_start_one_that_was_stopped() {
    require!(root);
    require!("busybox");
    let app = shop("iad:2,lhr");
    let edges = ["iad-1", "iad-2", "lhr-1"].map(|node| app.cluster.dedicated_endpoint("shop", node));
    let has_moved = AtomicBool::new(false);

    scope(|scope| {
        for edge in edges {
            let has_moved = &has_moved;
            scope.spawn(move || {
                while !has_moved.load(Ordering::Relaxed) {
                    assert_eq!(Request::get(edge, "/").expect_success().text(), "1");
                }
            });
        }
        let moved = scope.spawn(|| move_over(&app)).join();
        has_moved.store(true, Ordering::Relaxed);
        moved.unwrap();
    });

    app.sh(&format!("skein machines stop {}", app.machine())).expect_success();
    assert_eq!(move_over(&app).0["state"], "stopped");
    assert_eq!(app.page(), "1");
}

#[test]
fn restore_gives_the_lost_machine_its_names_and_names_a_volume_without_a_backup() {
    require!(root);
    require!("busybox");
    let mut app = app("shop", "iad,lhr:2");
    app.add_site("1");
    app.write("fly.toml", fly_toml("shop", MOUNTS));
    app.sh(&format!("skein deploy --regions lhr --image {}", app.layout.name("1"))).expect_success();
    let lost = app.cluster.machines("shop").remove(0);
    let [id, node] = ["id", "node"].map(|key| json_string(&lost[key]));
    mark_as_primary(&app, &id);
    inside(&app, &lost, "echo 42 > /data/orders");
    let key =
        crate::backups::set_up(&app.cluster, app.directory.with_extension("store").to_str().unwrap(), &[]);
    app.sh(&format!(
        "skein backup create; skein scale count 1 --region iad; skein volumes create scratch --node {node}"
    ))
    .expect_success();
    let sibling = app.machine();
    crate::replaced_servers::lose(&app, &node);
    assert!(app.sh("skein status -a shop").expect_success().contains("is newer than the last backup"));

    let result = app.sh(&format!("skein backup restore --app shop --key {key}"));

    let said = &result.stderr;
    assert_eq!(result.status.code(), Some(1), "{said}");
    assert!(said.contains("If scratch can't be restored") && !said.contains(&sibling), "{said}");
    let restored =
        app.cluster.machines("shop").into_iter().find(|machine| machine["region"] == "lhr").unwrap();
    assert_eq!(inside(&app, &restored, "hostname; cat /data/orders"), format!("{id}\n42\n"));
    assert_eq!(
        (&restored["name"], &restored["config"]["metadata"]["role"]),
        (&lost["name"], &json!("primary"))
    );
    assert_eq!(app.machine(), sibling);
}

#[test]
fn etcd_keeps_its_quorum_and_its_keys_while_all_its_servers_are_replaced() {
    require!(root);
    require!("busybox", "etcd");
    let mut app = app("store", "iad:3");
    let layers = [Layer::busybox().bytes(), Layer::new().installed(&["/usr/bin/etcd"]).bytes()];
    app.layout.add("1", json!({"Cmd": ["sh", "-c", ETCD]}), &[&layers[0], &layers[1]]);
    app.write("fly.toml", format!("app = 'store'\nkill_signal = 'SIGTERM'\n{MOUNTS}"));
    app.sh(&format!("skein deploy --regions iad,iad,iad --image {}", app.layout.name("1"))).expect_success();
    let members = app.cluster.machines("store");
    let peer = |member: &Value| format!("{0}=http://{0}.vm.store.internal:2380", json_string(&member["id"]));
    let peers = Vec::from_iter(members.iter().map(peer)).join(",");
    for member in &members {
        inside(&app, member, &format!("echo {peers} > /data/new; mv /data/new /data/members"));
    }
    // A key of the second API is created by a POST, which BusyBox can send.
    let write_through_each = |value: &str| {
        for member in app.cluster.machines("store") {
            let id = json_string(&member["id"]);
            let url = "http://127.0.0.1:8080/v2/keys/orders";
            eventually("the member has a quorum", TIMEOUT, || {
                let result =
                    app.sh(&format!("skein machines exec {id} -- wget -qO- --post-data value={value} {url}"));
                if result.status.success() { Ok(()) } else { Err(result) }
            });
        }
    };
    write_through_each("at-first");

    for node in ["iad-1", "iad-2", "iad-3"] {
        app.sh(&format!("skein node add --region iad; skein node remove {node} --move-volumes --yes"))
            .expect_success();
        write_through_each(&format!("without-{node}"));
    }

    let successors = app.cluster.machines("store");
    assert_eq!(successors.len(), 3);
    for successor in successors {
        assert!(members.iter().all(|member| member["id"] != successor["id"]));
        let keys = inside(&app, &successor, "wget -qO- 'http://127.0.0.1:8080/v2/keys/orders?quorum=true'");
        for value in ["at-first", "without-iad-1", "without-iad-2", "without-iad-3"] {
            assert!(keys.matches(value).count() >= 3, "{keys}");
        }
    }
}
