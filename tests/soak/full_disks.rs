//! An app with default settings and a thousand keep-alive clients, while the disks of the nodes are full.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;

use crate::connection::{Connection, RequestError};
use crate::scale;
use crate::support::cluster::TestEnvironment;
use crate::support::disk::Disk;
use crate::support::process::pids_with_env;
use crate::support::{Cluster, TIMEOUT, eventually, skipped};

const CLIENTS: u64 = 1_000;
/// The pause between two requests of a client.
const PAUSE: Duration = Duration::from_secs(4);
/// How long the disks are full, at scale 1.
const DISK_FULL_DURATION: Duration = Duration::from_secs(10);

/// The configuration that `fly launch` writes, which has no `[concurrency]`.
const FLY_TOML: &str = r#"
app = "hello"
primary_region = "iad"
[build]
image = "skein/hello"
[http_service]
internal_port = 8080
"#;

/// Sends requests on one connection until the test ends. Reconnects when the server closes the connection
/// cleanly.
async fn client(
    edge: SocketAddr,
    number: u64,
    is_over: &AtomicBool,
    answered: &AtomicU64,
) -> Result<(), RequestError> {
    // The clients start one after another, spread over the pause.
    tokio::time::sleep(PAUSE.mul_f64(number as f64 / CLIENTS as f64)).await;
    let mut connection = Connection::open(edge).await.map_err(RequestError::Reset)?;
    while !is_over.load(Ordering::Relaxed) {
        match connection.get("/", number).await {
            Ok(is_last) => {
                answered.fetch_add(1, Ordering::Relaxed);
                if is_last {
                    connection = Connection::open(edge).await.map_err(RequestError::Reset)?;
                }
            }
            Err(RequestError::Closed) => {
                connection = Connection::open(edge).await.map_err(RequestError::Reset)?;
                continue;
            }
            Err(broken) => return Err(broken),
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

#[test]
fn no_request_of_a_thousand_clients_fails_while_disks_are_full() {
    let environment = TestEnvironment::new();
    let Some(disk) = Disk::new(&environment.path().join("state"), 256) else {
        return skipped("full disks", "no file system can be mounted");
    };
    let cluster = Cluster::up_as_user_in_environment(
        environment,
        crate::support::cluster::User::Root,
        &["--regions", "iad,lhr,nrt", "--no-demo"],
    );
    let config = cluster.environment.path().join("fly.toml");
    std::fs::write(&config, FLY_TOML).unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap(), "--regions", "iad,lhr"]).expect_success();
    let edges =
        cluster.node_names().iter().map(|node| cluster.dedicated_endpoint("hello", node)).collect::<Vec<_>>();
    // Other tests also have an app with this name, so the processes are found by Machine id.
    let ids = ["iad", "lhr"].map(|region| cluster.machines_in("hello", region)).concat();
    let machines = || ids.iter().flat_map(|id| pids_with_env("FLY_MACHINE_ID", id)).collect::<Vec<_>>();
    let before = machines();
    assert_eq!(before.len(), ids.len());

    let is_over = Arc::new(AtomicBool::new(false));
    let answered = Arc::new(AtomicU64::new(0));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        let edge = edges[number as usize % edges.len()];
        let is_over = Arc::clone(&is_over);
        let answered = Arc::clone(&answered);
        clients.spawn_on(async move { client(edge, number, &is_over, &answered).await }, runtime.handle());
    }
    let wait_for_answers = |times: u64| {
        eventually("every client is answered", TIMEOUT * 4, || {
            let count = answered.load(Ordering::Relaxed);
            if count >= times * CLIENTS { Ok(()) } else { Err(count) }
        });
    };
    wait_for_answers(2);
    disk.fill();
    std::thread::sleep(DISK_FULL_DURATION.mul_f64(scale()));
    let refused = cluster.skein(&["apps", "create", "too-much"]).refused();
    assert!(refused.contains("disk"), "{refused}");
    disk.make_room();
    let answers_per_client = answered.load(Ordering::Relaxed) / CLIENTS;
    wait_for_answers(answers_per_client + 2);
    is_over.store(true, Ordering::Relaxed);
    let failed: Vec<RequestError> =
        runtime.block_on(clients.join_all()).into_iter().filter_map(Result::err).collect();
    eprintln!(
        "full disks: {} answers to {CLIENTS} clients, {} failed",
        answered.load(Ordering::Relaxed),
        failed.len()
    );
    assert!(failed.is_empty(), "{} clients failed, the first: {:?}", failed.len(), failed[0]);
    assert_eq!(machines(), before, "all Machines kept running");

    // After the fault, apps can be created again and all nodes have learned of them.
    eventually("apps can be created again", TIMEOUT, || {
        let result = cluster.skein(&["apps", "create", "later"]);
        if result.status.success() { Ok(()) } else { Err(result.stderr) }
    });
    eventually("all nodes are healthy", TIMEOUT, || {
        let nodes = cluster.skein_json(&["node", "list", "--json"]);
        let entries = nodes.as_array().unwrap().iter();
        let healthy = entries.clone().all(|node| node["alive"] == true && node["trouble"].is_null());
        if healthy { Ok(()) } else { Err(nodes) }
    });
    cluster.api("POST", "/skein/v1/barrier").expect_success();
    drop(cluster);
}
