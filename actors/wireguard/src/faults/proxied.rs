//! The connections of Machines through the proxy, and the faults that their packets have missed.
//!
//! Until the proxy has chosen a Machine, a packet meets only the faults that affect all candidates. At an address that
//! apps share, it meets none. The other faults apply after the choice, before the proxy sends anything.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::time::Duration;

use lru::LruCache;
use skein_model::app_faults::{AppEffect, AppFault, Clearance, Endpoint};
use skein_model::sixpn::{self, FlowAddresses, PrivateAddress};
use skein_model::{MachineId, Random};
use tokio::sync::watch;

use super::effects::Effect;
use crate::packets::summary::Segment;

/// The most connections whose Machine is remembered.
const MAX_CONNECTIONS: NonZeroUsize = NonZeroUsize::new(65_536).unwrap();

/// The calling Machine, and the addresses that its packets have.
pub(super) type Connection = (PrivateAddress, FlowAddresses);

/// Identifies a connection by the Machine's usual address, since the proxy does not learn from which of its addresses
/// a Machine calls.
pub(super) fn connection_of(
    machine: PrivateAddress,
    FlowAddresses { from, to }: FlowAddresses,
) -> Connection {
    let source: IpAddr =
        if to.is_ipv4() { sixpn::GLOBAL_SERVICES.0.into() } else { machine.address().into() };
    (machine, FlowAddresses { from: (source, from.port()).into(), to })
}

/// The proxy's choice of a Machine for a connection or a request.
#[derive(Debug)]
pub(super) struct Choice {
    pub(super) caller: Endpoint,
    /// What the proxy stood for when the packets passed.
    pub(super) assumed: Endpoint,
    pub(super) chosen: Endpoint,
    /// The faults that were active during the handshake, if this is the first choice for the connection.
    pub(super) handshake_faults: Vec<u64>,
}

impl Choice {
    /// Whether the handshake has missed a fault, on its way to the Machine and on its way back.
    fn handshake_has_missed(&self, fault: &AppFault) -> [bool; 2] {
        let Self { caller, assumed, chosen, .. } = self;
        let was_active = self.handshake_faults.contains(&fault.id);
        [
            was_active && fault.affects(caller, chosen) && !fault.affects(caller, assumed),
            was_active && fault.affects(chosen, caller) && !fault.affects(assumed, caller),
        ]
    }

    /// The fault that ends the connection, and as what that counts.
    pub(super) fn reset_by(&self, faults: &[AppFault]) -> Option<(u64, Effect)> {
        faults.iter().find_map(|fault| match fault.effect {
            AppEffect::Refuse => self.handshake_has_missed(fault)[0].then_some((fault.id, Effect::Refused)),
            AppEffect::ResetAll => {
                fault.affects(&self.caller, &self.chosen).then_some((fault.id, Effect::Reset))
            }
            AppEffect::Link(_) | AppEffect::ResetOpen | AppEffect::Measure => None,
        })
    }

    /// The fault that loses all packets to the Machine, or that would have lost the answer to the handshake.
    pub(super) fn cut_by(&self, faults: &[AppFault]) -> Option<u64> {
        let cuts = |fault: &&AppFault| {
            matches!(fault.effect, AppEffect::Link(rule) if rule.cut || rule.loss >= 1.0)
                && (fault.affects(&self.caller, &self.chosen) || self.handshake_has_missed(fault)[1])
        };
        faults.iter().find(cuts).map(|fault| fault.id)
    }

    /// The delay that the packets have missed of a fault.
    pub(super) fn missed_delay(&self, fault: &AppFault, rng: &mut impl Random) -> Duration {
        let AppEffect::Link(rule) = fault.effect else { return Duration::ZERO };
        let Self { caller, assumed, chosen, .. } = self;
        let request = fault.affects(caller, chosen) && !fault.affects(caller, assumed);
        let [there, back] = self.handshake_has_missed(fault);
        let trips = [there, back, request].into_iter().filter(|has_missed| *has_missed);
        let delays_us = trips.map(|_| rule.delay_us + (rng.fraction() * rule.jitter_us as f64) as u64);
        Duration::from_micros(delays_us.sum())
    }
}

#[derive(Debug, Default)]
struct Progress {
    /// The Machine that the proxy has chosen last.
    target: Option<MachineId>,
    /// See [`Choice::handshake_faults`].
    handshake_faults: Vec<u64>,
    /// Whether the caller has sent only its SYN.
    is_opening: bool,
    /// Whether the caller has closed the connection, or was reset.
    is_closed: bool,
}

/// The requests of one connection that wait for the end of a cut.
#[derive(Debug)]
struct Hold {
    choice: Choice,
    clearance: watch::Sender<Option<Clearance>>,
}

pub(super) struct ProxiedConnections {
    connections: LruCache<Connection, Progress>,
    holds: BTreeMap<Connection, Hold>,
}

impl ProxiedConnections {
    pub(super) fn new() -> Self {
        let mut connections = LruCache::unbounded();
        // `LruCache::new` would allocate all entries at once.
        connections.resize(MAX_CONNECTIONS);
        Self { connections, holds: BTreeMap::new() }
    }

    pub(super) fn target(&mut self, connection: &Connection) -> Option<MachineId> {
        self.connections.get(connection)?.target
    }

    /// Notes a segment that a Machine sends to the proxy.
    pub(super) fn on_sent(&mut self, connection: Connection, segment: Segment, faults: &[AppFault]) {
        match segment {
            // The proxy has chosen already if this repeats the SYN of a held connection.
            Segment::Opens if self.holds.contains_key(&connection) && self.is_opening(&connection) => {}
            Segment::Opens => {
                self.abandon(&connection);
                let handshake_faults = faults.iter().map(|fault| fault.id).collect();
                self.connections
                    .put(connection, Progress { handshake_faults, is_opening: true, ..Progress::default() });
            }
            Segment::Closes | Segment::Resets => self.abandon(&connection),
            Segment::Accepts | Segment::CarriesData | Segment::Empty => {
                if let Some(progress) = self.connections.get_mut(&connection) {
                    progress.is_opening = false;
                }
            }
        }
    }

    fn is_opening(&self, connection: &Connection) -> bool {
        self.connections.peek(connection).is_some_and(|progress| progress.is_opening)
    }

    /// Notes the proxy's choice, and returns [`Choice::handshake_faults`].
    pub(super) fn on_chosen(&mut self, connection: Connection, target: MachineId) -> Vec<u64> {
        let progress = self.connections.get_or_insert_mut(connection, Progress::default);
        progress.target = Some(target);
        std::mem::take(&mut progress.handshake_faults)
    }

    /// Holds a request until [`Self::release`] or [`Self::abandon`]. Returns `None` if its caller has closed already.
    pub(super) fn hold(
        &mut self,
        connection: Connection,
        choice: Choice,
    ) -> Option<watch::Receiver<Option<Clearance>>> {
        if self.connections.peek(&connection).is_some_and(|progress| progress.is_closed) {
            return None;
        }
        let hold =
            self.holds.entry(connection).or_insert(Hold { choice, clearance: watch::Sender::new(None) });
        Some(hold.clearance.subscribe())
    }

    /// The held connections whose callers have completed the handshake.
    pub(super) fn held_and_established(&self) -> Vec<Connection> {
        self.holds.keys().filter(|connection| !self.is_opening(connection)).copied().collect()
    }

    /// Notes that the caller has closed the connection or was reset, so that its held requests are never sent.
    pub(super) fn abandon(&mut self, connection: &Connection) {
        if let Some(progress) = self.connections.peek_mut(connection) {
            progress.is_closed = true;
        }
        if let Some(hold) = self.holds.remove(connection) {
            hold.clearance.send_replace(Some(Clearance::Abandon));
        }
    }

    /// Lets the requests go on that none of `faults` cuts off.
    pub(super) fn release(&mut self, faults: &[AppFault]) {
        for (_, hold) in self.holds.extract_if(.., |_, hold| hold.choice.cut_by(faults).is_none()) {
            hold.clearance.send_replace(Some(Clearance::Proceed));
        }
    }
}

#[cfg(test)]
mod tests {
    use skein_model::NodeNumber;
    use skein_model::app_faults::{MachineFilter, MachineIdentity, Party, Selector};
    use skein_model::fault::LinkRule;
    use skein_model::random::Seed;

    use super::*;

    fn identity(app: &str) -> MachineIdentity {
        MachineIdentity {
            app: app.parse().unwrap(),
            group: None,
            region: "iad".parse().unwrap(),
            node: NodeNumber(1),
            id: MachineId::from_bits(1),
            is_external: false,
        }
    }

    /// The proxy sends a request of `web` to `api`. Before, it stood for the apps `assumed`.
    fn choice(assumed: &[&str], handshake_faults: &[u64]) -> Choice {
        let proxy = |apps: &[&str]| Endpoint {
            party: Party::Proxy(apps.iter().copied().map(identity).collect()),
            port: 80,
        };
        Choice {
            caller: Endpoint { party: Party::Machine(identity("web")), port: 40_000 },
            assumed: proxy(assumed),
            chosen: proxy(&["api"]),
            handshake_faults: handshake_faults.to_vec(),
        }
    }

    fn one_way(from: &str, to: &str, effect: AppEffect) -> AppFault {
        let side = |app: &str| {
            vec![Selector::Machines(MachineFilter { app: app.parse().ok(), ..MachineFilter::default() })]
        };
        AppFault { id: 1, from: side(from), to: side(to), one_way: true, effect }
    }

    #[test]
    fn only_a_connection_that_was_opened_during_the_fault_is_refused() {
        let faults = [one_way("web", "api", AppEffect::Refuse)];
        assert_eq!(choice(&[], &[1]).reset_by(&faults), Some((1, Effect::Refused)));
        assert_eq!(choice(&[], &[]).reset_by(&faults), None);
    }

    #[test]
    fn lost_replies_stop_a_handshake_and_no_request_of_an_open_connection() {
        let faults = [one_way("api", "web", AppEffect::Link(LinkRule { cut: true, ..LinkRule::default() }))];
        assert_eq!(choice(&[], &[1]).cut_by(&faults), Some(1));
        assert_eq!(choice(&[], &[]).cut_by(&faults), None);
    }

    #[test]
    fn request_is_delayed_only_by_what_its_packets_have_missed() {
        let effect = AppEffect::Link(LinkRule { delay_us: 100_000, ..LinkRule::default() });
        let fault = AppFault { one_way: false, ..one_way("web", "api", effect) };
        let delay_ms = |choice: Choice| choice.missed_delay(&fault, &mut Seed::new(1)).as_millis();
        assert_eq!(
            [choice(&[], &[1]), choice(&[], &[]), choice(&["api"], &[1])].map(delay_ms),
            [300, 100, 0]
        );
    }
}
