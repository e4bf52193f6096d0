//! Autostop and autostart of Machines.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};
use skein_cluster::{BoxFuture, ClusterViewReader, published_view};
use skein_machine::autostop::{
    AutostopConfig, Demands, LocalAutostop, RemoteMachines, RemoteStartError, demands, run,
};
use skein_model::cluster_view::{Changes, ClusterView, fold};
use skein_model::load::Permit;
use skein_model::machine::MachineState;
use skein_model::machine::MachineState::{Started, Stopped, Suspended};
use skein_model::record::MachineRecord;
use skein_model::{AppId, MachineId, NodeNumber};
use skein_routing::autostop::IdleAction;
use skein_routing::autostop::decider::decides;
use skein_routing::autostop::start::Demand;
use skein_testing as testing;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::common::{Node, eventually, merge};

const OWN: NodeNumber = NodeNumber(1);
const INTERVAL: Duration = Duration::from_millis(50);

/// Other nodes, with the requests that they have received. They accept all requests to start or stop a
/// Machine, but do not answer the first start request.
#[derive(Debug, Default)]
struct OtherNodes(Mutex<Vec<String>>);

impl RemoteMachines for OtherNodes {
    fn start(
        &self,
        node: NodeNumber,
        machine: MachineId,
    ) -> BoxFuture<'static, Result<(), RemoteStartError>> {
        let mut requests = self.0.lock().unwrap();
        let is_first = !requests.iter().any(|request| request.starts_with("start"));
        requests.push(format!("start {machine} at {node}"));
        let timeout = || Err(RemoteStartError::Unanswered("no response in time".to_owned()));
        Box::pin(std::future::ready(if is_first { timeout() } else { Ok(()) }))
    }
    fn stop_or_suspend(
        &self,
        node: NodeNumber,
        machine: MachineId,
        action: IdleAction,
    ) -> BoxFuture<'static, Result<(), String>> {
        self.0.lock().unwrap().push(format!("{action:?} {machine} at {node}"));
        Box::pin(async { Ok(()) })
    }
}

/// A node whose cluster view follows its Machines, with the task that decides about starts and
/// stops.
struct World {
    node: Node,
    demands: Demands,
    others: Arc<OtherNodes>,
    resume: Arc<Notify>,
    _tasks: JoinSet<()>,
}

impl World {
    /// Creates a node in a region with other nodes, which have the Machines `remote_machines`.
    async fn new(remote_machines: Vec<(u32, MachineRecord)>) -> Self {
        Self::at(Node::new().await, remote_machines).await
    }

    async fn at(node: Node, remote_machines: Vec<(u32, MachineRecord)>) -> Self {
        let world = Self::paused(node, remote_machines);
        world.resume.notify_one();
        world
    }

    /// Decides nothing until `resume` is notified, so that a test can make a new Machine busy before it is stopped.
    fn paused(node: Node, remote_machines: Vec<(u32, MachineRecord)>) -> Self {
        let (publisher, reader) = published_view::channel(ClusterView::default());
        let mut records = node.machines.records();
        let machines = node.machines.clone();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut cluster_view = ClusterView::default();
            let mut version = 0;
            let cluster_store = Arc::new(testing::apps(&[7]));
            loop {
                version += 1;
                let own: Vec<MachineRecord> = records.borrow_and_update().values().cloned().collect();
                let configs = own.iter().map(|record| {
                    let json = machines.config_json(record.config).unwrap();
                    (record.config, Arc::new(serde_json::from_slice(&json).unwrap()))
                });
                let configs = configs.collect();
                let others = remote_machines.iter().map(|(node, record)| {
                    testing::facts(testing::node(*node, "iad"), version, [record.clone()])
                });
                let nodes = [testing::facts(testing::node(1, "iad"), version, own)];
                let nodes = nodes.into_iter().chain(others).collect();
                let cluster_store = Some((1, Arc::clone(&cluster_store)));
                cluster_view =
                    fold(&cluster_view, Changes { now_ms: version, cluster_store, nodes, configs });
                publisher.publish(cluster_view.clone());
                if records.changed().await.is_err() {
                    return;
                }
            }
        });
        let (demands, arrivals) = demands();
        let others = Arc::new(OtherNodes::default());
        let owner = LocalAutostop::new(node.machines.clone(), reader.clone(), INTERVAL);
        let config =
            AutostopConfig { node: OWN, region: "iad".parse().unwrap(), interval: INTERVAL, batch: 1 };
        let remote = Arc::clone(&others);
        let reader: ClusterViewReader = reader;
        let resume = Arc::new(Notify::new());
        let resumed = Arc::clone(&resume);
        tasks.spawn(async move {
            resumed.notified().await;
            run(config, owner, remote, reader, arrivals, CancellationToken::new()).await;
        });
        Self { node, demands, others, resume, _tasks: tasks }
    }

    /// Creates an external Machine. It has no process, so it starts immediately.
    async fn machine(&self, settings: Value) -> MachineId {
        let service = json!({"internal_port": 8080, "ports": [{"port": 80, "handlers": ["http"]}]});
        let config = json!({
            "image": "skein/external", "metadata": {"skein_external": "127.0.0.1:9"},
            "services": [merge(service, settings)],
        });
        let id = self.node.create(config).await.id;
        // Autostop may have stopped it again by now.
        eventually(|| {
            let events = self.node.machines.get(id).unwrap().events;
            if events.iter().any(|event| event.status == "started") {
                Ok(())
            } else {
                Err(format!("{events:?}"))
            }
        })
        .await;
        id
    }

    fn state(&self, id: MachineId) -> MachineState {
        self.node.machines.get(id).unwrap().state
    }

    /// Adds a request in flight to the Machine.
    fn request(&self, id: MachineId) -> Permit {
        self.node.locals.load()[&id].slots[0].try_acquire(None).unwrap()
    }

    fn demand(&self, waiting: u32) {
        let port = (AppId(ulid::Ulid(7)), 80, "iad".parse().unwrap());
        self.demands.send(NodeNumber(2), port, Demand { waiting, in_flight: 0 });
    }
}

#[tokio::test]
async fn idle_machines_stop_and_busy_ones_stop_after_their_last_request() {
    let world = World::paused(Node::new().await, Vec::new());
    let stop = json!({"autostop": "stop"});
    let busy = world.machine(stop.clone()).await;
    let idle = world.machine(stop).await;
    let request = world.request(busy);
    world.resume.notify_one();
    world.node.wait_for_state(idle, Stopped).await;
    assert_eq!(world.state(busy), Started, "a request is in flight");
    drop(request);
    world.node.wait_for_state(busy, Stopped).await;
    let since: Vec<_> = [idle, busy].map(|id| world.node.machines.records().borrow()[&id].changed_ms).into();
    assert!(since[0] <= since[1]);
    // The events show that autostop stopped the Machine.
    let machine = world.node.machines.get(busy).unwrap();
    let stops: Vec<&str> =
        machine.events.iter().filter(|event| event.kind == "stop").map(|event| &*event.source).collect();
    assert_eq!(stops.last(), Some(&"proxy"), "{:?}", machine.events);
}

/// Returns a withdrawn Machine with its request, and the other Machine of its group.
async fn with_withdrawn_machine() -> (World, MachineId, Permit, MachineId) {
    let world = World::paused(Node::new().await, Vec::new());
    let excess = world.machine(json!({"autostop": "stop"})).await;
    let other = world.machine(json!({"autostop": "off"})).await;
    let request = world.request(excess);
    world.resume.notify_one();
    world.node.wait_for_record(excess, |record| record.state == MachineState::Stopping).await;
    assert_eq!(world.state(excess), Started, "a request is in flight");
    (world, excess, request, other)
}

#[tokio::test]
async fn excess_machine_leaves_service_and_stops_after_its_requests() {
    let (world, excess, request, _) = with_withdrawn_machine().await;
    drop(request);
    world.node.wait_for_state(excess, Stopped).await;
}

#[tokio::test]
async fn withdrawn_machine_returns_when_the_other_one_stops() {
    let (world, excess, _request, other) = with_withdrawn_machine().await;
    world.node.machines.stop(other, None, None).await.unwrap();
    world.node.wait_for_record(excess, |record| record.routable()).await;
}

#[tokio::test]
async fn min_machines_running_are_kept_running() {
    let world = World::new(Vec::new()).await;
    let settings = json!({"autostop": "stop", "min_machines_running": 2});
    let mut machines = Vec::new();
    for _ in 0..3 {
        machines.push(world.machine(settings.clone()).await);
    }
    eventually(|| {
        let stopped = machines.iter().filter(|id| world.state(**id) == Stopped).count();
        if stopped == 1 { Ok(()) } else { Err(format!("{stopped} are stopped")) }
    })
    .await;
    // With a fourth Machine a second one may stop. Its stop shows that autostop has checked them all again.
    let other = world.machine(json!({"autostop": "stop", "min_machines_running": 2})).await;
    let stopped = || machines.iter().chain([&other]).filter(|id| world.state(**id) == Stopped).count();
    eventually(|| if stopped() == 2 { Ok(()) } else { Err(format!("{} are stopped", stopped())) }).await;
    let up = machines.iter().chain([&other]).filter(|id| world.state(**id) == Started).count();
    assert_eq!(up, 2);
}

#[tokio::test]
async fn demand_starts_only_the_machines_it_needs() {
    let world = World::new(Vec::new()).await;
    let mut machines = Vec::new();
    for _ in 0..4 {
        let id = world.machine(json!({"concurrency": {"soft_limit": 10, "type": "requests"}})).await;
        world.node.machines.stop(id, None, None).await.unwrap();
        world.node.wait_for_state(id, Stopped).await;
        machines.push(id);
    }
    let started = || machines.iter().filter(|id| world.state(**id) == Started).count();
    let starts = |id: &MachineId| {
        let machine = world.node.machines.get(*id).unwrap();
        machine.events.iter().filter(|event| event.kind == "start" && event.source == "proxy").count()
    };
    eventually(|| {
        world.demand(15);
        if started() == 2 { Ok(()) } else { Err(format!("{} are started", started())) }
    })
    .await;
    for _ in 0..100 {
        world.demand(15);
    }
    // Demands are processed in order, so the demands above were processed before this one.
    eventually(|| {
        world.demand(25);
        if started() == 3 { Ok(()) } else { Err(format!("{} are started", started())) }
    })
    .await;
    assert_eq!(machines.iter().map(starts).sum::<usize>(), 3, "each Machine was started once");
}

/// The Machine may be starting already.
#[tokio::test]
async fn unanswered_start_is_repeated_before_another_machine_is_started() {
    let world = World::new(Vec::new()).await;
    let limits = json!({"concurrency": {"soft_limit": 10, "type": "requests"}});
    let template = world.machine(limits.clone()).await;
    let template = world.node.machines.records().borrow()[&template].clone();
    drop(world);
    let stopped_machine = |id| MachineRecord {
        id: MachineId::from_bits(id),
        state: Stopped,
        healthy: false,
        ..template.clone()
    };
    let world =
        World::new(vec![(2, stopped_machine(1)), (3, stopped_machine(2)), (4, stopped_machine(3))]).await;
    // This Machine runs and has capacity for ten requests.
    world.machine(limits).await;
    let requests = || world.others.0.lock().unwrap().clone();
    let start = |machine, node| format!("start {} at {node}", MachineId::from_bits(machine));
    eventually(|| {
        world.demand(15);
        if requests().len() >= 2 { Ok(()) } else { Err(format!("requests: {:?}", requests())) }
    })
    .await;
    for _ in 0..100 {
        world.demand(15);
    }
    // Demands are processed in order, so the demands above were processed before this one, which
    // needs one more Machine.
    eventually(|| {
        world.demand(25);
        if requests().len() > 2 { Ok(()) } else { Err(format!("requests: {:?}", requests())) }
    })
    .await;
    assert_eq!(requests(), [start(1, 2), start(1, 2), start(2, 3)]);
}

#[tokio::test]
async fn machine_without_autostart_is_not_started() {
    let world = World::new(Vec::new()).await;
    let off = world.machine(json!({"autostart": false})).await;
    let on = world.machine(json!({})).await;
    for id in [off, on] {
        world.node.machines.stop(id, None, None).await.unwrap();
        world.node.wait_for_state(id, Stopped).await;
    }
    eventually(|| {
        world.demand(100);
        if world.state(on) == Started { Ok(()) } else { Err("it stays down".to_owned()) }
    })
    .await;
    assert_eq!(world.state(off), Stopped);
}

#[tokio::test]
async fn machine_that_exits_with_0_stays_stopped_until_the_next_demand() {
    let world = World::new(Vec::new()).await;
    let script = r#"[ -e once ] && exec tail -f /dev/null; touch once; exit 0"#;
    let dir = world.node.dir.path().to_str().unwrap().to_owned();
    let service = json!({"internal_port": 8080, "ports": [{"port": 80}]});
    let machine = world.node.script(&format!("cd {dir}; {script}"), json!({"services": [service]})).await;
    world.node.wait_for_state(machine.id, Stopped).await;
    eventually(|| {
        world.demand(1);
        if world.state(machine.id) == Started { Ok(()) } else { Err("it stays down".to_owned()) }
    })
    .await;
}

/// The deciding node asks the Machine's own node to stop the Machine.
#[tokio::test]
async fn autostop_also_stops_machines_of_other_nodes() {
    let world = World::paused(Node::new().await, Vec::new());
    let template = world.machine(json!({"autostop": "stop"})).await;
    let template = world.node.machines.records().borrow()[&template].clone();
    drop(world);
    // The lowest id, so that this Machine is chosen among equal ones.
    let remote_machine = MachineRecord { id: MachineId::from_bits(0), ..template.clone() };
    let decides_with = |other: &u32| {
        let nodes = vec![
            testing::facts(testing::node(1, "iad"), 1, [template.clone()]),
            testing::facts(testing::node(*other, "iad"), 1, [remote_machine.clone()]),
        ];
        let cluster_store = Some((1, Arc::new(testing::apps(&[7]))));
        let cluster_view =
            fold(&ClusterView::default(), Changes { cluster_store, nodes, ..Changes::default() });
        decides(OWN, &cluster_view.apps[&template.app], "iad".parse().unwrap(), &cluster_view)
    };
    let other = (2..100).find(decides_with).unwrap();
    let world = World::new(vec![(other, remote_machine.clone())]).await;
    let own = world.machine(json!({"autostop": "stop"})).await;
    let expected = format!("Stop {} at {other}", remote_machine.id);
    eventually(|| {
        let requests = world.others.0.lock().unwrap().clone();
        if requests.contains(&expected) { Ok(()) } else { Err(format!("requests: {requests:?}")) }
    })
    .await;
    assert_eq!(world.state(own), Started, "only one of the two Machines stops");
}

/// An external Machine has no process that could be suspended.
#[tokio::test]
async fn autostop_suspends_a_machine_or_stops_it_where_that_is_impossible() {
    // The process does not listen on its port, so this node must not wait for that.
    let world = World::at(Node::with_short_listen_timeout().await, Vec::new()).await;
    let service = json!({"internal_port": 8080, "ports": [{"port": 80}], "autostop": "suspend"});
    let machine = world.node.script("exec tail -f /dev/null", json!({"services": [service]})).await;
    world.node.wait_for_state(machine.id, Suspended).await;
    let external = world.machine(json!({"autostop": "suspend"})).await;
    eventually(|| {
        let state = world.state(external);
        if matches!(state, Stopped | Suspended) { Ok(()) } else { Err(state.to_string()) }
    })
    .await;
    eventually(|| {
        world.demand(100);
        if world.state(machine.id) == Started { Ok(()) } else { Err("it stays suspended".to_owned()) }
    })
    .await;
}
