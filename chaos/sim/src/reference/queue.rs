//! The reference model of the edges' queues.

use std::time::Instant;

use skein_model::{AppId, NodeNumber};
use skein_routing::balance::Constraint;
use skein_routing::queue::MachineFilter;

use crate::schedule::Micros;

/// A request that waits in a queue.
#[derive(Debug, Clone)]
pub(super) struct Waiter {
    edge: NodeNumber,
    request: u64,
    pub(super) app: AppId,
    pub(super) constraint: Constraint,
    filter: MachineFilter,
    is_trying: bool,
    arrived_at: Instant,
    pub(super) since: Micros,
    /// The time since which the request has been the first in its queue, if it is the first.
    pub(super) first_since: Option<Micros>,
}

impl Waiter {
    fn matches(&self, edge: NodeNumber, request: u64) -> bool {
        self.edge == edge && self.request == request
    }

    fn is_for(&self, edge: NodeNumber, app: AppId, filter: &MachineFilter) -> bool {
        self.edge == edge && self.app == app && self.filter == *filter
    }
}

/// The waiting requests of all edges, in the order of their arrival. Requests at one edge that can use the
/// same Machines form one queue.
#[derive(Debug, Default)]
pub struct Queues(Vec<Waiter>);

impl Queues {
    /// Returns the number of requests that wait at an edge: for the app, and in total.
    pub fn waiting(&self, edge: NodeNumber, app: AppId) -> (usize, usize) {
        let at_edge = self.0.iter().filter(|waiter| waiter.edge == edge);
        (at_edge.clone().filter(|waiter| waiter.app == app).count(), at_edge.count())
    }

    /// Adds a request to its queue, behind those that arrived at the edge before it.
    pub fn record_join(
        &mut self,
        now: Micros,
        edge: NodeNumber,
        request: u64,
        app: AppId,
        (constraint, filter, arrived_at): (Constraint, MachineFilter, Instant),
    ) {
        let index = self.0.partition_point(|waiter| waiter.arrived_at <= arrived_at);
        let ahead = self.0[..index].iter().any(|waiter| waiter.is_for(edge, app, &filter));
        let behind = self.0[index..].iter_mut().filter(|waiter| waiter.is_for(edge, app, &filter));
        behind.for_each(|waiter| waiter.first_since = None);
        let first_since = (!ahead).then_some(now);
        let is_trying = false;
        let since = now;
        self.0.insert(
            index,
            Waiter { edge, request, app, constraint, filter, is_trying, arrived_at, since, first_since },
        );
    }

    /// Records that a woken request tries again from its place in the queue. Returns an earlier request in
    /// the same queue that is not being tried, if there is one.
    pub fn record_try(&mut self, edge: NodeNumber, request: u64) -> Option<u64> {
        let index = self.0.iter().position(|w| w.matches(edge, request))?;
        if std::mem::replace(&mut self.0[index].is_trying, true) {
            return None;
        }
        let Waiter { app, filter, .. } = &self.0[index];
        let ahead = self.0[..index].iter().find(|w| w.is_for(edge, *app, filter) && !w.is_trying);
        ahead.map(|waiter| waiter.request)
    }

    /// Records that the request found no capacity and continues to wait for `filter`. It keeps its position
    /// from its arrival.
    pub fn record_wait(&mut self, now: Micros, edge: NodeNumber, request: u64, filter: MachineFilter) {
        let Some(index) = self.0.iter().position(|w| w.matches(edge, request)) else { return };
        let waiter = &mut self.0[index];
        waiter.is_trying = false;
        if waiter.filter == filter {
            return;
        }
        let app = waiter.app;
        let before = std::mem::replace(&mut waiter.filter, filter.clone());
        for filter in [before, filter] {
            let mut queue = self.0.iter_mut().filter(|waiter| waiter.is_for(edge, app, &filter));
            if let Some(first) = queue.next() {
                first.first_since.get_or_insert(now);
            }
            queue.for_each(|behind| behind.first_since = None);
        }
    }

    /// Returns the first request that waits for the same Machines, when a request goes to a Machine without
    /// having joined the queue.
    pub fn first_waiting(&self, edge: NodeNumber, app: AppId, filter: &MachineFilter) -> Option<u64> {
        let ahead = self.0.iter().find(|waiter| waiter.is_for(edge, app, filter));
        ahead.map(|waiter| waiter.request)
    }

    pub(super) fn remove(&mut self, now: Micros, edge: NodeNumber, request: u64) -> Option<Waiter> {
        let index = self.0.iter().position(|w| w.matches(edge, request))?;
        let left = self.0.remove(index);
        let next = self.0.iter_mut().find(|waiter| waiter.is_for(edge, left.app, &left.filter));
        next.filter(|next| next.first_since.is_none())
            .into_iter()
            .for_each(|next| next.first_since = Some(now));
        Some(left)
    }

    /// Returns the queue entry of a request.
    pub(super) fn waiter(&self, edge: NodeNumber, request: u64) -> Option<&Waiter> {
        self.0.iter().find(|waiter| waiter.matches(edge, request))
    }

    /// Removes the queues of an edge whose process ended.
    pub(super) fn forget_edge(&mut self, edge: NodeNumber) {
        self.0.retain(|waiter| waiter.edge != edge);
    }
}
