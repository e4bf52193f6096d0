//! Autostart: requests and connections that cause stopped Machines to start.

mod bursts;
mod connections;
mod named_machines;
mod other_machines;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_cluster::backhaul::BackhaulConfig;
use skein_edge::{EdgeConfig, MachineStarter};
use skein_model::machine::MachineState;
use skein_model::machine::MachineState::{Started, Starting, Stopped};
use skein_model::{MachineId, NodeNumber};
use skein_routing::autostop::decider::deciders;
use skein_routing::autostop::start::{Demand, RegionalPort, Starter};
use skein_routing::explain::{Awaited, RecordedStep};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::backend::{ReceivedResponse, Server, get, text};
use crate::cluster::{HTTP, TestCluster};
use crate::explain::wait_for_explanation;

/// The start requests that edges sent.
#[derive(Debug)]
enum StartMessage {
    Demand { edge: NodeNumber, decider: NodeNumber, port: RegionalPort, demand: Demand },
    Start { owner: NodeNumber, machine: MachineId },
}

#[derive(Debug, Clone)]
struct StartRecorder {
    edge: NodeNumber,
    to: mpsc::UnboundedSender<StartMessage>,
}

impl MachineStarter for StartRecorder {
    fn demand(
        &self,
        decider: NodeNumber,
        port: RegionalPort,
        demand: Demand,
    ) -> BoxFuture<'static, Result<(), String>> {
        let sent = self.to.send(StartMessage::Demand { edge: self.edge, decider, port, demand });
        Box::pin(async move { sent.map_err(|error| error.to_string()) })
    }
    fn start(&self, owner: NodeNumber, machine: MachineId) -> BoxFuture<'static, Result<(), String>> {
        let sent = self.to.send(StartMessage::Start { owner, machine });
        Box::pin(async move { sent.map_err(|error| error.to_string()) })
    }
}

/// A cluster whose start requests are received by the test, which decides which Machines to start
/// like a real node.
struct AutostartCluster {
    cluster: TestCluster,
    messages: mpsc::UnboundedReceiver<StartMessage>,
    starter: Starter,
    /// Whether the thread of all nodes may be so busy that an edge takes the deciding node for silent, and asks the next.
    is_overloaded: bool,
    starts: BTreeMap<MachineId, u32>,
}

impl AutostartCluster {
    fn new(regions: &[&str], configure: impl Fn(&mut EdgeConfig)) -> Self {
        Self::with_backhaul(regions, configure, |_| {})
    }

    fn with_backhaul(
        regions: &[&str],
        configure: impl Fn(&mut EdgeConfig),
        configure_backhaul: impl Fn(&mut BackhaulConfig),
    ) -> Self {
        let (to, messages) = mpsc::unbounded_channel();
        let configure = |config: &mut EdgeConfig| {
            config.starts = Some(Arc::new(StartRecorder { edge: config.node, to: to.clone() }));
            configure(config);
        };
        let cluster = TestCluster::with_backhaul(regions, configure, configure_backhaul);
        Self { cluster, messages, starter: Starter::default(), is_overloaded: false, starts: BTreeMap::new() }
    }

    fn set_state(&mut self, id: MachineId, state: MachineState) {
        self.cluster.change(id, |machine| machine.state = state);
    }

    async fn machines_to_start(&mut self) -> Vec<MachineId> {
        let message = tokio::time::timeout(Duration::from_secs(30), self.messages.recv()).await;
        match message.expect("no edge sent a start request").unwrap() {
            StartMessage::Demand { edge, decider, port, demand } => {
                let now = clock::now();
                self.starter.report_demand(now, edge, port, demand);
                let cluster_view = self.cluster.cluster_view(0);
                let app = &cluster_view.apps[&port.0];
                let rank = deciders(app, port.2, cluster_view).iter().position(|node| *node == decider);
                assert!(
                    rank.is_some_and(|rank| rank == 0 || self.is_overloaded),
                    "{decider} does not decide"
                );
                self.starter
                    .take_due_starts(now, port, cluster_view)
                    .iter()
                    .map(|machine| machine.id)
                    .collect()
            }
            StartMessage::Start { owner, machine } => {
                assert_eq!(self.cluster.cluster_view(0).machine(machine).unwrap().node, owner);
                // The edge repeats the request while the Machine starts.
                if self.starts.contains_key(&machine) { Vec::new() } else { vec![machine] }
            }
        }
    }

    /// Starts Machines on demand until all requests are answered. A Machine becomes ready only
    /// after a later start request, so that requests have to wait for it; none of them may fail.
    async fn start_until_answered(
        &mut self,
        mut requests: JoinSet<ReceivedResponse>,
    ) -> Vec<ReceivedResponse> {
        let mut answers = Vec::new();
        let mut starting = Vec::new();
        while !requests.is_empty() {
            tokio::select! {
                biased;
                Some(answer) = requests.join_next() => answers.push(answer.unwrap()),
                to_start = self.machines_to_start() => {
                    let started = std::mem::replace(&mut starting, to_start);
                    started.iter().for_each(|id| self.set_state(*id, Started));
                    for id in starting.clone() {
                        *self.starts.entry(id).or_default() += 1;
                        self.set_state(id, Starting);
                    }
                    if !started.is_empty() || !starting.is_empty() {
                        self.cluster.publish();
                    }
                }
            }
        }
        answers
    }

    fn started(&self) -> Vec<MachineId> {
        assert!(
            self.starts.values().all(|times| *times == 1),
            "each Machine is started once: {:?}",
            self.starts
        );
        self.starts.keys().copied().collect()
    }
}

fn spawn_request(address: std::net::SocketAddr) -> JoinSet<ReceivedResponse> {
    let mut requests = JoinSet::new();
    requests.spawn(async move { get(address, "/").await });
    requests
}

#[tokio::test]
async fn request_starts_exactly_one_machine_when_none_runs() {
    for node in [0, 1] {
        let server = Server::with_handler(|_| text(200, "hello")).await;
        let mut autostart = AutostartCluster::new(&["iad", "lhr"], |_| {});
        let app = autostart.cluster.app("hello");
        for _ in 0..3 {
            let id = autostart.cluster.machine(node, app, server.address, HTTP);
            autostart.set_state(id, Stopped);
        }
        autostart.cluster.publish();
        let edge = autostart.cluster.map_shared(0, 80).await;
        let answers = autostart.start_until_answered(spawn_request(edge)).await;
        assert_eq!((answers[0].status, answers[0].text()), (200, "hello"), "node {node}");
        let explanation = wait_for_explanation(
            &autostart.cluster.nodes[0].edge,
            answers[0].header("fly-request-id").unwrap(),
        )
        .await;
        let mut waits = Vec::new();
        for step in &explanation.steps {
            if let RecordedStep::Queued(queued) = step {
                waits.push(queued.start);
            }
        }
        let region = ["iad", "lhr"][node].parse().ok();
        let awaited = Awaited { region, machine: None, or_room: false };
        assert_eq!(waits, [Some(awaited)], "{explanation:?}");
        assert_eq!(autostart.started().len(), 1, "node {node}");
        assert!(
            autostart.cluster.nodes[0]
                .edge
                .metrics()
                .text()
                .contains("skein_edge_starts_wanted_count{region=\"iad\",host=\"iad-1\"} 1")
        );
    }
}

#[tokio::test]
async fn request_fails_at_once_when_autostart_is_off() {
    let mut autostart = AutostartCluster::new(&["iad"], |_| {});
    let app = autostart.cluster.app("hello");
    let off = HTTP.replacen('{', r#"{"autostart":false,"#, 1);
    let id = autostart.cluster.machine(0, app, "127.0.0.1:9".parse().unwrap(), &off);
    autostart.set_state(id, Stopped);
    autostart.cluster.publish();
    let response = get(autostart.cluster.map_shared(0, 80).await, "/").await;
    assert_eq!((response.status, response.header("skein-error")), (503, Some("PR01")));
    assert!(response.header("retry-after").is_some());
    assert!(autostart.messages.try_recv().is_err(), "no start request is sent");
}

#[tokio::test]
async fn request_fails_with_pm03_when_no_start_happens_before_the_deadline() {
    let mut autostart =
        AutostartCluster::new(&["iad"], |config| config.route_timeout = Duration::from_millis(500));
    let app = autostart.cluster.app("hello");
    let id = autostart.cluster.machine(0, app, "127.0.0.1:9".parse().unwrap(), HTTP);
    autostart.set_state(id, Stopped);
    autostart.cluster.publish();
    let response = get(autostart.cluster.map_shared(0, 80).await, "/").await;
    assert_eq!((response.status, response.header("skein-error")), (504, Some("PM03")), "{}", response.text());
    assert_eq!(autostart.machines_to_start().await, [id], "the edge requested a start");
}

#[tokio::test]
async fn request_waits_while_the_only_machine_restarts() {
    let server = Server::with_handler(|_| text(200, "again")).await;
    let mut autostart = AutostartCluster::new(&["iad"], |_| {});
    let app = autostart.cluster.app("hello");
    let id = autostart.cluster.machine(0, app, server.address, HTTP);
    for state in [Started, MachineState::Restarting] {
        autostart.set_state(id, state);
        autostart.cluster.publish();
    }
    let mut requests = spawn_request(autostart.cluster.map_shared(0, 80).await);
    assert!(
        autostart.machines_to_start().await.is_empty(),
        "a Machine that becomes ready by itself needs no start"
    );
    autostart.set_state(id, Started);
    autostart.cluster.publish();
    let response = requests.join_next().await.unwrap().unwrap();
    assert_eq!((response.status, response.text()), (200, "again"));
}

/// The worker refuses the request before the edge learns that the Machine is not ready.
#[tokio::test]
async fn request_waits_when_the_worker_reports_that_the_machine_is_not_ready() {
    for node in [0, 1] {
        let server = Server::with_handler(|_| text(200, "again")).await;
        let mut autostart = AutostartCluster::new(&["iad", "lhr"], |_| {});
        let app = autostart.cluster.app("hello");
        let id = autostart.cluster.machine(node, app, server.address, HTTP);
        autostart.cluster.publish();
        autostart.cluster.change(id, |machine| machine.healthy = false);
        autostart.cluster.publish_local();
        let mut requests = spawn_request(autostart.cluster.map_shared(0, 80).await);
        assert!(
            autostart.machines_to_start().await.is_empty(),
            "a Machine that becomes ready by itself needs no start"
        );
        autostart.cluster.change(id, |machine| machine.healthy = true);
        autostart.cluster.publish();
        let response = requests.join_next().await.unwrap().unwrap();
        assert_eq!((response.status, response.text()), (200, "again"), "node {node}");
    }
}

/// The Machine never finishes its restart. The second request waits in the queue behind the first one and
/// fails with PR01, not with PR04, which reports a concurrency limit.
#[tokio::test]
async fn request_queued_behind_a_pending_start_does_not_report_full_machines() {
    let mut autostart =
        AutostartCluster::new(&["iad"], |config| config.queue_timeout = Duration::from_millis(300));
    let app = autostart.cluster.app("hello");
    let id = autostart.cluster.machine(0, app, "127.0.0.1:9".parse().unwrap(), HTTP);
    autostart.set_state(id, Stopped);
    autostart.cluster.publish();
    let edge = autostart.cluster.map_shared(0, 80).await;
    let _first = spawn_request(edge);
    assert_eq!(autostart.machines_to_start().await, [id], "the first request waits for a start");
    autostart.set_state(id, MachineState::Restarting);
    autostart.cluster.publish();
    let response = get(edge, "/").await;
    assert_eq!((response.status, response.header("skein-error")), (503, Some("PR01")), "{}", response.text());
}
