//! Prepares the attempt at the Machine that was chosen. If this edge cannot reach the Machine's node, an intermediate
//! node relays the attempt.

use std::sync::Arc;

use skein_model::id::NodeNumber;
use skein_model::relay;

use super::resources::{EdgeResources, Event, QueuePlace, RoutingInputs};
use super::state::RelayState;
use super::step::AttemptTarget;
use super::{Choice, Routing};
use crate::balance::{Candidate, Pick};
use crate::estimate::AttemptEnd;

impl AttemptTarget {
    /// The node that the attempt is sent to.
    pub fn next_hop(&self) -> NodeNumber {
        self.via.unwrap_or(self.machine.node)
    }

    /// Whether another path to the same Machine exists. A failure of this path then says nothing about the
    /// Machine.
    pub fn has_other_path<S>(&self, inputs: &RoutingInputs<'_, S>) -> bool {
        self.may_relay && relay_for(inputs, self.machine.node).is_some_and(|other| Some(other) != self.via)
    }

    /// Decides whether to abort the attempt because its next hop does not respond. If so, takes one retry from the
    /// app's retry budget.
    ///
    /// The node may only be slow, so the attempt is aborted only if the request is safe to send again (`can_repeat`),
    /// another Machine or another path to this Machine exists, and the budget has a retry left.
    pub fn try_abandon_silent_hop<S: EdgeResources>(
        &self,
        can_repeat: bool,
        inputs: &RoutingInputs<'_, S>,
    ) -> bool {
        can_repeat
            && (self.may_switch_machine || self.has_other_path(inputs))
            && inputs.shared.take_retry(self.app, inputs.now_ms)
    }
}

fn relay_for<S>(inputs: &RoutingInputs<'_, S>, to: NodeNumber) -> Option<NodeNumber> {
    relay::via(inputs.cluster_view, inputs.proximity, inputs.regions, inputs.node, to)
}

impl<S: EdgeResources> Routing<S> {
    /// Prepares the attempt at the selected Machine, if the app's retry budget allows it.
    pub(super) fn attempt(
        &mut self,
        pick: &Pick<'_>,
        candidates: &[Candidate<'_>],
        inputs: &RoutingInputs<'_, S>,
    ) -> Choice {
        if let Err(error) = self.charge_retry(inputs) {
            return Choice::Fail(error);
        }
        // The request has a Machine to try, so it no longer waits for a Machine to start.
        self.waiting.start = None;
        let Candidate { machine, service, load, limits, suspect, alive, .. } = pick.candidate;
        let may_relay = self.tries.relay_state != RelayState::Disabled;
        // Skip a node that both this edge and an intermediate node recently failed to reach. Once relaying is disabled,
        // a direct attempt is the last resort, so the node is tried anyway (see `retry_without_relay`).
        //
        // This check must precede `on_more_slots` below: the free slots of an unreachable Machine are no reason to wake
        // the next queued request.
        if may_relay && relay::is_out_of_reach(inputs.cluster_view, inputs.proximity, machine.node) {
            self.skip_unreachable_machine(machine, inputs);
            return Choice::Reconsider;
        }
        let is_other = |other: &Candidate<'_>| other.machine.record.id != machine.record.id;
        // A switch needs another candidate on a responsive node. If the selected Machine's own node is suspect, the
        // Machine was picked as the last resort, so there is no better Machine to switch to.
        let may_switch_machine =
            !suspect && candidates.iter().any(|other| is_other(other) && other.alive && !other.suspect);
        let via = if suspect && may_relay && machine.node != inputs.node {
            relay_for(inputs, machine.node)
        } else {
            None
        };
        if let Some(via) = via {
            let name = inputs.cluster_view.cluster_store.node(via).map(|node| node.name.clone());
            self.log(inputs.now).relayed(machine.record.id, via, name);
            inputs.shared.count(Event::Relayed);
        }
        // If the Machine has a free slot left after this request, wake the next queued request.
        if let Some(queued) = &self.waiting.queued
            && limits.hard.is_none_or(|hard| load.saturating_add(1) < hard)
        {
            queued.place.on_more_slots();
        }
        if std::mem::replace(&mut self.tries.has_tried, true) {
            inputs.shared.count(Event::Retried);
        }
        // If this Machine replaces the preferred Machine, a request header tells the app so.
        self.set_preferred_unavailable_header(machine.record.id);
        self.history.attempts += 1;
        self.history.target = Some((machine.record.id, machine.node));
        let estimate = inputs.estimates.get(machine.record.id);
        let is_test =
            estimate.is_some_and(|estimate| estimate.outlier.is_test(machine.health_ms, inputs.now_ms));
        let may_hedge = self.may_hedge(machine, is_test, inputs);
        let machine = Arc::clone(machine);
        Choice::Attempt(AttemptTarget {
            app: self.route.app,
            machine,
            service,
            via,
            may_switch_machine,
            may_relay,
            is_hop_down: via.is_none() && (suspect || !alive),
            may_hedge,
            end_if_dropped: AttemptEnd::Abandoned,
            is_test,
            sent_ms: inputs.now_ms,
        })
    }

    /// Switches to direct attempts after an intermediate node has failed to reach a Machine's node. The Machine's node
    /// may be slow rather than down, so a direct attempt can still succeed. Returns false if no intermediate node has
    /// failed.
    pub(super) fn retry_without_relay(&mut self) -> bool {
        let has_failed = self.tries.relay_state == RelayState::Failed;
        if has_failed {
            self.tries.relay_state = RelayState::Disabled;
            // An unreachable Machine is recorded as a refusal, so readmit the refused Machines for the direct attempt.
            self.readmit_refused();
        }
        has_failed
    }
}
