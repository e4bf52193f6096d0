//! Tests of Machines that run in their own Linux namespaces.

use std::fs;

use serde_json::json;

use crate::as_root_and_as_nobody;
use crate::support::cluster::{User, json_string};
use crate::support::process::pids_with_env;
use crate::support::{Cluster, TIMEOUT, eventually};

as_root_and_as_nobody! {
    each_machine_has_its_own_network_namespace
    exec_runs_in_the_namespaces_of_the_machine
    machine_cannot_read_cluster_files_or_gain_privileges
}

/// Where every user may open `/dev/net/tun`, as on most hosts, namespaces do not need root.
#[test]
fn unprivileged_user_gets_network_namespaces() {
    require!(root);
    let cluster = Cluster::up_as_user(User::Nobody, &["--regions", "iad"]);
    assert_eq!(cluster.get("hello", "iad-1", "/").field("region"), "iad");
    let pid = pids_with_env("FLY_MACHINE_ID", &cluster.machines_in("hello", "iad")[0])[0];
    assert_ne!(network_namespace(pid), network_namespace(std::process::id()));
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    assert!(status.contains("\nUid:\t65534\t65534\t65534\t65534"), "{status}");
}

fn network_namespace(pid: u32) -> String {
    let link = fs::read_link(format!("/proc/{pid}/ns/net"));
    link.unwrap_or_else(|error| panic!("process {pid}: {error}")).display().to_string()
}

fn each_machine_has_its_own_network_namespace(user: User) {
    require!(root);
    let cluster = Cluster::up_as_user(user, &["--regions", "iad,lhr"]);
    let doctor = cluster.skein_json(&["doctor", "--json"]);
    assert_eq!((&doctor["isolation"], &doctor["missing"]), (&json!("netns"), &json!(null)));
    let mut networks = vec![network_namespace(std::process::id())];
    for node in cluster.node_names() {
        assert_eq!(cluster.get("hello", &node, "/").field("region"), node[..3]);
        let id = &cluster.machines_in("hello", &node[..3])[0];
        let pids = pids_with_env("FLY_MACHINE_ID", id);
        assert!(!pids.is_empty());
        networks.push(network_namespace(pids[0]));
    }
    networks.sort();
    networks.dedup();
    assert_eq!(networks.len(), 3, "this host's and one per Machine: {networks:?}");
}

fn exec_runs_in_the_namespaces_of_the_machine(user: User) {
    require!(root);
    let cluster = Cluster::up_as_user(user, &["--regions", "iad,lhr"]);
    for region in ["iad", "lhr"] {
        let id = cluster.machines_in("hello", region)[0].clone();
        let script = "hostname; id -u; cat; echo oops >&2; exit 3";
        let output = cluster
            .skein_json(&["machines", "exec", &id, "--stdin", "hi", "--json", "--", "sh", "-c", script]);
        let expected = json!({
            "exit_code": 3, "exit_signal": 0, "stdout": format!("{id}\n65534\nhi"), "stderr": "oops\n",
        });
        assert_eq!(output, expected);
        let plain = cluster.skein(&["machines", "exec", &id, "--", "sh", "-c", "exit 4"]);
        assert_eq!(plain.status.code(), Some(4), "{plain:?}");
        let long = cluster.skein(&["machines", "exec", &id, "--", "sh", "-c", "yes | head -c 600000"]);
        assert_eq!(long.stdout.len(), 512 << 10);
        assert!(long.stderr.contains("more than 512 KiB to stdout"), "{}", long.stderr);
        let url = format!("/v1/apps/hello/machines/{id}/exec");
        let call = |body: serde_json::Value| {
            cluster
                .api("POST", &url)
                .header("content-type", "application/json")
                .body(body.to_string())
                .reply()
        };
        let reply = call(json!({"cmd": "echo 'a b'", "timeout": 10}));
        assert_eq!((reply.status, json_string(&reply.json()["stdout"])), (200, "a b\n".to_owned()));
        let machine_path = format!("/v1/apps/hello/machines/{id}");
        let listed = cluster.api("GET", &format!("{machine_path}/ps?sort_by=rss&order=desc")).reply().json();
        let listen_address = listed[0]["listen_sockets"][0]["address"].as_str().unwrap_or_default();
        assert!(
            listen_address.ends_with(":8080") && json_string(&listed[0]["command"]).contains("hello"),
            "{listed}"
        );
        assert_eq!(cluster.api("GET", &format!("{machine_path}/ps?sort_by=age")).reply().status, 400);
        // `exec` works while another client holds the Machine's lease; `stop` is refused.
        let lease = cluster
            .api("POST", &format!("{machine_path}/lease"))
            .body(r#"{"ttl": 60}"#.to_owned())
            .reply()
            .json();
        assert_eq!(call(json!({"cmd": "true"})).status, 200);
        assert_eq!(cluster.api("POST", &format!("{machine_path}/stop")).reply().status, 409);
        let nonce = json_string(&lease["data"]["nonce"]);
        let release =
            cluster.api("DELETE", &format!("{machine_path}/lease")).header("fly-machine-lease-nonce", &nonce);
        assert_eq!(release.reply().status, 200);
        let reply = call(json!({"cmd": "no-such-program"}));
        assert!(reply.status == 400 && reply.text().contains("no-such-program"), "{reply:?}");
        let reply = call(json!({"command": ["sleep", "1000"], "timeout": 1}));
        assert_eq!(reply.status, 408, "{reply:?}");
        eventually("the command is killed after its timeout", TIMEOUT, || {
            let line = |pid: &u32| fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let processes = pids_with_env("FLY_MACHINE_ID", &id);
            if processes.iter().any(|pid| line(pid).starts_with(b"sleep")) { Err(processes) } else { Ok(()) }
        });
    }
    let id = cluster.machines_in("hello", "iad")[0].clone();
    cluster.skein(&["machines", "stop", &id]).expect_success();
    assert!(cluster.skein(&["machines", "exec", &id, "--", "true"]).refused().contains("not started"));
}

fn machine_cannot_read_cluster_files_or_gain_privileges(user: User) {
    require!(root);
    let cluster = Cluster::up_as_user(user, &["--regions", "iad,lhr"]);
    // The Machine runs as the user of the nodes, who owns the cluster's files.
    let own_user = match user {
        User::Root => "root",
        User::WithSubordinateIds => "5",
        User::Nobody => "65534",
    };
    let run = [
        "machine", "run", "-a", "hello", "--region", "iad", "--user", own_user, "--json", "--", "sleep",
        "1000",
    ];
    let machine = json_string(&cluster.skein_json(&run)["id"]);
    let inside = |script: &str| {
        let done = cluster.skein_json(&["machines", "exec", &machine, "--json", "--", "sh", "-c", script]);
        json_string(&done["stdout"])
    };
    let state = cluster.environment.path().join("state").join(cluster.name());
    let token = cluster.data_dir("iad-1").join("operator.token");
    assert!(state.join("cluster.json").exists() && token.starts_with(&state) && token.exists());
    let look = format!("ls -A {0}; cat {0}/cluster.json {1}", state.display(), token.display());
    assert_eq!(inside(&look), "");
    assert_eq!(inside("grep NoNewPrivs /proc/self/status"), "NoNewPrivs:\t1\n");
    // The socket of the app's API lies in the cluster's directory and must still be reachable.
    let machines = inside("curl -s -m 60 --unix-socket /.fly/api http://flaps/v1/apps/hello/machines");
    assert!(machines.contains(&machine), "{machines}");
}
