//! The worker's side of requests, which uses the production's [`admit`].

use skein_cluster::admission::{AdmissionRequest, admit};
use skein_model::code::ErrorCode;
use skein_model::wire::{RefuseReason, Target};
use skein_model::{MachineId, NodeNumber};

use super::{Event, Packet, Preamble, World};
use crate::invariants;
use crate::node::ServedRequest;
use crate::request::PORT;

/// The maximum number of other edges' requests that are admitted while an edge waits and keeps asking. An
/// edge loses its turn if its waiting requests are all being tried elsewhere at that moment, so the limit
/// covers several rounds of all slots.
const MAX_OVERTAKING: u32 = 40;

impl World {
    /// Handles a request that arrives at a worker.
    pub(super) fn open(&mut self, number: NodeNumber, from: NodeNumber, open: Preamble) {
        let now = self.now();
        let Preamble {
            request, attempt, edge, hops, replays, app, machine, post, takes, instruction, ..
        } = open;
        let Some(node) = self.nodes.get(&number) else { return };
        let target = Target::Machine(machine);
        let admission = if node.is_draining() {
            Err((RefuseReason::Draining, 0))
        } else {
            admit(
                &node.local,
                AdmissionRequest { app, port: PORT, target, hops, edge },
                self.clock.instant(now),
            )
            .map_err(|refused| (refused.reason, refused.load))
        };
        let admission = match admission {
            Ok(admission) => admission,
            Err((reason, load)) => {
                if reason == RefuseReason::Full {
                    let verdict = self.reference.record_refusal(now, machine, edge);
                    self.check(invariants::refused_only_when_full(machine, edge, verdict));
                    self.watch_slots(number, machine);
                }
                self.send(number, from, Packet::Refused { request, attempt, reason, load }, 0);
                return;
            }
        };
        let machine = admission.machine.id;
        let load = admission.permit.in_flight();
        let running = self.reference.record_request_start(now, machine);
        let (machine_app, hard) =
            self.reference.app_and_hard_limit(machine).unwrap_or((admission.machine.app, None));
        self.check(invariants::delivered_to_its_app(request, app, machine, machine_app));
        self.check(invariants::within_hard_limit(machine, running, hard));
        let taken = self.reference.record_admission(now, machine, edge);
        self.check(invariants::reserved_slots_are_kept(machine, edge, taken));
        self.check(invariants::no_edge_starves(machine, taken, MAX_OVERTAKING));
        self.note(format_args!("request {request} of {edge}: {machine} takes it, {running} in flight"));
        let times = self.reference.record_execution(request, replays);
        self.check(invariants::executed_at_most_once(
            format_args!("{request} in hop {replays}"),
            !post,
            times,
        ));
        self.last_autostop_or_admission_id += 1;
        let work = self.last_autostop_or_admission_id;
        let not_before = self.send(number, from, Packet::Admitted { request, attempt, load }, 0);
        let key = (from, request, attempt);
        let permit = admission.permit;
        if let Some(node) = self.nodes.get_mut(&number) {
            node.served_requests
                .insert(work, ServedRequest { from: key, machine, permit, instruction, not_before });
            if let Some(incarnation) = node.incarnation {
                self.schedule.after(takes, Event::Served(number, incarnation, work));
            }
        }
        self.update_load_class(number, machine);
    }

    /// Handles the end of a request at a Machine.
    pub(super) fn on_served(&mut self, number: NodeNumber, work: u64) {
        let now = self.now();
        let Some(work) = self.nodes.get_mut(&number).and_then(|node| node.served_requests.remove(&work))
        else {
            return;
        };
        let ServedRequest { from: (edge, request, attempt), machine, permit, instruction, not_before } = work;
        let load = permit.in_flight();
        drop(permit);
        self.reference.record_request_end(now, machine);
        self.offer_freed_slots(number, machine);
        self.send(number, edge, Packet::Head { request, attempt, load, instruction }, not_before);
        self.update_load_class(number, machine);
    }

    /// Fails the requests of a Machine whose process has ended.
    pub(super) fn fail_requests(&mut self, number: NodeNumber, machine: MachineId) {
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let broken: Vec<u64> = node
            .served_requests
            .iter()
            .filter(|(_, work)| work.machine == machine)
            .map(|(key, _)| *key)
            .collect();
        let broken: Vec<ServedRequest> =
            broken.into_iter().filter_map(|key| node.served_requests.remove(&key)).collect();
        for ServedRequest { from: (edge, request, attempt), not_before, .. } in broken {
            self.reference.record_request_end(now, machine);
            let reset = Packet::Reset { request, attempt, code: ErrorCode::PU02, reached_app: true };
            self.send(number, edge, reset, not_before);
        }
        self.offer_freed_slots(number, machine);
        self.update_load_class(number, machine);
    }

    /// Makes a worker report this load for all its Machines, or the true load if `None`.
    pub(super) fn set_false_load(&mut self, number: NodeNumber, load: Option<u32>) {
        let now = self.now();
        let Some(node) =
            self.nodes.get_mut(&number).filter(|node| node.incarnation.is_some() && !node.paused)
        else {
            return;
        };
        node.false_load = load;
        self.reference.set_reports_full(now, number, load.is_some_and(|load| load > 0));
        for machine in node.machines.keys().copied().collect::<Vec<_>>() {
            self.update_load_class(number, machine);
        }
    }

    fn update_load_class(&mut self, number: NodeNumber, id: MachineId) {
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let Some(machine) = node.machines.get_mut(&id) else { return };
        let Some((_, service, _)) = machine.config.tcp_service(PORT) else { return };
        let load = node.false_load.unwrap_or(machine.slots.in_flight());
        let class = machine.class.next(load, service.limits());
        if class != machine.class {
            machine.class = class;
            self.publish_state(number, id);
        }
    }
}
