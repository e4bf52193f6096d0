//! Tests of nodes that are down for a while or lost for good: how they are removed, how a cluster recovers
//! from the loss of its cluster store, and what becomes of the Machines on them.

use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::support::cluster::json_string;
use crate::support::process::pids_with_env;
use crate::support::{Cluster, TIMEOUT, eventually};

/// Waits until no process of the app's Machines is left and no node lists a Machine without an app.
#[track_caller]
fn wait_until_app_is_removed(cluster: &Cluster, app: &str) {
    eventually("the app's Machines are gone", TIMEOUT, || {
        let processes = pids_with_env("FLY_APP_NAME", app);
        let machines = cluster.api("GET", "/skein/v1/machines").expect_success().json();
        let orphans: Vec<_> = machines.as_array().unwrap().iter().filter(|m| m["app"].is_null()).collect();
        if processes.is_empty() && orphans.is_empty() {
            Ok(())
        } else {
            Err(format!("{processes:?} {orphans:?}"))
        }
    });
}

#[test]
fn machines_are_removed_when_their_app_is_destroyed() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);

    // Given: clients that create Machines on both nodes continuously while the app is deleted.
    cluster.skein(&["apps", "create", "short-lived"]).expect_success();
    let created = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for region in ["iad", "lhr", "iad", "lhr"] {
            let cluster = &cluster;
            let created = &created;
            scope.spawn(move || {
                let body = format!(r#"{{"region":"{region}","config":{{"image":"skein/hello"}}}}"#);
                let create = cluster.api("POST", "/v1/apps/short-lived/machines").body(body);
                let mut reply = create.reply();
                while reply.status == 200 {
                    created.fetch_add(1, Ordering::Relaxed);
                    reply = create.reply();
                }
                eprintln!("{region}: the last reply is {} {}", reply.status, reply.text());
            });
        }
        eventually("Machines are being created", TIMEOUT, || match created.load(Ordering::Relaxed) {
            count @ 0..8 => Err(count),
            _ => Ok(()),
        });
        cluster.skein(&["apps", "destroy", "short-lived"]).expect_success();
    });
    wait_until_app_is_removed(&cluster, "short-lived");

    // Given: a node that is down while an app with a Machine on that node is deleted. No other cluster on this host
    // has an app of that name.
    cluster.skein(&["apps", "create", "left-behind"]).expect_success();
    cluster
        .skein(&["machines", "run", "-a", "left-behind", "--region", "lhr", "--", "sleep", "3600"])
        .expect_success();
    cluster.kill("lhr-1");
    cluster.skein(&["apps", "destroy", "left-behind"]).expect_success();
    cluster.skein(&["node", "restart", "lhr-1"]).expect_success();
    wait_until_app_is_removed(&cluster, "left-behind");
}

#[test]
fn lost_node_can_be_removed_and_cannot_return() {
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt"]);
    let lost_machines = cluster.machines_in("hello", "nrt");
    cluster.kill("nrt-1");

    // Only the operator can remove a node. The command needs the full name and a confirmation.
    let token = json_string(&cluster.skein_json(&["tokens", "create", "-o", "personal", "--json"])["token"]);
    let request = cluster.api("DELETE", "/skein/v1/nodes/nrt-1").with_token(&token);
    assert_eq!(request.reply().status, 403);
    let unconfirmed = cluster.skein(&["node", "remove", "nrt-1"]).refused();
    assert!(unconfirmed.contains("--yes") && unconfirmed.contains(&lost_machines[0]), "{unconfirmed}");
    let unknown = cluster.skein(&["node", "remove", "nrt", "--yes"]).refused();
    assert!(unknown.contains("there is no node nrt") && unknown.contains("nrt-1"), "{unknown}");
    let alive = cluster.skein(&["node", "remove", "lhr-1", "--yes"]).refused();
    assert!(alive.contains("skein node drain lhr-1"), "{alive}");

    eventually("the lost node is removed", TIMEOUT, || {
        let result = cluster.skein(&["node", "remove", "nrt-1", "--yes"]);
        if result.status.success() { Ok(()) } else { Err(result.stderr) }
    });
    assert_eq!(cluster.machines("hello").len(), 2);
    assert!(!cluster.skein(&["node", "list"]).expect_success().contains("nrt-1"));
    cluster.skein(&["apps", "create", "later"]).expect_success();

    assert!(cluster.skein(&["node", "restart", "nrt-1"]).refused().contains("there is no node"));

    // The removed node starts again with all its files.
    let config = cluster.data_dir("nrt-1").join("node.toml");
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("exit_with_stdin = true", "")).unwrap();
    let refused = cluster.environment.run(&["node", "run", "--config", config.to_str().unwrap()]).refused();
    assert!(refused.contains("nrt-1 was removed from the cluster"), "{refused}");
    assert!(pids_with_env("FLY_MACHINE_ID", &lost_machines[0]).is_empty(), "its Machine does not run again");
}

#[test]
fn machines_of_a_removed_node_get_their_stop_signal() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let [running, stopped] = ["running", "stopped"].map(|name| cluster.environment.path().join(name));
    let script =
        format!("trap 'touch {stopped:?}; exit' INT; touch {running:?}; while :; do sleep 0.05; done");
    cluster.skein(&["apps", "create", "database"]).expect_success();
    cluster
        .skein(&["machines", "run", "-a", "database", "-r", "lhr", "--", "sh", "-c", &script])
        .expect_success();
    eventually("the Machine runs", TIMEOUT, || running.metadata());

    cluster.skein(&["node", "drain", "lhr-1"]).expect_success();
    assert!(!stopped.exists());
    cluster.skein(&["node", "remove", "lhr-1", "--yes"]).expect_success();
    eventually("the Machine has handled its signal", TIMEOUT, || stopped.metadata());
}

#[test]
fn drained_leader_can_be_removed() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let leader = || {
        let nodes = cluster.skein_json(&["node", "list", "--json"]);
        let leader = nodes.as_array().unwrap().iter().find(|node| node["registry"] == "leader");
        leader.map(|node| json_string(&node["name"])).ok_or(nodes.to_string())
    };
    let old_leader = eventually("the cluster store has a leader", TIMEOUT, leader);
    let remaining_node = if old_leader == "iad-1" { "lhr-1" } else { "iad-1" };

    cluster.skein(&["node", "drain", &old_leader]).expect_success();
    cluster.skein(&["node", "remove", &old_leader, "--yes"]).expect_success();
    eventually("the remaining node accepts writes", TIMEOUT, || {
        let result = cluster.skein(&["apps", "create", "after-removal"]);
        if result.status.success() { Ok(()) } else { Err(result.stderr) }
    });
    assert_eq!(leader().as_deref(), Ok(remaining_node));
}

#[test]
fn two_node_cluster_recovers_from_the_loss_of_its_only_voter() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    cluster.kill("iad-1");
    let refused = cluster.skein(&["apps", "create", "too-early"]).refused();
    assert!(refused.contains("skein node recover"), "{refused}");

    let data_dir = cluster.data_dir("lhr-1");
    let recover = |more: &[&str]| {
        let args = ["node", "recover", "--data-dir", data_dir.to_str().unwrap()];
        cluster.skein(&[&args[..], more].concat())
    };
    let running = recover(&["--yes"]).refused();
    assert!(running.contains("another node runs in this data directory"), "{running}");
    let running = recover(&["--machines", "--yes"]).refused();
    assert!(running.contains("lhr-1 runs"), "{running}");
    cluster.kill("lhr-1");
    let unconfirmed = recover(&[]).refused();
    assert!(
        unconfirmed.contains("--yes")
            && unconfirmed.contains("removed for good")
            && unconfirmed.contains("iad-1"),
        "{unconfirmed}"
    );
    recover(&["--yes"]).expect_success();

    cluster.skein(&["node", "restart", "lhr-1"]).expect_success();
    cluster.skein(&["apps", "create", "after"]).expect_success();
    assert_eq!(
        cluster.wait_for_app("hello", "lhr-1").field("region"),
        "lhr",
        "the Machines of the node serve again"
    );
    let token = std::fs::read_to_string(data_dir.join("operator.token")).unwrap();
    assert_eq!(cluster.api("GET", "/skein/v1/status").with_token(&token).reply().status, 200);
    let refused = cluster.skein(&["node", "restart", "iad-1"]).refused();
    assert!(refused.contains("iad-1 was removed from the cluster"), "{refused}");
}

#[test]
fn deploy_to_an_unreachable_node_completes_when_the_node_returns() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let config = cluster.environment.path().join("fly.toml");
    let deploy = |version: &str, regions: &str| {
        let toml = format!(
            "app = \"shop\"\nprimary_region = \"iad\"\n[build]\nimage = \"skein/hello\"\n[env]\nVERSION = \"{version}\"\n"
        );
        std::fs::write(&config, toml).unwrap();
        cluster.skein_json(&["deploy", "-c", config.to_str().unwrap(), "--regions", regions, "--json"])
    };
    assert_eq!(deploy("1", "iad,lhr,lhr")["skipped"], serde_json::json!([]));
    let [updated, destroyed] = cluster.machines_in("shop", "lhr").try_into().unwrap();
    cluster.kill("lhr-1");

    cluster.skein(&["machines", "destroy", "--force", &destroyed]).expect_success();
    assert_eq!(
        cluster.machines_in("shop", "lhr"),
        std::slice::from_ref(&updated),
        "a destroyed Machine is no longer listed"
    );
    let skipped = deploy("2", "iad,lhr")["skipped"].clone();
    assert_eq!(skipped, serde_json::json!([{ "machine": updated, "node": "lhr-1", "deferred": true }]));

    cluster.skein(&["node", "restart", "lhr-1"]).expect_success();
    let deployed_in_lhr = || {
        let machines = cluster.machines("shop");
        let id_version_and_state = |machine: &serde_json::Value| {
            (
                json_string(&machine["id"]),
                json_string(&machine["config"]["env"]["VERSION"]),
                json_string(&machine["state"]),
            )
        };
        machines
            .iter()
            .filter(|machine| machine["region"] == "lhr")
            .map(id_version_and_state)
            .collect::<Vec<_>>()
    };
    eventually("the node has finished the deploy", TIMEOUT, || {
        let deployed = deployed_in_lhr();
        let pids = pids_with_env("FLY_MACHINE_ID", &destroyed);
        let expected = [(updated.clone(), "2".to_owned(), "started".to_owned())];
        if deployed == expected && pids.is_empty() { Ok(()) } else { Err(format!("{deployed:?} {pids:?}")) }
    });
}
