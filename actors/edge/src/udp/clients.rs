//! Receives the datagrams of clients, and keeps each flow at its Machine.

use std::borrow::Cow;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use skein_clock as clock;
use skein_cluster::backhaul::enlarge_buffers;
use skein_model::attr;
use skein_model::cluster_view::{AppView, ClusterView, MachineView};
use skein_model::event::TraceKind;
use skein_model::facts::OPERATIONS_LEVEL;
use skein_model::id::{AppId, MachineId, RequestId};
use skein_model::service::PublicPort;
use skein_model::sixpn::FlowAddresses;
use skein_model::suspicion::Proximity as _;
use skein_model::udp::{Direction, FLOW_METHOD, FlowKey, MAX_PAYLOAD, ServiceDatagram};
use skein_routing::explain::{MAX_PATH, RequestOutcome, RequestRecord, bounded};
use skein_routing::routing::AttemptTarget;
use socket2::SockRef;
use tokio::net::UdpSocket;
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;
use ulid::Ulid;

use crate::shared::estimates::InFlight;
use crate::udp::UdpServices;
use crate::udp::choice::{self, CHOICE_INTERVAL_MS, Choice, ChoiceLimiter};
use crate::udp::counters::DropReason;
use crate::udp::flows::{Flows, Limits};
use crate::udp::load::FlowActivity;

/// The maximum number of flows of one public address and port that no Machine has answered yet. Further ones replace
/// the flow that was idle for longest.
const MAX_UNANSWERED: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();
/// The maximum number of flows of one public address and port that a Machine has answered.
const MAX_ANSWERED: NonZeroUsize = NonZeroUsize::new(65_536).unwrap();
/// The maximum number of answered flows that wait until [`UdpServices::receive`] marks them in its table. Beyond it,
/// the next response of a flow tries again.
const MAX_QUEUED_ANSWERED_FLOWS: usize = 4_096;
/// The maximum number of datagrams that are received before other tasks of the thread run.
const BATCH: usize = 64;
/// The interval at which idle flows are removed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);

/// How often other edges are told the Machine of a session, in milliseconds.
const SHARE_INTERVAL_MS: u64 = 5_000;
/// The number of the nearest edges that are told.
const SHARE_WITH: usize = 8;

/// A flow with its Machine, and whether that has answered (`ToClient`) or another edge has named it (`ToEdge`).
type FlowUpdate = (Direction, FlowKey, MachineId);

/// The socket of a public address and port.
pub(super) struct PublicSocket {
    socket: UdpSocket,
    pub(super) bound: SocketAddr,
    /// The flows to which a Machine has sent a datagram, for the task that owns the table of flows.
    answered_flows_sender: mpsc::Sender<FlowUpdate>,
    /// Locked by [`UdpServices::receive`] while it runs.
    answered_flows: Mutex<mpsc::Receiver<FlowUpdate>>,
    flow_count: AtomicUsize,
}

impl PublicSocket {
    pub(super) fn new(socket: std::net::UdpSocket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        enlarge_buffers(&socket);
        let (answered_flows_sender, answered_flows) = mpsc::channel(MAX_QUEUED_ANSWERED_FLOWS);
        Ok(Self {
            bound: socket.local_addr()?,
            socket: UdpSocket::from_std(socket)?,
            answered_flows_sender,
            answered_flows: Mutex::new(answered_flows),
            flow_count: AtomicUsize::new(0),
        })
    }

    /// Sends a response to its client.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if the socket has no room; others if the client can't be reached.
    pub(super) fn send(&self, response: &ServiceDatagram) -> io::Result<()> {
        self.tell(response);
        SockRef::from(&self.socket).send_to(&response.payload, &response.flow.client.into()).map(drop)
    }

    /// Passes the Machine of a flow to the task that owns the table.
    pub(super) fn tell(&self, datagram: &ServiceDatagram) {
        // If the queue is full, the next datagram of the flow tries again.
        let _queued =
            self.answered_flows_sender.try_send((datagram.direction, datagram.flow, datagram.machine));
    }

    pub(super) fn flow_count(&self) -> usize {
        self.flow_count.load(Ordering::Relaxed)
    }
}

/// The Machine of a flow.
struct Assignment {
    machine: Arc<MachineView>,
    /// The version of the cluster view in which the Machine could serve the flow.
    version: u64,
    chosen_ms: u64,
    /// When other edges are told next.
    share_ms: u64,
    activity: FlowActivity,
    /// Counts the flow towards the Machine's load, while its activity says so.
    in_flight: Option<InFlight>,
}

impl Assignment {
    fn new(machine: Arc<MachineView>, cluster_view: &ClusterView, now_ms: u64) -> Self {
        Self {
            machine,
            version: cluster_view.version,
            chosen_ms: now_ms,
            share_ms: 0,
            activity: FlowActivity::default(),
            in_flight: None,
        }
    }
}

fn app_of(cluster_view: &ClusterView, flow: FlowKey) -> Option<AppId> {
    cluster_view.cluster_store.app_at(flow.public.ip(), PublicPort::Udp(flow.public.port()))
}

impl UdpServices {
    /// Receives datagrams for a public address and port until `closing` is cancelled.
    pub(crate) async fn receive(
        self: Arc<Self>,
        public: SocketAddr,
        closing: CancellationToken,
    ) -> io::Result<()> {
        let socket = self.sockets.load().get(&public).cloned().ok_or(io::ErrorKind::NotFound)?;
        if let Some(network) = &self.state.config.machine_network {
            closing.run_until_cancelled(network.until_ready()).await;
        }
        let mut answered_flows = socket.answered_flows.lock().await;
        let idle_ms = u64::try_from(self.state.config.udp_idle.as_millis()).unwrap_or(u64::MAX);
        let limits = Limits { unanswered: MAX_UNANSWERED, answered: MAX_ANSWERED, idle_ms };
        let mut flows = Flows::<Assignment>::new(limits);
        let mut choices = ChoiceLimiter::default();
        // The sessions of other edges.
        let mut elsewhere = Flows::<MachineId>::new(Limits { unanswered: MAX_ANSWERED, ..limits });
        let mut buffer = vec![0; MAX_PAYLOAD];
        let mut cleanup = tokio::time::interval(CLEANUP_INTERVAL);
        loop {
            tokio::select! {
                () = closing.cancelled() => return Ok(()),
                ready = socket.socket.readable() => ready?,
                _ = cleanup.tick() => {
                    let now_ms = self.state.now_ms();
                    flows.values_mut().for_each(|assignment| self.update_load(assignment, now_ms));
                }
            }
            let now_ms = self.state.now_ms();
            for _ in 0..BATCH {
                let received = socket.socket.try_recv_from(&mut buffer);
                // Mark the answered flows first, so that a flood of new flows ends none of them.
                while let Ok((direction, flow, machine)) = answered_flows.try_recv() {
                    if direction == Direction::ToEdge {
                        // The client has left this edge, so its old choice must not override that of the other.
                        if flows.peek(&flow).is_some_and(|own| own.machine.record.id != machine) {
                            flows.remove(&flow);
                        }
                        elsewhere.insert(flow, machine, now_ms);
                    } else {
                        self.on_response(&mut flows, flow, machine, now_ms);
                    }
                }
                match received {
                    Ok((length, client)) => {
                        let payload = Bytes::copy_from_slice(&buffer[..length]);
                        let flow = FlowKey { client, public };
                        if let Some(machine) = elsewhere.peek(&flow).copied() {
                            elsewhere.remove(&flow);
                            self.take_over(&mut flows, flow, machine, now_ms);
                        }
                        self.on_datagram(&mut flows, &mut choices, flow, payload, now_ms);
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    // The kernel reports ICMP errors about earlier responses, for example if the client has
                    // closed its port. The socket continues to work.
                    Err(error) => tracing::debug!(%public, %error, "a client of a UDP service is gone"),
                }
            }
            flows.end_idle(now_ms);
            elsewhere.end_idle(now_ms);
            socket.flow_count.store(flows.len(), Ordering::Relaxed);
        }
    }

    /// Sends a client's datagram to the Machine of its flow.
    fn on_datagram(
        self: &Arc<Self>,
        flows: &mut Flows<Assignment>,
        choices: &mut ChoiceLimiter,
        flow: FlowKey,
        payload: Bytes,
        now_ms: u64,
    ) {
        self.counters.count_received();
        let cluster_view = self.state.reader.load();
        let send_by = |assignment: &mut Assignment| {
            assignment.activity.record_datagram(now_ms);
            self.update_load(assignment, now_ms);
            self.share(assignment, &cluster_view, flow, now_ms);
            (assignment.machine.record.id, assignment.machine.node)
        };
        let mut before = None;
        let mut current = None;
        if let Some(assignment) = flows.record_datagram(&flow, now_ms) {
            before = Some(assignment.machine.record.id);
            current = self.is_current(assignment, &cluster_view, flow, now_ms).then(|| send_by(assignment));
        }
        let target = current.or_else(|| {
            // Remove the flow first, so that it does not count towards the hard limit of its Machine.
            flows.remove(&flow);
            let mut assignment = choices.choose(now_ms, || self.assign(&cluster_view, flow, now_ms))?;
            let target = send_by(&mut assignment);
            if before.is_some_and(|before| before != target.0) {
                self.counters.count_moved();
            }
            if flows.insert(flow, assignment, now_ms) {
                self.counters.count_evicted();
            }
            Some(target)
        });
        match target {
            Some((machine, node)) => {
                let direction = Direction::ToMachine;
                self.send_to_machine(node, ServiceDatagram { direction, machine, flow, payload });
            }
            None => self.counters.count_dropped(DropReason::NoMachine),
        }
    }

    /// Tells the nearest edges the Machine of a session, because anycast may bring its next datagram to one of them.
    fn share(&self, assignment: &mut Assignment, cluster_view: &ClusterView, flow: FlowKey, now_ms: u64) {
        if now_ms < assignment.share_ms
            || !assignment.activity.is_session()
            || cluster_view.cluster_store.level() < OPERATIONS_LEVEL
        {
            return;
        }
        assignment.share_ms = now_ms + SHARE_INTERVAL_MS;
        let others = cluster_view
            .nodes
            .iter()
            .filter(|(number, node)| node.alive && **number != self.state.config.node);
        let mut others: Vec<_> = others.map(|(number, _)| (self.state.peers.rtt(*number), *number)).collect();
        others.sort_unstable();
        let direction = Direction::ToEdge;
        let machine = assignment.machine.record.id;
        let hint = ServiceDatagram { direction, machine, flow, payload: Bytes::new() }.encode();
        for (_, node) in others.into_iter().take(SHARE_WITH) {
            // A lost one is repeated after the interval.
            let _sent = self.state.backhaul.send_udp(node, hint.clone());
        }
    }

    /// Continues the session of another edge at its Machine, if that can still serve it.
    fn take_over(&self, flows: &mut Flows<Assignment>, flow: FlowKey, machine: MachineId, now_ms: u64) {
        let cluster_view = self.state.reader.load();
        let app = app_of(&cluster_view, flow);
        let machine = cluster_view.machine(machine).filter(|machine| Some(machine.record.app) == app);
        if let Some(machine) = machine.filter(|_| flows.peek(&flow).is_none()) {
            // No cluster view has this version, so the Machine is checked before the first datagram goes there.
            let unchecked =
                Assignment { version: 0, ..Assignment::new(Arc::clone(machine), &cluster_view, 0) };
            flows.insert(flow, unchecked, now_ms);
        }
    }

    /// Records a datagram that a Machine has sent to a client. If the flow is not known, as after a restart of the node,
    /// it begins at this Machine.
    fn on_response(&self, flows: &mut Flows<Assignment>, flow: FlowKey, machine: MachineId, now_ms: u64) {
        if flows.record_datagram(&flow, now_ms).is_none() {
            let cluster_view = self.state.reader.load();
            let app = app_of(&cluster_view, flow);
            let Some(machine) =
                cluster_view.machine(machine).filter(|machine| Some(machine.record.app) == app)
            else {
                return;
            };
            flows.insert(flow, Assignment::new(Arc::clone(machine), &cluster_view, now_ms), now_ms);
        }
        if let Some(assignment) = flows.record_response(&flow, now_ms) {
            assignment.activity.record_response(now_ms);
            self.update_load(assignment, now_ms);
        }
    }

    /// Begins or ends counting a flow towards the load of its Machine.
    fn update_load(&self, assignment: &mut Assignment, now_ms: u64) {
        if !assignment.activity.counts(now_ms) {
            assignment.in_flight = None;
        } else if assignment.in_flight.is_none() {
            let mut in_flight =
                self.estimates.record_sent(&assignment.machine, &self.state.reader.load(), now_ms);
            // Count the flow as answered at once. Otherwise its end would count as a client that gave up waiting.
            in_flight.record_response(in_flight.estimate().own_requests(), now_ms);
            assignment.in_flight = Some(in_flight);
        }
    }

    /// Whether a flow stays at its Machine.
    fn is_current(
        &self,
        assignment: &mut Assignment,
        cluster_view: &ClusterView,
        flow: FlowKey,
        now_ms: u64,
    ) -> bool {
        if now_ms < assignment.chosen_ms + CHOICE_INTERVAL_MS {
            return true;
        }
        if self.state.peers.suspect(assignment.machine.node) {
            return false;
        }
        if assignment.version == cluster_view.version {
            return true;
        }
        let MachineView { record, node, .. } = &*assignment.machine;
        let target = (record.app, record.id, *node);
        let is_usable = app_of(cluster_view, flow) == Some(record.app)
            && choice::is_usable(&self.state, cluster_view, target, flow.public.port(), &self.estimates);
        if is_usable {
            assignment.version = cluster_view.version;
        }
        is_usable
    }

    /// Chooses the Machine of a flow; `None` if no Machine can serve it.
    fn assign(&self, cluster_view: &Arc<ClusterView>, flow: FlowKey, now_ms: u64) -> Option<Assignment> {
        let app = app_of(cluster_view, flow)?;
        let app = cluster_view.apps.get(&app)?;
        let choice = choice::choose(&self.state, cluster_view, app, flow.public.port(), &self.estimates);
        Some(Assignment::new(self.record(app, flow, choice)?.machine, cluster_view, now_ms))
    }

    /// Records the choice for `skein explain` and as a span, and returns the chosen Machine.
    fn record(&self, app: &AppView, flow: FlowKey, (chosen, steps): Choice) -> Option<AttemptTarget> {
        let (steps, steps_left_out) = steps.end();
        let begun_ms = clock::unix_ms();
        let request_id = RequestId {
            ulid: Ulid::from_parts(begun_ms, fastrand::u128(..)),
            region: self.state.config.region,
        };
        let addresses = FlowAddresses { from: flow.client, to: flow.public };
        let trace = self.state.begin_raw_trace(FLOW_METHOD, TraceKind::Flow, app.app.id, addresses);
        trace.set(attr::REQUEST_ID, || request_id.to_string());
        match &chosen {
            Ok(target) => trace.set(attr::MACHINE, || target.machine.record.id.to_string()),
            Err(code) => trace.fail(code.as_str()),
        }
        let mut record = RequestRecord {
            request_id,
            trace_id: trace.id(),
            begun_ms,
            edge: None,
            app: Some(app.app.name.clone()),
            org_id: Some(app.app.org),
            method: Cow::Borrowed(FLOW_METHOD),
            path: bounded(&flow.to_string(), MAX_PATH),
            steps,
            steps_left_out,
            causes: Vec::new(),
            ended: RequestOutcome {
                code: chosen.as_ref().err().map(|code| Cow::Borrowed(code.as_str())),
                machine: chosen.as_ref().ok().map(|target| target.machine.record.id),
                ..RequestOutcome::default()
            },
        };
        self.state.follow_up(TraceKind::Flow, flow.client, &mut record, &trace);
        self.records.insert(record);
        chosen.ok()
    }
}
