//! Decides what the faults between apps do to each packet.

use std::collections::BTreeMap;
use std::time::Instant;

use skein_model::Random;
use skein_model::app_faults::{AppEffect, AppFault, Endpoint};
use skein_model::fault::{Departure, LinkRule, LinkState};
use skein_model::sixpn::{self, FlowAddresses, PrivateAddress};

use super::effects::{Effect, Effects};
use crate::packets::summary::Segment;

/// Whether a Machine sends or receives a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    Sent,
    Received,
}

/// A packet between a Machine and another party.
#[derive(Debug)]
pub(super) struct Passage {
    pub(super) machine: PrivateAddress,
    pub(super) direction: Direction,
    /// The Machine is `from`, in both directions.
    pub(super) connection: FlowAddresses,
    pub(super) sender: Endpoint,
    pub(super) receiver: Endpoint,
    pub(super) segment: Option<Segment>,
    pub(super) size: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    Pass,
    Drop,
    Hold {
        due: Instant,
        copies: u8,
    },
    /// The sender gets a TCP reset.
    Refuse,
    /// Both ends get a TCP reset.
    Reset,
}

/// One direction between a Machine and another one, or the hosts outside, under the faults with these numbers. The
/// packets of one port or host must not queue behind those that another fault delays.
type Path = (PrivateAddress, Option<PrivateAddress>, Direction, Vec<u64>);

/// The fault that ends a connection at its next packet, and as what that counts.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingReset {
    pub(super) fault: u64,
    /// `None` once it is counted. The entry stays, since the Machine ignores a reset that data has overtaken.
    pub(super) effect: Option<Effect>,
}

#[derive(Debug, Default)]
pub(super) struct Decider {
    pub(super) faults: Vec<AppFault>,
    pub(super) effects: Effects,
    pub(super) resets: BTreeMap<(PrivateAddress, FlowAddresses), PendingReset>,
    links: BTreeMap<Path, LinkState>,
}

impl Decider {
    /// Replaces the faults, and returns the new ones.
    pub(super) fn set(&mut self, faults: Vec<AppFault>) -> Vec<AppFault> {
        let is_active = |id: u64| faults.iter().any(|fault| fault.id == id);
        // Otherwise new packets would queue behind those that a healed fault has delayed.
        if self.faults.iter().any(|fault| matches!(fault.effect, AppEffect::Link(_)) && !is_active(fault.id))
        {
            self.links.clear();
        }
        self.resets.retain(|_, reset| is_active(reset.fault));
        self.effects.retire(is_active);
        let before = std::mem::replace(&mut self.faults, faults);
        self.faults.iter().filter(|fault| !before.contains(fault)).cloned().collect()
    }

    pub(super) fn decide(&mut self, passage: &Passage, now: Instant, rng: &mut impl Random) -> Decision {
        self.measure(passage, now);
        self.end_connection(passage).unwrap_or_else(|| self.shape(passage, now, rng))
    }

    /// The first fault with this effect between two endpoints.
    fn find(&self, effect: AppEffect, sender: &Endpoint, receiver: &Endpoint) -> Option<u64> {
        let fault =
            self.faults.iter().find(|fault| fault.effect == effect && fault.affects(sender, receiver));
        fault.map(|fault| fault.id)
    }

    /// Notes the calls that a Machine sends to a stopped one, and the answers that it receives.
    pub(super) fn measure(&mut self, passage: &Passage, now: Instant) {
        let Passage { machine, direction, connection, sender, receiver, .. } = passage;
        if passage.segment != Some(Segment::CarriesData) {
            return;
        }
        let other = sixpn::private_address(connection.to.ip());
        let (source, destination) = match direction {
            Direction::Sent => (Some(*machine), other),
            Direction::Received => (other, Some(*machine)),
        };
        for fault in self.faults.iter().filter(|fault| fault.effect == AppEffect::Measure) {
            if let Some(caller) = source
                && fault.leads(sender, receiver)
            {
                self.effects.on_call(fault.id, caller, now);
            } else if let Some(caller) = destination
                && fault.leads(receiver, sender)
            {
                self.effects.on_answer(fault.id, caller, now);
            }
        }
    }

    fn end_connection(&mut self, passage: &Passage) -> Option<Decision> {
        let key = (passage.machine, passage.connection);
        if passage.direction == Direction::Received {
            // The proxy's response or its close must not overtake the reset.
            let is_answer = matches!(passage.segment, Some(Segment::CarriesData | Segment::Closes));
            return (is_answer && self.resets.contains_key(&key)).then_some(Decision::Drop);
        }
        match passage.segment? {
            Segment::Opens => {
                self.resets.remove(&key);
                let fault = self.find(AppEffect::Refuse, &passage.sender, &passage.receiver)?;
                self.effects.count(fault, Effect::Refused);
                Some(Decision::Refuse)
            }
            Segment::Accepts | Segment::Resets => {
                self.resets.remove(&key);
                None
            }
            Segment::CarriesData | Segment::Empty | Segment::Closes => {
                let (fault, effect) = match self.resets.get_mut(&key) {
                    Some(reset) => (reset.fault, reset.effect.take()),
                    None => (
                        self.find(AppEffect::ResetAll, &passage.sender, &passage.receiver)?,
                        Some(Effect::Reset),
                    ),
                };
                if let Some(effect) = effect {
                    self.effects.count(fault, effect);
                }
                Some(Decision::Reset)
            }
        }
    }

    fn shape(&mut self, passage: &Passage, now: Instant, rng: &mut impl Random) -> Decision {
        let mut rules = Vec::new();
        for fault in &self.faults {
            if let AppEffect::Link(rule) = fault.effect
                && fault.affects(&passage.sender, &passage.receiver)
            {
                rules.push((fault.id, rule));
            }
        }
        let Some(combined) = rules.iter().map(|(_, rule)| *rule).reduce(|sum, rule| sum.plus(&rule)) else {
            return Decision::Pass;
        };
        let other = sixpn::private_address(passage.connection.to.ip());
        let path =
            (passage.machine, other, passage.direction, rules.iter().map(|(fault, _)| *fault).collect());
        let link = self.links.entry(path).or_insert(LinkState::new(now));
        let departure = link.schedule(&combined, passage.size, now, rng);
        for (fault, rule) in rules {
            if let Some(effect) = effect_of(&rule, departure) {
                self.effects.count(fault, effect);
            }
        }
        match departure {
            None => Decision::Drop,
            Some(Departure { due, copies: 1, .. }) if due <= now => Decision::Pass,
            Some(Departure { due, copies, .. }) => Decision::Hold { due, copies },
        }
    }
}

/// The part that one of the combined rules has in what happens to a packet.
fn effect_of(rule: &LinkRule, departure: Option<Departure>) -> Option<Effect> {
    let Some(departure) = departure else { return (rule.cut || rule.loss > 0.0).then_some(Effect::Dropped) };
    let effects = [
        (rule.delay_us + rule.jitter_us > 0, Effect::Delayed),
        (rule.rate > 0, Effect::Throttled),
        (rule.duplicate > 0.0 && departure.copies > 1, Effect::Duplicated),
        (rule.reorder > 0.0 && departure.is_reordered, Effect::Reordered),
    ];
    effects.into_iter().find_map(|(applies, effect)| applies.then_some(effect))
}
