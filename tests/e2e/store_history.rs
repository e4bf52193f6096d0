//! Judges the cluster store with the checker of `skein chaos explore`.
//!
//! Clients create and list apps at random nodes, two of them for each name, while links are cut and nodes die, join and
//! leave. The test runs the seeds from 1 to `SKEIN_SCALE`. A seed fixes the faults, but not the timing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use fastrand::Rng;
use serde_json::json;
use skein_api_types::NodeJson;
use skein_consistency::{Action, Operation, Outcome, Value, check_set};

use crate::support::cluster::json_string;
use crate::support::{Cluster, Request, SetOnDrop, TIMEOUT, eventually, now, scale};

const CLIENTS: u32 = 4;
const PARALLEL_SEEDS: u32 = 5;
/// Sets the rate of a client.
const PAUSE: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const REGIONS: [&str; 4] = ["iad", "lhr", "nrt", "syd"];

#[derive(Debug, Clone, Copy)]
enum Change {
    None,
    Join,
    Leave,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    /// One node is cut off from all others.
    Isolation,
    /// Two nodes are cut off from the others, or in a small cluster from each other.
    Split,
}

struct Clients {
    token: String,
    began: Instant,
    apis: Mutex<Vec<SocketAddr>>,
    next_value: AtomicU32,
    records: Mutex<Records>,
}

#[derive(Default)]
struct Records {
    history: Vec<Operation>,
    /// The write that has created each app, by the app's id.
    writes: BTreeMap<String, Value>,
    /// Each id that any node has shown for a name.
    ids: BTreeMap<String, BTreeSet<String>>,
}

impl Records {
    fn note(&mut self, app: &serde_json::Value) -> String {
        let id = json_string(&app["id"]);
        self.ids.entry(json_string(&app["name"])).or_default().insert(id.clone());
        id
    }
}

impl Clients {
    fn now_us(&self) -> i64 {
        (now() - self.began).as_micros() as i64
    }

    /// Returns whether the app was created.
    fn create(&self, client: u32, api: SocketAddr) -> bool {
        let value = self.next_value.fetch_add(1, Ordering::Relaxed);
        let body = json!({"app_name": format!("app-{}", value / 2), "org_slug": "personal"});
        let start_us = self.now_us();
        let reply = Request::post(api, "/v1/apps", body.to_string())
            .with_token(&self.token)
            .timeout(REQUEST_TIMEOUT)
            .send();
        let mut records = self.records.lock().unwrap();
        let outcome = match reply {
            Ok(reply) if reply.status == 201 => {
                let id = records.note(&reply.json());
                records.writes.insert(id, value);
                Outcome::Done
            }
            Ok(reply) if reply.status < 500 => Outcome::NotDone,
            Ok(_) | Err(_) => Outcome::Unknown,
        };
        records.history.push(self.operation(client, start_us, outcome, Action::Write { key: 0, value }));
        outcome == Outcome::Done
    }

    /// Returns whether the node has answered.
    fn list(&self, client: u32, api: SocketAddr, is_final: bool) -> bool {
        let start_us = self.now_us();
        let request = Request::get(api, "/v1/apps?org_slug=personal").with_token(&self.token);
        let apps = match request.timeout(REQUEST_TIMEOUT).send() {
            Ok(reply) if reply.status == 200 => reply.json()["apps"].take(),
            Ok(_) | Err(_) => return false,
        };
        let mut records = self.records.lock().unwrap();
        let ids = Vec::from_iter(apps.as_array().unwrap().iter().map(|app| records.note(app)));
        let action = Action::list(ids.iter().filter_map(|id| records.writes.get(id).copied()).collect());
        records
            .history
            .push(Operation { is_final, ..self.operation(client, start_us, Outcome::Done, action) });
        true
    }

    fn operation(&self, client: u32, start_us: i64, outcome: Outcome, action: Action) -> Operation {
        Operation {
            client,
            start_us,
            end_us: self.now_us(),
            outcome,
            action,
            repeated: false,
            is_final: false,
        }
    }

    fn run(&self, client: u32, mut random: Rng, has_ended: &AtomicBool) {
        while !has_ended.load(Ordering::Relaxed) {
            let api = *random.choice(self.apis.lock().unwrap().iter()).unwrap();
            if random.u8(..4) == 0 {
                self.list(client, api, false);
            } else {
                self.create(client, api);
            }
            sleep(PAUSE.mul_f64(random.f64()));
        }
    }
}

/// The members, once all are alive and the cluster accepts a change. The clients use these from now on.
fn healthy_nodes(cluster: &Cluster, clients: &Clients) -> Vec<NodeJson> {
    eventually("the cluster is healthy", TIMEOUT * 2, || {
        let listed = cluster.skein(&["node", "list", "--json"]);
        match serde_json::from_str::<Vec<NodeJson>>(&listed.stdout) {
            Ok(nodes) if nodes.iter().all(|node| node.alive) && clients.create(CLIENTS, nodes[0].api) => {
                *clients.apis.lock().unwrap() = nodes.iter().map(|node| node.api).collect();
                Ok(nodes)
            }
            Ok(_) | Err(_) => Err(listed),
        }
    })
}

/// Injects a fault, and changes the members meanwhile or else after it. Returns what it has done.
fn disturb(cluster: &Cluster, clients: &Clients, fault: Fault, change: Change, random: &mut Rng) -> String {
    let skein = |line: &str| cluster.skein(&Vec::from_iter(line.split(' ')));
    let mut nodes = healthy_nodes(cluster, clients);
    random.shuffle(&mut nodes);
    let [first, second] = [0, 1].map(|index| &nodes[index].name);
    let leader = nodes.iter().find(|node| node.registry == "leader").map_or(first, |node| &node.name);
    let target = if random.bool() { leader } else { first };
    let fault = match fault {
        Fault::Kill => format!("kill {target}"),
        Fault::Isolation => format!("partition {target}"),
        Fault::Split if nodes.len() > 3 => format!("partition {first},{second}"),
        Fault::Split => format!("partition {first} {second}"),
    };
    skein(&format!("chaos inject {fault} --for {}s", random.u8(3..7))).expect_success();
    let leaving = &nodes[nodes.len() - 1].name;
    let command = match change {
        Change::None => None,
        Change::Join => Some(format!("node add --region {}", random.choice(REGIONS).unwrap())),
        Change::Leave => Some(format!("node remove {leaving} --move-volumes --yes")),
    };
    // Without a quorum, a change of the members fails or has an unknown outcome.
    let failed = command.filter(|command| !skein(command).status.success());
    eventually("the fault ends", TIMEOUT * 2, || {
        let listed = cluster.skein_json(&["chaos", "list", "--json"]);
        if listed["faults"] == json!([]) { Ok(()) } else { Err(listed) }
    });
    let Some(command) = failed else { return format!("{fault}; during it: {change:?}") };
    eventually("the members change", TIMEOUT * 2, || {
        if healthy_nodes(cluster, clients).len() == nodes.len() { Err(skein(&command)) } else { Ok(()) }
    });
    format!("{fault}; after it: {change:?}")
}

fn judge(seed: u32) {
    let mut random = Rng::with_seed(seed.into());
    let regions = REGIONS[..random.usize(3..=4)].join(",");
    let cluster = Cluster::up(&["--regions", &regions, "--no-demo"]);
    let clients = &Clients {
        token: json_string(&cluster.skein_json(&["tokens", "create", "-o", "personal", "--json"])["token"]),
        began: now(),
        apis: Mutex::default(),
        next_value: AtomicU32::default(),
        records: Mutex::default(),
    };
    let mut changes = [Change::None, Change::Join, Change::Leave];
    random.shuffle(&mut changes);
    let mut faults = [Fault::Kill, Fault::Isolation, Fault::Split];
    random.shuffle(&mut faults);
    healthy_nodes(&cluster, clients);
    let has_ended = &AtomicBool::new(false);
    scope(|scope| {
        let _end = SetOnDrop(has_ended);
        for client in 0..CLIENTS {
            let random = random.fork();
            scope.spawn(move || clients.run(client, random, has_ended));
        }
        for (fault, change) in faults.into_iter().zip(changes) {
            eprintln!("seed {seed}: {}", disturb(&cluster, clients, fault, change, &mut random));
        }
    });
    for node in healthy_nodes(&cluster, clients) {
        eventually("the node lists all apps after a change of its own", TIMEOUT, || {
            let reply = cluster.api("POST", &format!("/skein/v1/nodes/{}/catch_up", node.name)).reply();
            if reply.status == 200 && clients.list(CLIENTS, node.api, true) { Ok(()) } else { Err(reply) }
        });
    }

    let Records { history, writes, ids } = &*clients.records.lock().unwrap();
    let anomalies = check_set(history);
    assert_eq!(anomalies.lost, [], "seed {seed} has lost acknowledged changes");
    assert_eq!(anomalies.duplicates.count, 0, "seed {seed} lists an app twice");
    assert_eq!(ids.iter().find(|(_, ids)| ids.len() > 1), None, "seed {seed} has two apps of one name");
    eprintln!("seed {seed} holds: {} operations, {} apps created", history.len(), writes.len());
}

#[test]
fn cluster_store_loses_no_change_and_gives_no_name_twice() {
    let next_seed = AtomicU32::new(1);
    let failed = Mutex::new(Vec::new());
    let work = || {
        while let seed = next_seed.fetch_add(1, Ordering::Relaxed)
            && f64::from(seed) <= scale().ceil()
        {
            if std::panic::catch_unwind(|| judge(seed)).is_err() {
                failed.lock().unwrap().push(seed);
            }
        }
    };
    scope(|scope| (0..PARALLEL_SEEDS).for_each(|_| drop(scope.spawn(work))));
    assert_eq!(failed.into_inner().unwrap(), Vec::<u32>::new(), "these seeds have failed");
}
