//! Writes: each is sent to the current leader until it succeeds or times out.

use std::sync::Arc;

use skein_model::NodeNumber;
use skein_model::facts::{Outcome, Proposal, Refusal};
use skein_storage::cluster_store::ProposeError;
use tokio::sync::oneshot;
use ulid::Ulid;

use super::message::{Answer, Event, FutureEvents, Kind};
use super::{ClusterStoreReplicas, Write};
use crate::net::Network;
use crate::schedule::Micros;

impl ClusterStoreReplicas {
    /// Starts a write through a node. If the node dies, the write gets no answer.
    pub(super) fn propose(
        &mut self,
        now: Micros,
        node: NodeNumber,
        proposal: Proposal,
        reply: oneshot::Sender<Answer>,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        let request = proposal.request;
        let deadline = now + self.params.write_timeout;
        let write = Write { proposal: Arc::new(proposal), reply, deadline, sent_to: None, accepted: None };
        self.writes.insert((node, request), write);
        self.retry(now, node, request, network, later);
    }

    /// Makes the next attempt of a write, and repeats this after each pause until the write ends.
    pub(super) fn retry(
        &mut self,
        now: Micros,
        node: NodeNumber,
        request: Ulid,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        let incarnation = self.replicas.get(&node).and_then(|replica| replica.incarnation);
        if let Some(incarnation) = incarnation.filter(|_| self.writes.contains_key(&(node, request))) {
            later.push((now + self.params.pause, Event::Retry(node, incarnation, request)));
            self.attempt(now, node, request, network, later);
        }
    }

    fn attempt(
        &mut self,
        now: Micros,
        node: NodeNumber,
        request: Ulid,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        let params = self.params;
        let Some(replica) = self.replicas.get_mut(&node) else { return };
        let Some(write) = self.writes.get_mut(&(node, request)) else { return };
        if now >= write.deadline {
            let answer = match write.accepted.take() {
                // The write was committed, although this node was disconnected in the meantime.
                Some((index, outcome)) => answer(index, outcome),
                None => Err(ProposeError::Timeout),
            };
            self.end(node, request, answer);
            return;
        }
        let minority = replica.quorum_lost(now, &self.voters, params.quorum_grace);
        let awaits_answer = write
            .sent_to
            .is_some_and(|(target, at)| Some(target) == replica.leader && now - at < params.call);
        if write.accepted.is_some() || (awaits_answer && minority.is_none()) {
            return;
        }
        let Some(leader) = replica.leader else { return };
        write.sent_to = Some((leader, now));
        let proposal = Arc::clone(&write.proposal);
        if leader != node {
            Self::send(now, node, leader, Kind::Propose(proposal), network, later);
        } else if let Some((reached, voters)) = minority {
            self.end(node, request, Err(ProposeError::NoQuorum { reached, voters }));
        } else {
            replica.append(Some(proposal));
            self.advance(now + params.disk, node, network, later);
        }
    }

    /// Handles a write that another node forwarded to this one.
    pub(super) fn on_forwarded_write(
        &mut self,
        now: Micros,
        number: NodeNumber,
        from: NodeNumber,
        proposal: &Arc<Proposal>,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        let (params, request) = (self.params, proposal.request);
        let Some(replica) = self.replicas.get_mut(&number) else { return };
        let no_quorum = replica.quorum_lost(now, &self.voters, params.quorum_grace);
        if !replica.leads() || no_quorum.is_some() {
            let kind = Kind::Rejected { request, no_quorum };
            Self::send(now, number, from, kind, network, later);
            return;
        }
        replica.append(Some(Arc::clone(proposal)));
        replica.forwarded.insert(request, from);
        self.advance(now + params.disk, number, network, later);
    }

    /// Handles a write that the leader has applied.
    #[expect(clippy::too_many_arguments, reason = "the time, the write, and the effects")]
    pub(super) fn report_applied(
        &mut self,
        now: Micros,
        leader: NodeNumber,
        request: Ulid,
        outcome: Result<Outcome, Refusal>,
        index: usize,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        let forwarded_by =
            self.replicas.get_mut(&leader).and_then(|replica| replica.forwarded.remove(&request));
        if let Some(from) = forwarded_by {
            let kind = Kind::Accepted { request, outcome, index };
            Self::send(now, leader, from, kind, network, later);
        } else {
            self.on_accepted(leader, request, outcome, index);
        }
    }

    /// Handles the commit of a write at the node through which it was submitted.
    pub(super) fn on_accepted(
        &mut self,
        node: NodeNumber,
        request: Ulid,
        outcome: Result<Outcome, Refusal>,
        index: usize,
    ) {
        if let Some(write) = self.writes.get_mut(&(node, request)) {
            write.accepted.get_or_insert((index, outcome));
        }
        let applied = self.replicas.get(&node).map_or(0, |replica| replica.applied);
        self.end_applied_writes(node, applied);
    }

    pub(super) fn on_rejected(
        &mut self,
        now: Micros,
        node: NodeNumber,
        request: Ulid,
        no_quorum: Option<(usize, usize)>,
    ) {
        let Some(write) = self.writes.get_mut(&(node, request)).filter(|write| write.accepted.is_none())
        else {
            return;
        };
        if let Some((reached, voters)) = no_quorum {
            self.end(node, request, Err(ProposeError::NoQuorum { reached, voters }));
        } else {
            // The next attempt goes to the leader at that time.
            write.sent_to = write.sent_to.filter(|(_, at)| now - *at < self.params.pause);
        }
    }

    /// Ends the writes of a node whose entries the node has applied.
    pub(super) fn end_applied_writes(&mut self, node: NodeNumber, applied: usize) {
        let node_writes = self.writes.range((node, Ulid(0))..=(node, Ulid(u128::MAX)));
        let done = node_writes
            .filter(|(_, write)| write.accepted.as_ref().is_some_and(|(index, _)| *index <= applied));
        let done: Vec<Ulid> = done.map(|((_, request), _)| *request).collect();
        for request in done {
            let accepted = self.writes.get_mut(&(node, request)).and_then(|write| write.accepted.take());
            if let Some((index, outcome)) = accepted {
                self.end(node, request, answer(index, outcome));
            }
        }
    }

    fn end(&mut self, node: NodeNumber, request: Ulid, answer: Answer) {
        if let Some(write) = self.writes.remove(&(node, request)) {
            // Sending fails only if the caller has dropped the receiver.
            let _receiver_dropped = write.reply.send(answer);
        }
    }

    /// Handles a message from the leader: writes that were not sent to this leader are sent at once.
    pub(super) fn on_leader_change(
        &mut self,
        now: Micros,
        node: NodeNumber,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        let leader = self.replicas.get(&node).and_then(|replica| replica.leader);
        let node_writes = self.writes.range((node, Ulid(0))..=(node, Ulid(u128::MAX)));
        let unsent = node_writes.filter(|(_, write)| {
            write.accepted.is_none() && write.sent_to.is_none_or(|(target, _)| Some(target) != leader)
        });
        let unsent: Vec<Ulid> = unsent.map(|((_, request), _)| *request).collect();
        for request in unsent {
            self.attempt(now, node, request, network, later);
        }
    }
}

fn answer(index: usize, outcome: Result<Outcome, Refusal>) -> Answer {
    Ok((outcome?, index as u64))
}
