//! Records which apps, hosts and ports the Machines of this node call, so that a search knows which faults matter.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use skein_model::app_faults::{Party, is_outside_name};
use skein_model::dependency_use::{Callee, DependencyUse};
use skein_model::sixpn::FlowAddresses;

use super::decider::{Direction, Passage};
use crate::packets::filter::is_probably_client;
use crate::packets::summary::Segment;

/// Further uses are left out, such as those of a crawler.
const MAX_USES: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Dependencies {
    /// The end of the recording, in milliseconds of the monotonic clock; `None` after it.
    until_ms: Option<u64>,
    uses: BTreeSet<DependencyUse>,
}

impl Dependencies {
    /// An empty record that grows for `time`.
    pub(super) fn new(time: Duration, now_ms: u64) -> Self {
        let until_ms = now_ms.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        Self { until_ms: (until_ms > now_ms).then_some(until_ms), uses: BTreeSet::new() }
    }

    pub(super) fn is_recording(&self) -> bool {
        self.until_ms.is_some()
    }

    /// Ends the recording if its time is over.
    pub(super) fn expire(&mut self, now_ms: u64) {
        self.until_ms.take_if(|until_ms| *until_ms <= now_ms);
    }

    pub(super) fn uses(&self) -> Vec<DependencyUse> {
        self.uses.iter().cloned().collect()
    }

    /// Records a packet that opens a connection, or is the datagram of a client.
    pub(super) fn observe(&mut self, passage: &Passage) {
        let FlowAddresses { from, to } = passage.connection;
        let is_call = match passage.segment {
            // The proxy has not chosen a Machine yet.
            Some(Segment::Opens) => !matches!(passage.receiver.party, Party::Proxy(_)),
            Some(_) => false,
            None => to.port() != 0 && is_probably_client(from.port(), to.port()),
        };
        if is_call && passage.direction == Direction::Sent {
            self.add(&passage.sender.party, &passage.receiver.party, to, passage.segment.is_some());
        }
    }

    /// Records a call to the address `dialled`. `is_chosen` says whether a proxy stands for the Machine that gets it.
    pub(super) fn add(&mut self, caller: &Party, callee: &Party, dialled: SocketAddr, is_chosen: bool) {
        let Party::Machine(caller) = caller else { return };
        if !self.is_recording() || self.uses.len() == MAX_USES {
            return;
        }

        let callee = match callee {
            Party::Machine(machine) => {
                Callee::App { name: machine.app.clone(), group: machine.group.clone() }
            }
            Party::Proxy(machines) => {
                let Some(machine) = machines.first() else { return };
                let group = if is_chosen { machine.group.clone() } else { None };
                Callee::App { name: machine.app.clone(), group }
            }
            Party::Outside(host) => {
                let name = host.names.first().filter(|name| is_outside_name(name));
                Callee::Host { name: name.cloned(), address: host.address }
            }
        };
        self.uses.insert(DependencyUse { caller: caller.app.clone(), callee, port: dialled.port() });
        if self.uses.len() == MAX_USES {
            tracing::warn!(limit = MAX_USES, "the record of dependencies is full; further ones are left out");
        }
    }
}
