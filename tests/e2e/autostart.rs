//! Tests of autostop and autostart: idle Machines stop, and the next request starts them.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::cluster::{SKEIN, json_string};
use crate::support::{Cluster, Reply, Request, SetOnDrop, TIMEOUT, eventually};
use crate::udp::{ECHO, client, deploy_echo, responder};

/// Deploys an app with these service settings and returns the id of its first Machine.
fn deploy(cluster: &Cluster, name: &str, settings: &str, regions: &str) -> String {
    let config = cluster.environment.path().join(format!("{name}.toml"));
    std::fs::write(
        &config,
        format!(
            "app = \"{name}\"\nprimary_region = \"iad\"\n[build]\nimage = \"skein/hello\"\n[http_service]\n{settings}"
        ),
    )
    .unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap(), "--regions", regions]).expect_success();
    cluster.machines(name)[0]["id"].as_str().unwrap().to_owned()
}

fn state(cluster: &Cluster, app: &str, id: &str) -> String {
    let machines = cluster.machines(app);
    json_string(&machines.iter().find(|machine| machine["id"] == id).unwrap()["state"])
}

#[test]
fn idle_machine_stops_and_the_next_request_starts_it() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let id = deploy(&cluster, "sleepy", "auto_stop_machines = \"stop\"\n", "iad");
    let near = cluster.dedicated_endpoint("sleepy", "iad-1");
    let far = cluster.dedicated_endpoint("sleepy", "lhr-1");
    assert_eq!(Request::get(near, "/").expect_success().field("machine"), id);
    let wait_until_stopped = || {
        eventually("the idle Machine stops", TIMEOUT * 2, || match state(&cluster, "sleepy", &id) {
            state if state == "stopped" => Ok(()),
            state => Err(state),
        });
    };
    wait_until_stopped();
    assert_eq!(
        Request::get(near, "/").expect_success().field("machine"),
        id,
        "the request starts the Machine"
    );
    assert_eq!(state(&cluster, "sleepy", &id), "started");
    wait_until_stopped();
    let answer = Request::get(far, "/").expect_success();
    assert_eq!((answer.field("machine"), answer.field("edge_region")), (id, "lhr".to_owned()));
}

#[test]
fn request_to_a_stopped_machine_is_refused_without_autostart() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let id = deploy(&cluster, "manual", "auto_start_machines = false\n", "iad");
    let edge = cluster.dedicated_endpoint("manual", "iad-1");
    cluster.skein(&["machines", "stop", &id]).expect_success();
    eventually("the request is refused", TIMEOUT, || match Request::get(edge, "/").send() {
        Ok(reply) if reply.status == 503 => {
            let code = reply.header("skein-error").map(str::to_owned);
            assert_eq!((code.as_deref(), reply.header("retry-after").is_some()), (Some("PR01"), true));
            Ok(())
        }
        other => Err(format!("{other:?}")),
    });
    assert_eq!(state(&cluster, "manual", &id), "stopped");
    // The Machine can still be started by command.
    cluster.skein(&["machines", "start", &id]).expect_success();
    eventually("the Machine serves", TIMEOUT, || match Request::get(edge, "/").send() {
        Ok(reply) if reply.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// One edge is on the Machine's node. The other is in a distant region and learns of changes later.
#[test]
fn no_request_fails_while_the_only_machine_restarts_or_is_updated() {
    let cluster = Cluster::up(&["--regions", "iad,nrt", "--latency", "real", "--no-demo"]);
    let id = deploy(&cluster, "alone", "", "iad");
    let edges = ["iad-1", "nrt-1"].map(|node| cluster.dedicated_endpoint("alone", node));
    let path = cluster.environment.path().join("alone.toml");
    let toml = std::fs::read_to_string(&path).unwrap();
    let stopped = &AtomicBool::new(false);
    let results = std::thread::scope(|scope| {
        let clients = edges.map(|edge| scope.spawn(move || send_requests_until(stopped, edge)));
        let stop_clients = SetOnDrop(stopped);
        let wait_until_served =
            || edges.iter().for_each(|edge| drop(Request::get(*edge, "/").timeout(TIMEOUT).expect_success()));
        for _ in 0..5 {
            cluster.skein(&["machines", "restart", &id]).expect_success();
            wait_until_served();
        }
        for version in 0..3 {
            std::fs::write(&path, format!("{toml}[env]\nVERSION = \"{version}\"\n")).unwrap();
            cluster.skein(&["deploy", "-c", path.to_str().unwrap(), "--regions", "iad"]).expect_success();
            wait_until_served();
        }
        drop(stop_clients);
        clients.map(|client| client.join().unwrap())
    });
    for (requests, failed) in results {
        assert!(requests > 8, "clients send requests all the time");
        assert!(failed.is_empty(), "{} of {requests}: {:#?}", failed.len(), failed[0]);
    }
}

#[test]
fn requests_wait_while_the_node_of_the_only_machine_restarts() {
    let cluster = Cluster::up(&["--regions", "iad,nrt", "--latency", "real", "--no-demo"]);
    deploy(&cluster, "alone", "", "iad");
    let edge = cluster.dedicated_endpoint("alone", "nrt-1");
    Request::get(edge, "/").timeout(TIMEOUT).expect_success();
    let stopped = &AtomicBool::new(false);
    let (requests, failed) = std::thread::scope(|scope| {
        let client = scope.spawn(move || send_requests_until(stopped, edge));
        let stop_client = SetOnDrop(stopped);
        for _ in 0..2 {
            cluster.skein(&["node", "restart", "iad-1"]).expect_success();
            Request::get(edge, "/").timeout(TIMEOUT).expect_success();
        }
        drop(stop_client);
        client.join().unwrap()
    });
    assert!(requests >= 2, "one request waited for each restart");
    assert!(failed.is_empty(), "{} of {requests}: {:#?}", failed.len(), failed[0]);

    // A request that waited at the node's own edge would hold up the drain, and with it all the others.
    cluster.skein(&["node", "drain", "iad-1"]).expect_success();
    let at_own_edge = Request::get(cluster.dedicated_endpoint("alone", "iad-1"), "/").timeout(TIMEOUT / 2);
    assert_eq!(at_own_edge.send().unwrap().status, 503);
}

/// Sends one request after another until `stopped` is set. Returns the number of requests and the results of
/// those that failed.
fn send_requests_until(stopped: &AtomicBool, edge: SocketAddr) -> (usize, Vec<io::Result<Reply>>) {
    let mut requests = 0;
    let mut failed = Vec::new();
    while !stopped.load(Ordering::Relaxed) {
        requests += 1;
        match Request::get(edge, "/").timeout(TIMEOUT).send() {
            Ok(reply) if reply.status == 200 => {}
            other => failed.push(other),
        }
    }
    (requests, failed)
}

#[test]
fn requests_at_every_edge_wait_for_a_slow_machine_start() {
    let cluster = Cluster::up(&["--regions", "iad:2", "--no-demo"]);
    let config = cluster.environment.path().join("slow.toml");
    // The start takes longer than the edge waits for a Machine that has become unhealthy.
    let script = "sleep 4; exec \"$0\" hello";
    std::fs::write(&config, "app = \"slow\"\nprimary_region = \"iad\"\n[http_service]\n").unwrap();
    let config = config.to_str().unwrap();
    cluster.skein(&["deploy", "-c", config, "--", "sh", "-c", script, SKEIN]).expect_success();
    let id = json_string(&cluster.machines("slow")[0]["id"]);
    for round in ["deployed", "restarted"] {
        if round == "restarted" {
            cluster.skein(&["machines", "restart", &id]).expect_success();
        }
        let clients: Vec<_> = ["iad-1", "iad-2"]
            .map(|node| cluster.dedicated_endpoint("slow", node))
            .map(|edge| std::thread::spawn(move || Request::get(edge, "/").timeout(TIMEOUT).reply()))
            .into();
        for client in clients {
            let reply = client.join().unwrap();
            assert_eq!(reply.status, 200, "{round}: {reply:?}");
        }
    }
}

/// The time between two checks for idle Machines, after [`shorten_rounds_of_autostop`].
const ROUND: Duration = Duration::from_secs(3);

/// Restarts `iad-1` with the new setting.
fn shorten_rounds_of_autostop(cluster: &Cluster) {
    let file = cluster.data_dir("iad-1").join("node.toml");
    let mut config: toml::Table = std::fs::read_to_string(&file).unwrap().parse().unwrap();
    config["autostop_interval_ms"] = i64::try_from(ROUND.as_millis()).unwrap().into();
    std::fs::write(&file, config.to_string()).unwrap();
    cluster.skein(&["node", "restart", "iad-1"]).expect_success();
}

#[test]
fn datagrams_start_a_machine_and_keep_it_running() {
    require!("python3");
    let cluster = Cluster::up(&["--regions", "iad", "--isolation", "portable", "--no-demo"]);
    shorten_rounds_of_autostop(&cluster);
    let endpoint = deploy_echo(&cluster, "iad", "")[0];
    let config = cluster.environment.path().join("echo/fly.toml");
    let autostop = "auto_stop_machines = \"stop\"\nauto_start_machines = true\n[[services.ports]]";
    std::fs::write(
        &config,
        std::fs::read_to_string(&config).unwrap().replace("[[services.ports]]", autostop),
    )
    .unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap(), "--", "python3", "-c", ECHO]).expect_success();
    let machine = || cluster.machines("echo").remove(0);
    eventually("the idle Machine stops", TIMEOUT * 2, || {
        Some(machine()).filter(|machine| machine["state"] != "stopped").map_or(Ok(()), Err)
    });
    responder(&client(endpoint));
    let started = machine();
    let since = crate::support::now();
    // Five queries a second, for longer than two rounds of autostop.
    while crate::support::now() - since < ROUND * 2 + Duration::from_secs(2) {
        responder(&client(endpoint));
        std::thread::sleep(Duration::from_millis(200));
    }
    assert_eq!(machine()["events"], started["events"], "the Machine has not stopped");
}
