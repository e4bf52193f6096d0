//! Applies the inputs of a run to the world: requests, faults, and changes of Machines and apps.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use skein_model::facts::Proposal;
use skein_model::fault::LinkRule;
use skein_model::load::LoadClass;
use skein_model::machine::MachineState;
use skein_model::{ConfigHash, MachineId, NodeNumber};
use skein_routing::health::{ProbeHistory, PublishedHealth};
use ulid::Ulid;

use super::{ADMISSION_TIMEOUT, Event, Packet, World};
use crate::facts;
use crate::input::{APPS, Auto, Change, Input, MACHINES, Reply};
use crate::node::{Check, Machine, OpenRequest, config};
use crate::reference::{NodeStatus, Status};
use crate::request::{ClientRequest, Edge, RoutedRequest};
use crate::schedule::MS;

/// The time that a Machine's process takes to start.
const START_TIME: u64 = 200 * MS;
/// The time that a Machine's process takes to stop.
pub(super) const STOP_TIME: u64 = 300 * MS;

impl World {
    fn number(&self, node: u8) -> NodeNumber {
        NodeNumber(1 + u32::from(node) % self.node_regions.len() as u32)
    }

    pub(super) fn apply(&mut self, index: usize, input: Input) {
        if !matches!(input, Input::Request { .. } | Input::Load { .. }) {
            self.reference.record_manual_change(self.schedule.now());
        }
        match input {
            Input::Create { app, node } => self.create(index, app % APPS, self.number(node)),
            Input::Deploy { machine, app, node, soft, room, auto } => {
                let limits = (u32::from(soft.max(1)), u32::from(soft.max(1)) + u32::from(room));
                self.deploy(index, machine % MACHINES, app % APPS, self.number(node), limits, auto);
            }
            Input::Machine { machine, change } => self.change(machine % MACHINES, change),
            Input::Request { edge, app, post, count, takes, reply } => {
                for _ in 0..count {
                    self.request(self.number(edge), app % APPS, post, u64::from(takes) * MS, reply);
                }
            }
            Input::Load { edge, edges, app, count, gap, takes } => {
                for number in 0..count {
                    let edge = self.number(edge.wrapping_add(number % edges.max(1)));
                    let post = number % 4 == 3;
                    let takes = u64::from(takes) * MS;
                    let after = u64::from(number) * u64::from(gap) * MS;
                    self.schedule.after(after, Event::ClientRequest { edge, app: app % APPS, post, takes });
                }
            }
            Input::Drain { node, on } => self.drain(self.number(node), on),
            Input::Kill { node } => self.kill(self.number(node)),
            Input::Restart { node } => {
                self.start(self.number(node));
                self.update_fault_state();
            }
            Input::Pause { node, on } => {
                self.pause(self.number(node), on);
                self.update_fault_state();
            }
            Input::Skew { node, ms } => {
                let number = self.number(node);
                if let Some(node) = self.nodes.get_mut(&number) {
                    node.skew = ms.into();
                }
            }
            Input::Partition { at, one_way } => {
                let cut = LinkRule { cut: true, ..LinkRule::default() };
                let first = self.number(at).0;
                for (from, _) in self.node_regions.clone() {
                    for (to, _) in self.node_regions.clone() {
                        if (from.0 < first && to.0 >= first) || (!one_way && from.0 >= first && to.0 < first)
                        {
                            self.fault(from, to, cut);
                        }
                    }
                }
                self.update_fault_state();
            }
            Input::Degrade { from, to, loss, duplicate, delay } => {
                let share = |percent: u8| f64::from(percent.min(100)) / 100.0;
                let rule = LinkRule {
                    loss: share(loss),
                    duplicate: share(duplicate),
                    delay_us: u64::from(delay) * MS,
                    ..LinkRule::default()
                };
                self.fault(self.number(from), self.number(to), rule);
                self.update_fault_state();
            }
            Input::Heal => {
                self.heal();
                self.update_fault_state();
            }
            Input::FalseLoad { node, load } => self.set_false_load(self.number(node), load.map(u32::from)),
        }
    }

    fn create(&mut self, index: usize, app: u8, through: NodeNumber) {
        if self.nodes.get(&through).is_none_or(|node| node.incarnation.is_none() || node.paused) {
            return;
        }
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&through) else { return };
        let request = Ulid(1_000_000 + index as u128);
        let command = facts::create_app(1 + u128::from(app), &format!("app-{app}"));
        let proposal = Proposal { request, now_ms: node.unix_ms(now), command };
        let mut later = Vec::new();
        self.store.submit(now, through, proposal, &mut later);
        self.put_store(later);
    }

    fn deploy(
        &mut self,
        index: usize,
        alias: u8,
        app: u8,
        on: NodeNumber,
        (soft, hard): (u32, u32),
        auto: Auto,
    ) {
        let now = self.now();
        let app = facts::app_id(1 + u128::from(app));
        let Some(node) = self.nodes.get_mut(&on).filter(|node| node.incarnation.is_some() && !node.paused)
        else {
            return;
        };
        if self.machines_by_alias.contains_key(&alias) || !node.cluster_view.apps.contains_key(&app) {
            return;
        }
        let id = MachineId::from_bits((u64::from(alias) << 32) | (0x10_000 + index as u64));
        let mut hash = [0; 16];
        hash[..4].copy_from_slice(&soft.to_be_bytes());
        hash[4..8].copy_from_slice(&hard.to_be_bytes());
        let (kind, least) = match auto {
            Auto::Off => (0, 0),
            Auto::Starts => (1, 0),
            Auto::Both(least) => (2, least),
        };
        (hash[8], hash[9]) = (kind, least);
        let machine = Machine {
            id,
            app,
            config: Arc::new(config(soft, hard, auto)),
            hash: ConfigHash(hash),
            state: MachineState::Created,
            healthy: true,
            check: Check {
                is_well: true,
                history: ProbeHistory::default(),
                published: PublishedHealth::new(true),
            },
            withdrawn_since: None,
            cordoned: false,
            slots: Arc::default(),
            freed: Arc::default(),
            class: LoadClass::BelowSoft,
            since: now,
            incarnation: 0,
            should_run: true,
            min_running: least.into(),
            stop_reply: None,
        };
        let region = node.region;
        node.machines.insert(id, machine);
        self.machines_by_alias.insert(alias, (on, id));
        self.reference.add_machine(id, app, on, region, Some(hard));
        self.reference.set_limits(id, soft, auto != Auto::Off);
        self.boot(on, id);
    }

    /// Starts a Machine if it is meant to run, and publishes its state in any case.
    pub(super) fn boot(&mut self, number: NodeNumber, id: MachineId) {
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&number) else { return };
        if let Some(machine) = node.machines.get_mut(&id)
            && machine.should_run
            && machine.state != MachineState::Started
        {
            machine.incarnation += 1;
            machine.state = MachineState::Starting;
            machine.since = now;
            self.schedule.after(START_TIME, Event::ProcessChanged(number, id, machine.incarnation));
        }
        self.publish_state(number, id);
    }

    /// Completes the start or stop of a Machine's process.
    pub(super) fn on_process_change(&mut self, number: NodeNumber, id: MachineId, incarnation: u64) {
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&number).filter(|node| node.incarnation.is_some()) else {
            return;
        };
        let Some(machine) = node.machines.get_mut(&id).filter(|machine| machine.incarnation == incarnation)
        else {
            return;
        };
        let next = if machine.state == MachineState::Starting {
            MachineState::Started
        } else if machine.state == MachineState::Stopping {
            MachineState::Stopped
        } else {
            return;
        };
        machine.state = next;
        machine.since = now;
        self.publish_state(number, id);
        if next == MachineState::Stopped {
            self.fail_requests(number, id);
            let stop_reply =
                self.nodes.get_mut(&number).and_then(|node| node.machines.get_mut(&id)?.stop_reply.take());
            if let Some((to, round, sequence)) = stop_reply {
                self.send(number, to, Packet::StopAnswer { round, sequence, stopped: true }, 0);
            }
        }
    }

    fn change(&mut self, alias: u8, change: Change) {
        let now = self.now();
        let Some((number, id)) = self.machines_by_alias.get(&alias).copied() else { return };
        let Some(node) =
            self.nodes.get_mut(&number).filter(|node| node.incarnation.is_some() && !node.paused)
        else {
            return;
        };
        let Some(machine) = node.machines.get_mut(&id) else { return };
        match change {
            Change::Start => {
                machine.should_run = true;
                self.boot(number, id);
                return;
            }
            Change::Stop => {
                machine.should_run = false;
                if matches!(machine.state, MachineState::Started | MachineState::Starting) {
                    machine.incarnation += 1;
                    machine.state = MachineState::Stopping;
                    machine.since = now;
                    self.schedule.after(STOP_TIME, Event::ProcessChanged(number, id, machine.incarnation));
                }
            }
            Change::Cordon => machine.cordoned = true,
            Change::Uncordon => machine.cordoned = false,
            Change::Fail => return self.set_well(number, id, false),
            Change::Recover => return self.set_well(number, id, true),
            Change::Crash if machine.state == MachineState::Started => {
                machine.incarnation += 1;
                machine.state = MachineState::Stopped;
                machine.since = now;
                self.publish_state(number, id);
                self.fail_requests(number, id);
                self.boot(number, id);
                return;
            }
            Change::Crash => {}
            Change::Destroy => {
                node.machines.remove(&id);
                self.machines_by_alias.remove(&alias);
                self.publish_state(number, id);
                self.fail_requests(number, id);
                return;
            }
        }
        self.publish_state(number, id);
    }

    /// Publishes a Machine's current state to the worker, to gossip and to the reference model.
    pub(super) fn publish_state(&mut self, number: NodeNumber, id: MachineId) {
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&number) else { return };
        if let Some(machine) =
            node.machines.get_mut(&id).filter(|machine| machine.state != MachineState::Started)
        {
            machine.withdrawn_since = None;
        }
        node.publish(id, &self.clock);
        let machine = node.machines.get(&id);
        let status = machine.map_or(Status::default(), |machine| Status {
            exists: true,
            started: machine.state == MachineState::Started && machine.withdrawn_since.is_none(),
            healthy: machine.healthy,
            cordoned: machine.cordoned,
        });
        self.reference.set_machine(now, id, status);
        node.announce_machines();
    }

    fn drain(&mut self, number: NodeNumber, on: bool) {
        let now = self.now();
        let Some(node) =
            self.nodes.get_mut(&number).filter(|node| node.incarnation.is_some() && !node.paused)
        else {
            return;
        };
        node.draining.store(on, Ordering::Relaxed);
        node.announce_node();
        self.reference.set_node(now, number, NodeStatus { runs: true, answers: true, draining: on });
    }

    pub(super) fn request(&mut self, edge: NodeNumber, app: u8, post: bool, takes: u64, reply: Reply) {
        let now = self.now();
        let region = |node: u8| {
            let number = self.number(node);
            self.node_regions.iter().find(|(candidate, _)| *candidate == number).map(|(_, region)| *region)
        };
        let instruction = match reply {
            Reply::Plain => None,
            Reply::Region(node) => region(node).map(|region| format!("region={region}")),
            Reply::Instance(alias) => {
                let id = self.machines_by_alias.get(&alias).map(|(_, id)| *id);
                Some(format!("instance={}", id.unwrap_or(MachineId::from_bits(0xdead))))
            }
            Reply::App(app) => Some(format!("app=app-{}", app % APPS)),
            Reply::Elsewhere => Some("elsewhere=true".to_owned()),
        };
        let target = match reply {
            Reply::App(app) => Some(facts::app_id(1 + u128::from(app % APPS))),
            Reply::Plain | Reply::Region(_) | Reply::Instance(_) | Reply::Elsewhere => None,
        };
        let Some(node) = self.nodes.get_mut(&edge).filter(|node| node.incarnation.is_some() && !node.paused)
        else {
            return;
        };
        self.last_request_id += 1;
        self.counts.requests += 1;
        let id = self.last_request_id;
        let app = facts::app_id(1 + u128::from(app));
        let deadline = now + ADMISSION_TIMEOUT;
        let client = ClientRequest { id, app, post, takes, instruction, deadline };
        self.reference.record_held_request(now, &client, true);
        let edge_state = Edge {
            node: edge,
            clock: Arc::clone(&self.clock),
            peers: Arc::clone(&node.peers),
            regions: Arc::clone(&self.regions),
            draining: Arc::clone(&node.draining),
            reader: Rc::clone(&node.reader),
            queue: Rc::clone(&node.queue),
            estimates: Rc::clone(&node.estimates),
            budgets: Rc::clone(&node.budgets),
            demands: Rc::clone(&node.demands),
        };
        let rng = self.seed.child(&format!("request {id}"));
        let routing = RoutedRequest::begin(client, edge_state, rng, target);
        node.open_requests.insert(id, OpenRequest { routing, attempt: None, open: None, attempt_start: now });
        if node.cluster_view.apps.contains_key(&app) {
            self.reference.budgets.record_request(now, edge, app);
        }
        if let Some(incarnation) = node.incarnation {
            self.schedule.at(deadline, Event::Late(edge, incarnation, id));
        }
        self.advance(edge, id);
    }
}
