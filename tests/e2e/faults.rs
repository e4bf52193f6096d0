//! Tests of node failures, Machine crashes, failing health checks and partitions, and of the recovery.

use std::cell::Cell;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::net::UdpSocket;
use std::path::Path;

use serde_json::Value;
use skein_clock::unix_ms;

use crate::support::cluster::json_string;
use crate::support::process::{pids_with_env, signal};
use crate::support::tls::{client_trusting, send_over_tls, shared_endpoint};
use crate::support::{Cluster, Request, TIMEOUT, eventually};

/// Returns the region that answers a request with `fly-prefer-region: lhr`, or the error.
fn answering_region(endpoint: std::net::SocketAddr) -> Result<String, String> {
    let reply = Request::get(endpoint, "/").header("fly-prefer-region", "lhr").send();
    let reply = reply.map_err(|error| error.to_string())?;
    if reply.status == 200 { Ok(reply.field("region")) } else { Err(format!("{reply:?}")) }
}

#[test]
fn killed_node_gets_no_requests_and_restarts_with_its_machines() {
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real"]);
    let edges = [cluster.dedicated_endpoint("hello", "iad-1"), cluster.dedicated_endpoint("hello", "nrt-1")];
    let before = cluster.machines_in("hello", "lhr");
    let orphans = pids_with_env("FLY_MACHINE_ID", &before[0]);
    assert!(!orphans.is_empty());
    assert_eq!(answering_region(edges[0]), Ok("lhr".into()));

    cluster.kill("lhr-1");
    for edge in edges {
        eventually("the other nodes serve the requests", TIMEOUT, || match answering_region(edge) {
            Ok(region) if region != "lhr" => Ok(()),
            other => Err(other),
        });
        for _ in 0..20 {
            assert!(
                answering_region(edge).is_ok_and(|region| region != "lhr"),
                "a dead node gets no further requests"
            );
        }
    }
    eventually("the Machines of the dead node end", TIMEOUT, || {
        let processes = pids_with_env("FLY_MACHINE_ID", &before[0]);
        if processes.is_empty() { Ok(()) } else { Err(processes) }
    });
    let machines = cluster.machines("hello");
    let lost = machines
        .iter()
        .find(|machine| machine["id"] == *before[0])
        .expect("the unreachable Machine is still listed");
    assert_eq!(lost["host_status"], "unreachable", "{lost}");

    cluster.skein(&["node", "restart", "lhr-1"]).expect_success();
    eventually("the Machine of the restarted node answers", TIMEOUT, || match answering_region(edges[0]) {
        Ok(region) if region == "lhr" => Ok(()),
        other => Err(other),
    });
    assert_eq!(cluster.machines_in("hello", "lhr"), before, "the same Machine, not a new one");
}

#[test]
fn frozen_node_gets_no_requests_until_it_resumes() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let edge = cluster.dedicated_endpoint("hello", "iad-1");
    let pid = cluster.pid("lhr-1");
    signal(pid, "STOP");
    eventually("the other node serves the requests", TIMEOUT, || match answering_region(edge) {
        Ok(region) if region == "iad" => Ok(()),
        other => Err(other),
    });
    signal(pid, "CONT");
    eventually("the resumed node gets requests again", TIMEOUT, || match answering_region(edge) {
        Ok(region) if region == "lhr" => Ok(()),
        other => Err(other),
    });
}

#[test]
fn crashed_machine_is_restarted() {
    let cluster = Cluster::up(&["--regions", "iad"]);
    let endpoint = cluster.dedicated_endpoint("hello", "iad-1");
    let id = cluster.machines_in("hello", "iad")[0].clone();
    let before = pids_with_env("FLY_MACHINE_ID", &id);
    let crash = Request::post(endpoint, "/crash", "").reply();
    assert!(crash.status >= 500, "the app sends no response: {crash:?}");
    eventually("the restarted Machine answers", TIMEOUT, || match Request::get(endpoint, "/").send() {
        Ok(reply) if reply.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(cluster.machines_in("hello", "iad"), std::slice::from_ref(&id), "the same Machine");
    let after = pids_with_env("FLY_MACHINE_ID", &id);
    assert!(after.iter().any(|pid| !before.contains(pid)), "a new process: {before:?}, {after:?}");
}

#[test]
fn machine_gets_requests_only_while_its_health_check_passes() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let config = cluster.environment.path().join("fly.toml");
    std::fs::write(
        &config,
        "app = \"checked\"\nprimary_region = \"iad\"\n[build]\nimage = \"skein/hello\"\n[http_service]\n\
         auto_start_machines = false\n[[http_service.checks]]\ninterval = \"1s\"\ntimeout = \"1s\"\n\
         grace_period = \"1s\"\npath = \"/health\"\n",
    )
    .unwrap();
    let config = config.to_str().unwrap();
    cluster.skein(&["deploy", "-c", config, "--regions", "iad,lhr"]).expect_success();
    let edge = cluster.dedicated_endpoint("checked", "lhr-1");
    let region = || {
        let reply = Request::get(edge, "/").send().map_err(|error| error.to_string())?;
        if reply.status == 200 { Ok(reply.field("region")) } else { Err(format!("{reply:?}")) }
    };
    let wait_for_region = |expected: &str| {
        eventually(&format!("{expected} answers"), TIMEOUT, || match region() {
            Ok(region) if region == expected => Ok(()),
            other => Err(other),
        });
    };
    wait_for_region("lhr");
    Request::post(edge, "/health?fail=true", "").expect_success();
    wait_for_region("iad");
    // The proxy sends no requests to the unhealthy Machine, so the test connects to the Machine's own port.
    let lhr = cluster.machines_in("checked", "lhr")[0].clone();
    let process = pids_with_env("FLY_MACHINE_ID", &lhr);
    let port = process.iter().find_map(|pid| environment(*pid, "PORT")).expect("portable mode sets PORT");
    let machine_address = format!("127.0.0.1:{port}").parse().unwrap();
    Request::post(machine_address, "/health?fail=false", "").expect_success();
    wait_for_region("lhr");
}

/// Returns an environment variable of a process.
fn environment(pid: u32, name: &str) -> Option<String> {
    let bytes = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
    let prefix = format!("{name}=");
    bytes
        .split(|byte| *byte == 0)
        .find_map(|pair| std::str::from_utf8(pair).ok()?.strip_prefix(&prefix).map(str::to_owned))
}

#[test]
fn injected_partition_is_listed_and_can_be_healed() {
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real"]);
    let edge = cluster.dedicated_endpoint("hello", "iad-1");
    cluster.skein(&["chaos", "inject", "partition", "iad", "lhr"]).expect_success();
    eventually("the edge uses only the Machines that it reaches", TIMEOUT, || match answering_region(edge) {
        Ok(region) if region != "lhr" => Ok(()),
        other => Err(other),
    });
    let list = cluster.skein_json(&["chaos", "list", "--json"]);
    assert!(list.to_string().contains("partition"), "{list}");
    cluster.skein(&["chaos", "heal"]).expect_success();
    eventually("the Machine in lhr gets requests again", TIMEOUT, || match answering_region(edge) {
        Ok(region) if region == "lhr" => Ok(()),
        other => Err(other),
    });
    assert_eq!(json_string(&cluster.get("hello", "lhr-1", "/").json()["region"]), "lhr");
}

#[test]
fn nodes_restart_on_either_side_of_a_partition() {
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt"]);
    let living_nodes = |observer: &str| -> Vec<String> {
        let nodes = cluster.api_at(observer, "GET", "/skein/v1/nodes").reply().json();
        let alive = nodes.as_array().unwrap().iter().filter(|node| node["alive"] == true);
        let mut names: Vec<String> = alive.map(|node| json_string(&node["name"])).collect();
        names.sort();
        names
    };
    let wait_for_partition = || {
        eventually("iad-1 sees only its own side", TIMEOUT, || match living_nodes("iad-1") {
            names if names == ["iad-1", "lhr-1"] => Ok(()),
            names => Err(names),
        });
    };
    cluster.skein(&["chaos", "inject", "partition", "nrt"]).expect_success();
    wait_for_partition();

    cluster.skein(&["chaos", "inject", "restart", "lhr-1"]).expect_success();
    assert!(living_nodes("iad-1").contains(&"lhr-1".to_owned()));
    assert_eq!(cluster.get("hello", "lhr-1", "/").status, 200);
    cluster.skein(&["chaos", "inject", "restart", "nrt-1"]).expect_success();
    wait_for_partition();

    // Without the partition, a restart waits for all nodes again.
    cluster.skein(&["chaos", "heal"]).expect_success();
    cluster.skein(&["chaos", "inject", "restart", "lhr-1"]).expect_success();
    assert_eq!(living_nodes("lhr-1"), ["iad-1", "lhr-1", "nrt-1"]);
}

#[test]
fn apps_and_machines_survive_a_kill_of_all_nodes() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    cluster.skein(&["apps", "create", "kept"]).expect_success();
    let ids = cluster.machines_in("hello", "lhr");
    for node in cluster.node_names() {
        cluster.kill(&node);
        // The rest of the gossip state is only in memory and is lost with the process.
        std::fs::remove_file(cluster.data_dir(&node).join("generation.json")).unwrap();
    }
    for node in cluster.node_names() {
        cluster.skein(&["node", "restart", &node]).expect_success();
    }
    let apps = eventually("the API answers", TIMEOUT, || {
        let result = cluster.skein(&["apps", "list", "--json"]);
        if result.status.success() { Ok(result.stdout) } else { Err(result) }
    });
    assert!(apps.contains("kept"), "{apps}");
    assert_eq!(cluster.machines_in("hello", "lhr"), ids);
    let edge = cluster.dedicated_endpoint("hello", "iad-1");
    eventually("requests are served again", TIMEOUT, || match answering_region(edge) {
        Ok(region) if region == "lhr" => Ok(()),
        other => Err(other),
    });
}

/// Injects a fault, waits until `has_effect` returns `true`, heals the fault, and waits until it returns `false`.
/// The second value of `has_effect` is printed if that takes too long.
#[track_caller]
pub(crate) fn inject_and_heal(cluster: &Cluster, fault: &str, has_effect: impl Fn() -> (bool, Value)) {
    let wait_for = |expected: bool, description: &str| {
        eventually(&format!("{fault}: {description}"), TIMEOUT, || match has_effect() {
            (actual, _) if actual == expected => Ok(()),
            (_, state) => Err(state),
        });
    };
    wait_for(false, "no effect before it is injected");
    cluster
        .skein(&[&["chaos", "inject"][..], &fault.split(' ').collect::<Vec<_>>()].concat())
        .expect_success();
    wait_for(true, "an effect");
    cluster.skein(&["chaos", "heal"]).expect_success();
    wait_for(false, "no effect after it was healed");
}

/// Has the DNS server of a node ask an upstream server of this test, which knows no records. Restarts the node.
pub(crate) fn use_own_upstream(cluster: &Cluster, node: &str) {
    let upstream = UdpSocket::bind("127.0.0.1:0").unwrap();
    let config = cluster.data_dir(node).join("node.toml");
    let mut config = OpenOptions::new().append(true).open(config).unwrap();
    writeln!(config, "[dns]\nupstreams = [\"{}\"]", upstream.local_addr().unwrap()).unwrap();
    std::thread::spawn(move || {
        let mut message = [0; 512];
        while let Ok((length, from)) = upstream.recv_from(&mut message) {
            // The query becomes its own response: QR, RD and RA are set, and there are no records.
            message[2..4].copy_from_slice(&[0x81, 0x80]);
            upstream.send_to(&message[..length], from).unwrap();
        }
    });
    cluster.skein(&["node", "restart", node]).expect_success();
}

/// Asks `lhr-1` for a public name. Each name is new, because the node caches answers.
pub(crate) fn dig_new_name(cluster: &Cluster, count: &Cell<u32>) -> Value {
    count.set(count.get() + 1);
    let nodes = cluster.api("GET", "/skein/v1/nodes").expect_success().json();
    let lhr = nodes.as_array().unwrap().iter().find(|node| node["name"] == "lhr-1").unwrap();
    let path = format!("/skein/v1/dig?name=n{}.example.org", count.get());
    Request::get(json_string(&lhr["api"]).parse().unwrap(), &path)
        .with_token(&json_string(&cluster.up_output["api"]["token"]))
        .expect_success()
        .json()
}

#[test]
fn each_injected_fault_has_an_effect_until_it_is_healed() {
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt"]);
    use_own_upstream(&cluster, "lhr-1");
    let json = |path: &str| cluster.api("GET", path).expect_success().json();
    let node = |is_wanted: &dyn Fn(&Value) -> bool| {
        let nodes = json("/skein/v1/nodes");
        nodes.as_array().unwrap().iter().find(|node| is_wanted(node)).cloned().ok_or(nodes)
    };
    let lhr_node = || node(&|node| node["name"] == "lhr-1").unwrap();
    let lhr = cluster.machines_in("hello", "lhr")[0].clone();
    let edge = cluster.dedicated_endpoint("hello", "lhr-1");

    // The node was restarted for its upstream.
    json(&format!("/v1/apps/hello/machines/{lhr}/wait"));
    cluster.api("POST", "/skein/v1/barrier").expect_success();
    let before = pids_with_env("FLY_MACHINE_ID", &lhr);
    let crashed_ms = unix_ms();
    cluster.skein(&["chaos", "inject", "crash", "hello", "lhr"]).expect_success();
    eventually("the crashed Machine has a new process", TIMEOUT, || {
        let after = pids_with_env("FLY_MACHINE_ID", &lhr);
        if after.iter().any(|pid| !before.contains(pid)) { Ok(()) } else { Err(after) }
    });

    let is_unhealthy = || {
        let machine = json(&format!("/skein/v1/machines?id={lhr}"))[0].clone();
        (machine["healthy"] == false, machine)
    };
    // The API may show the state from before the crash for a moment.
    eventually("the crashed Machine is started and healthy again", TIMEOUT, || {
        let (is_unhealthy, machine) = is_unhealthy();
        let has_restarted =
            machine["state"] == "started" && machine["changed_ms"].as_u64() >= Some(crashed_ms);
        if has_restarted && !is_unhealthy { Ok(()) } else { Err(machine) }
    });
    inject_and_heal(&cluster, &format!("fail-checks {lhr}"), is_unhealthy);
    inject_and_heal(&cluster, "hang hello lhr", is_unhealthy);
    eventually("requests in lhr are served there again", TIMEOUT, || match answering_region(edge) {
        Ok(region) if region == "lhr" => Ok(()),
        other => Err(other),
    });

    inject_and_heal(&cluster, "skew lhr-1 -1h", || {
        let headers = Request::get(edge, "/").expect_success().json()["headers"].clone();
        let at_us: u64 = json_string(&headers["x-request-start"]).trim_start_matches("t=").parse().unwrap();
        (unix_ms() - at_us / 1_000 > 3_000_000, headers)
    });
    inject_and_heal(&cluster, "disk lhr-1 full", || {
        let node = lhr_node();
        (node["trouble"] == "its disk is full", node)
    });

    let name_count = Cell::new(0);
    inject_and_heal(&cluster, "dns lhr-1 dead", || {
        let answer = dig_new_name(&cluster, &name_count);
        (answer["rcode"] == "SERVFAIL", answer)
    });

    let tls = ["iad-1", "lhr-1"].map(|node| shared_endpoint(&cluster, "hello", "443", node));
    inject_and_heal(&cluster, "expire hello.localhost", || {
        let get = |edge| {
            // A new client, which has no session to resume.
            let client = client_trusting(Path::new(&json_string(&cluster.up_output["ca"])));
            send_over_tls(edge, "hello.localhost", "GET / HTTP/1.1\r\nhost: hello.localhost\r\n", &client)
        };
        let errors = tls.map(|edge| get(edge).err().map(|error| error.to_string()));
        (errors.iter().flatten().any(|error| error.contains("xpired")), format!("{errors:?}").into())
    });

    // The entry is counted when it arrives, and again when it is published again after healing.
    for count in [1.0, 2.0] {
        cluster.skein(&["chaos", "inject", "poison", "lhr-1"]).expect_success();
        for node in cluster.node_names() {
            eventually("each node counts the unreadable entry", TIMEOUT, || {
                match cluster.metric_sum(&node, "skein_gossip_unreadable_entries") {
                    found if found == count => Ok(()),
                    other => Err((node.clone(), other)),
                }
            });
        }
        cluster.skein(&["chaos", "heal"]).expect_success();
    }

    let leader = || node(&|node| node["registry"] == "leader").map(|node| json_string(&node["name"]));
    let before = leader().unwrap();
    let killed = cluster.skein_json(&["chaos", "inject", "kill", "leader", "--json"]);
    assert_eq!(killed["text"], format!("kill {before}"));
    eventually("another node leads the cluster store", TIMEOUT, || match leader() {
        Ok(name) if name != before => Ok(()),
        other => Err(other),
    });
    cluster.skein(&["chaos", "heal"]).expect_success();
    assert_eq!(cluster.skein_json(&["chaos", "list", "--json"])["faults"], serde_json::json!([]));
}

#[test]
fn release_outlasts_a_lost_answer() {
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "none"]);
    let skein = |command: &str| cluster.skein(&Vec::from_iter(command.split(' '))).expect_success();
    // The slow disk makes the creation of the Machine last into the partition.
    skein("chaos inject disk nrt-1 slow 1s --for 20s");

    std::thread::scope(|scope| {
        let scaling = scope.spawn(|| skein("scale count 2 -a hello --region nrt --yes"));
        eventually("the release runs", TIMEOUT, || {
            let releases = skein("releases -a hello");
            if releases.contains("running") || scaling.is_finished() { Ok(()) } else { Err(releases) }
        });
        skein("chaos inject partition iad nrt --for 7s");
    });

    assert_eq!(cluster.machines_in("hello", "nrt").len(), 2);
}
