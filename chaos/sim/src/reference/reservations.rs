//! The reference model of a full Machine's reservations: the edges that have a free slot reserved, and the
//! edges that wait for a slot.

use std::collections::BTreeMap;

use skein_model::NodeNumber;
use skein_model::slot_reservations::{RESERVATION, WAITING_EXPIRY};

use super::history::History;
use crate::schedule::{Micros, micros};

/// The reservations and the waiting edges of one Machine.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// The reserved slots: the edge, and the time of the reservation.
    pub(super) reserved: Vec<(NodeNumber, Micros)>,
    /// The time of the last reservation.
    pub(super) last: Option<Micros>,
    /// The waiting edges: the time of the edge's last request for a slot, and the number of other edges'
    /// requests admitted since it began to wait.
    pub(super) waits: BTreeMap<NodeNumber, (Micros, u32)>,
    /// Whether every slot was taken or reserved.
    pub(super) claimed: History<bool>,
}

impl Reservations {
    /// Removes expired reservations, and edges that have not asked for a slot for too long. `free` is the
    /// number of free slots.
    pub(super) fn expire(&mut self, now: Micros, free: u32) {
        while let Some((_, at)) =
            self.reserved.first().filter(|(_, at)| at + micros(RESERVATION) <= now).copied()
        {
            self.reserved.remove(0);
            self.claimed.set(at + micros(RESERVATION), free as usize <= self.reserved.len());
        }
        self.waits.retain(|_, (last_request, _)| *last_request + micros(WAITING_EXPIRY) >= now);
    }

    /// Returns the number of slots reserved for other edges.
    pub(super) fn for_others(&self, edge: NodeNumber) -> u32 {
        self.reserved.iter().filter(|(to, _)| *to != edge).count() as u32
    }

    /// Records whether a slot is available, after a change.
    pub(super) fn record_availability(&mut self, now: Micros, free: u32) {
        self.claimed.set(now, free as usize <= self.reserved.len());
    }

    pub(super) fn had_any_since(&self, from: Micros) -> bool {
        self.last.is_some_and(|last| last + micros(RESERVATION) >= from)
    }
}

/// The state of a Machine's slots when it admits a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotState {
    /// The number of free slots, or `None` if the Machine has no hard limit.
    pub free: Option<u32>,
    /// The number of slots reserved for other edges, or 0 if one was reserved for this edge.
    pub others: u32,
    pub edges: usize,
    /// Of the edges that still wait, the edge that has seen the most requests of other edges admitted, with
    /// that number first.
    pub starved: Option<(u32, NodeNumber)>,
}
