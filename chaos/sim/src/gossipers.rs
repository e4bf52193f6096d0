//! Connects the gossip models of all nodes: ticks, evaluations and messages.
//!
//! The caller owns the clock. [`Gossipers::handle`] handles an event that is due and returns the events that
//! follow.

use std::collections::BTreeMap;

use skein_cluster::Members;
use skein_model::NodeNumber;
use skein_model::random::Seed;

use crate::async_bridge::PendingNodes;
use crate::gossip::{Gossiper, Member, Message, Outgoing, Params};
use crate::net::{Class, MAX_DATAGRAM, Network};
use crate::schedule::Micros;

/// An event of one node. Events with an incarnation are ignored if the node has restarted since.
#[derive(Debug, Clone)]
pub enum Event {
    Tick(NodeNumber, u64),
    /// The node evaluates its gossip state.
    Evaluate(NodeNumber, u64),
    /// A message arrives. It is delivered even if the receiver has restarted since it was sent.
    Arrive {
        from: NodeNumber,
        to: NodeNumber,
        message: Message,
    },
}

impl Event {
    pub fn node(&self) -> NodeNumber {
        match self {
            Self::Tick(node, _) | Self::Evaluate(node, _) => *node,
            Self::Arrive { to, .. } => *to,
        }
    }
}

#[derive(Debug)]
struct RunningNode {
    gossiper: Gossiper,
    incarnation: u64,
    evaluation_scheduled: bool,
}

/// The gossip models of all running nodes.
#[derive(Debug, Default)]
pub struct Gossipers {
    nodes: BTreeMap<NodeNumber, RunningNode>,
    params: Params,
    incarnations: u64,
    pending: PendingNodes,
}

/// Future events with their times.
pub type FutureEvents = Vec<(Micros, Event)>;

impl Gossipers {
    /// Returns the models of a cluster without nodes. `params` applies to all nodes added later.
    pub fn new(params: Params) -> Self {
        Self { nodes: BTreeMap::new(), params, incarnations: 0, pending: PendingNodes::default() }
    }

    /// Starts a node. Its first tick is due now. The caller sets the node's records through the returned
    /// handle and then calls [`Gossipers::process_changes`].
    pub fn start(
        &mut self,
        now: Micros,
        number: NodeNumber,
        generation: u64,
        rng: Seed,
        later: &mut FutureEvents,
    ) -> Member {
        self.incarnations += 1;
        let gossiper = Gossiper::new(number, generation, self.params, rng, self.pending.clone());
        let member = gossiper.member().clone();
        self.nodes.insert(
            number,
            RunningNode { gossiper, incarnation: self.incarnations, evaluation_scheduled: false },
        );
        later.push((now, Event::Tick(number, self.incarnations)));
        member
    }

    /// Schedules an evaluation for each node whose records changed since the last call.
    pub fn process_changes(&mut self, now: Micros, later: &mut FutureEvents) {
        for number in self.pending.take() {
            if let Some(node) = self.nodes.get_mut(&number) {
                node.schedule_evaluation(now, number, later);
            }
        }
    }

    /// Kills a node without notice to the others.
    pub fn kill(&mut self, number: NodeNumber) {
        self.nodes.remove(&number);
    }

    /// Returns a node's gossip model, if the node runs.
    pub fn gossiper(&self, number: NodeNumber) -> Option<&Gossiper> {
        self.nodes.get(&number).map(|node| &node.gossiper)
    }

    /// Returns the members that a node knows, or `None` if the node does not run.
    pub fn members(&self, number: NodeNumber) -> Option<&Members> {
        self.gossiper(number).map(Gossiper::members)
    }

    pub fn running(&self) -> impl Iterator<Item = NodeNumber> {
        self.nodes.keys().copied()
    }

    /// Handles an event. Returns the node whose members changed, if any did.
    pub fn handle(
        &mut self,
        now: Micros,
        event: Event,
        network: &mut Network,
        later: &mut FutureEvents,
    ) -> Option<NodeNumber> {
        let number = event.node();
        let node = self.nodes.get_mut(&number)?;
        match event {
            Event::Tick(_, incarnation) if incarnation == node.incarnation => {
                for message in node.gossiper.tick(now) {
                    send(now, number, message, network, later);
                }
                node.schedule_evaluation(now, number, later);
                later.push((now + self.params.tick, Event::Tick(number, incarnation)));
                None
            }
            Event::Evaluate(_, incarnation) if incarnation == node.incarnation => {
                node.evaluation_scheduled = false;
                let (changed, messages) = node.gossiper.evaluate(now);
                for message in messages {
                    send(now, number, message, network, later);
                }
                changed.then_some(number)
            }
            Event::Tick(..) | Event::Evaluate(..) => None,
            Event::Arrive { from, message, .. } => {
                let (due, answer) = node.gossiper.receive(now, from, message);
                if let Some(answer) = answer {
                    send(now, number, answer, network, later);
                }
                if due {
                    node.schedule_evaluation(now, number, later);
                }
                None
            }
        }
    }
}

impl RunningNode {
    fn schedule_evaluation(&mut self, now: Micros, number: NodeNumber, later: &mut FutureEvents) {
        if !std::mem::replace(&mut self.evaluation_scheduled, true) {
            later.push((self.gossiper.next_evaluation(now), Event::Evaluate(number, self.incarnation)));
        }
    }
}

fn send(now: Micros, from: NodeNumber, outgoing: Outgoing, network: &mut Network, later: &mut FutureEvents) {
    let Outgoing { to, message, bytes } = outgoing;
    let class = if bytes <= MAX_DATAGRAM { Class::Datagram } else { Class::Stream };
    for at in network.send(now, from, to, class, bytes) {
        later.push((at, Event::Arrive { from, to, message: message.clone() }));
    }
}
