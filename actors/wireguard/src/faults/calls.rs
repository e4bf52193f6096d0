//! Records when the Machines of this node use their dependencies, while any fault is injected. A request that a Machine
//! serves in such a time names the faults between the two.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use skein_model::app_faults::{AppEffect, AppFault, Party};
use skein_model::event::{Dependency, Period};
use skein_model::sixpn::FlowAddresses;
use skein_model::{MachineId, NodeNumber};

use super::decider::{Direction, Passage};
use crate::packets::filter::is_probably_client;
use crate::packets::summary::Segment;

/// Uses with a shorter pause between them are one period, in microseconds.
const MIN_PAUSE_US: u64 = 20_000;
/// The latest periods that are kept for each Machine and dependency, and the most of these pairs.
const MAX_PERIODS: usize = 512;
const MAX_PAIRS: usize = 1_024;
const MAX_UNANSWERED: usize = 16_384;

/// A Machine, its port, and the address that it has called.
type Connection = (MachineId, u16, SocketAddr);

#[derive(Debug, Default)]
pub(super) struct Calls {
    /// The end of the recording, in microseconds since 1970; `None` after it.
    until_us: Option<u64>,
    periods: BTreeMap<(MachineId, Dependency), VecDeque<Period>>,
    /// Since when data has had no answer. Meanwhile a request may wait for a pooled connection, without any packet.
    unanswered: BTreeMap<Connection, (Dependency, u64)>,
}

/// What a packet means for a connection to a dependency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallStep {
    /// A Machine gives up a handshake or a datagram without a packet, so these count only for their moment.
    Tries,
    Asks,
    IsAnswered,
    Ends,
}

impl Calls {
    pub(super) fn is_recording(&self) -> bool {
        self.until_us.is_some()
    }

    pub(super) fn record_until(&mut self, until_us: u64, now_us: u64) {
        self.expire(now_us);
        self.until_us = Some(until_us);
        self.expire(now_us);
    }

    /// Ends the recording if its time is over.
    pub(super) fn expire(&mut self, now_us: u64) {
        let Some(until_us) = self.until_us.take_if(|until_us| *until_us < now_us) else { return };
        for ((machine, ..), (dependency, from_us)) in std::mem::take(&mut self.unanswered) {
            self.add(machine, dependency, Period { from_us, until_us: until_us.max(from_us) });
        }
    }

    pub(super) fn observe(&mut self, passage: &Passage, here: NodeNumber, faults: &[AppFault], now_us: u64) {
        let FlowAddresses { from, to } = passage.connection;
        let (source, target) = if passage.direction == Direction::Sent { (from, to) } else { (to, from) };
        let is_of_client = is_probably_client(source.port(), target.port());
        let (client, port, server, address) = if is_of_client {
            (&passage.sender, source.port(), &passage.receiver, target)
        } else {
            (&passage.receiver, target.port(), &passage.sender, source)
        };
        let Party::Machine(machine) = &client.party else { return };
        let is_unrouted = matches!(&server.party, Party::Proxy(machines) if machines.is_empty());
        if !self.is_recording() || machine.node != here || is_unrouted {
            return;
        }
        let step = match passage.segment {
            None | Some(Segment::Opens | Segment::Accepts) => CallStep::Tries,
            Some(Segment::CarriesData) if is_of_client => CallStep::Asks,
            Some(Segment::CarriesData) => CallStep::IsAnswered,
            Some(Segment::Closes | Segment::Resets) => CallStep::Ends,
            Some(Segment::Empty) => return,
        };
        let applies = |fault: &&AppFault| match fault.effect {
            AppEffect::Link(_) | AppEffect::ResetOpen | AppEffect::ResetAll => {
                fault.affects(client, server) || fault.affects(server, client)
            }
            AppEffect::Refuse => passage.segment == Some(Segment::Opens) && fault.affects(client, server),
            AppEffect::Measure => false,
        };
        let dependency =
            dependency(&server.party, faults.iter().filter(applies).map(|fault| fault.id).collect());
        self.on_step((machine.id, port, address), dependency, step, now_us);
    }

    fn on_step(&mut self, connection: Connection, dependency: Dependency, step: CallStep, now_us: u64) {
        let (machine, ..) = connection;
        let mut period = Period { from_us: now_us, until_us: now_us };
        // Since the call, the proxy may have chosen a Machine, and faults may have come or gone.
        if let Some((asked, from_us)) = self.unanswered.remove(&connection) {
            period.from_us = from_us;
            self.add(machine, asked, period);
        } else if step == CallStep::Ends {
            return;
        }
        if step == CallStep::Asks && self.unanswered.len() < MAX_UNANSWERED {
            self.unanswered.insert(connection, (dependency.clone(), now_us));
        }
        self.add(machine, dependency, period);
    }

    fn add(&mut self, machine: MachineId, dependency: Dependency, mut period: Period) {
        let periods = self.periods.entry((machine, dependency)).or_default();
        while let Some(last) = periods.back().filter(|last| last.until_us + MIN_PAUSE_US >= period.from_us) {
            period = Period {
                from_us: last.from_us.min(period.from_us),
                until_us: last.until_us.max(period.until_us),
            };
            periods.pop_back();
        }
        if periods.len() == MAX_PERIODS {
            periods.pop_front();
        }
        periods.push_back(period);
        if self.periods.len() > MAX_PAIRS {
            let last_use = |periods: &VecDeque<Period>| periods.back().map(|period| period.until_us);
            let oldest = self.periods.values().filter_map(last_use).min();
            self.periods.retain(|_, periods| last_use(periods) != oldest);
        }
    }

    pub(super) fn of(&self, machine: MachineId, now_us: u64) -> BTreeMap<Dependency, Vec<Period>> {
        let mut used: BTreeMap<Dependency, Vec<Period>> = BTreeMap::new();
        for ((_, dependency), periods) in self.periods.iter().filter(|((own, _), _)| *own == machine) {
            used.entry(dependency.clone()).or_default().extend(periods);
        }
        for (_, (dependency, from_us)) in self.unanswered.iter().filter(|((own, ..), _)| *own == machine) {
            used.entry(dependency.clone()).or_default().push(Period { from_us: *from_us, until_us: now_us });
        }
        used
    }
}

fn dependency(server: &Party, faults: Vec<u64>) -> Dependency {
    let machines = match server {
        Party::Machine(machine) => std::slice::from_ref(machine),
        Party::Proxy(machines) => machines,
        Party::Outside(_) => &[],
    };
    Dependency {
        app: machines.first().map(|machine| machine.app.clone()),
        machines: machines.iter().map(|machine| (machine.id, machine.node)).collect(),
        faults,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// The seconds in which a Machine uses its dependency, of the first ten.
    fn used_seconds(steps: &[(u64, CallStep)]) -> Vec<u64> {
        let machine = MachineId::from_bits(1);
        let connection = (machine, 40_000, ([192, 0, 2, 1], 5_432).into());
        let mut calls = Calls::default();
        calls.record_until(7 * SECOND, 0);
        for (second, step) in steps {
            calls.on_step(
                connection,
                dependency(&Party::Proxy(Vec::new()), Vec::new()),
                *step,
                second * SECOND,
            );
        }
        calls.expire(10 * SECOND);
        let periods = calls.of(machine, 10 * SECOND).into_values().flatten();
        periods.flat_map(|period| period.from_us / SECOND..=period.until_us / SECOND).collect()
    }

    #[test]
    fn dependency_is_in_use_from_a_call_until_its_answer_or_its_end() {
        use CallStep::{Asks, Ends, IsAnswered, Tries};
        assert_eq!(used_seconds(&[(1, Asks), (3, IsAnswered), (5, Ends)]), [1, 2, 3]);
        assert_eq!(used_seconds(&[(1, Asks), (2, Asks), (4, Ends)]), [1, 2, 3, 4]);
        assert_eq!(used_seconds(&[(1, Tries), (3, Tries)]), [1, 3]);
        assert_eq!(used_seconds(&[(5, Asks)]), [5, 6, 7], "until the last fault is over");
    }
}
