//! Faults of the TCP connections between Machines: `reset` and `refuse`.

use std::fmt;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use skein_model::app_faults::AppEffect;
use skein_model::random::Seed;
use skein_testbed::Testbed;

use crate::between_apps::BetweenApps;
use crate::card::{Card, Target};
use crate::error::ChaosError;
use crate::evidence::{self, Evidence};
use crate::family::{Family, Resolution};
use crate::form::{Arguments, Form, Topic};
use crate::observation::Observation;
use crate::place::Place;

pub(crate) const FORMS: &[Form] = &[
    Form::new(Topic::Network, "reset PLACE PLACE"),
    Form::new(Topic::Network, "refuse PLACE PLACE [--one-way]"),
];

pub(crate) const CARDS: &[Card] =
    &[Card::new(Target::Dependency, "reset _"), Card::new(Target::Dependency, "refuse _")];

/// A fault of the TCP connections between Machines.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Connections {
    pub from: Place,
    pub to: Place,
    /// Whether the connections that `to` opens are unaffected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_way: bool,
    pub effect: ConnectionFault,
}

/// The effect on the TCP connections between Machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConnectionFault {
    /// Both ends of each open connection get a reset. This fault needs no healing.
    Reset,
    /// The same happens to each new connection too.
    KeepResetting,
    /// New connections are refused, and open ones stay.
    Refuse,
}

pub(crate) fn parse(arguments: &Arguments<'_>) -> Result<Connections, String> {
    let [from, to] = arguments.words[..] else { return Err(arguments.mismatch()) };
    let effect = match arguments.name {
        "reset" => ConnectionFault::Reset,
        "refuse" => ConnectionFault::Refuse,
        _ => return Err(arguments.mismatch()),
    };
    Ok(Connections {
        from: from.to_owned().into(),
        to: to.to_owned().into(),
        one_way: arguments.one_way,
        effect,
    })
}

impl fmt::Display for Connections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, to, one_way, effect } = self;
        let name = match effect {
            ConnectionFault::Reset | ConnectionFault::KeepResetting => "reset",
            ConnectionFault::Refuse => "refuse",
        };
        write!(f, "{name} {from} {to}{}", if *one_way { " --one-way" } else { "" })
    }
}

#[async_trait]
impl Family for Connections {
    fn problem(&self) -> Option<&'static str> {
        (self.one_way && self.effect != ConnectionFault::Refuse).then_some("reset has no option --one-way")
    }

    fn is_momentary(&self) -> bool {
        self.effect == ConnectionFault::Reset
    }

    fn make_lasting(&mut self) {
        if self.effect == ConnectionFault::Reset {
            self.effect = ConnectionFault::KeepResetting;
        }
    }

    async fn resolve(&mut self, testbed: &Testbed, rng: &mut Seed) -> Result<Resolution, ChaosError> {
        let Self { from, to, one_way, effect } = self;
        let effect = match effect {
            ConnectionFault::Reset => AppEffect::ResetOpen,
            ConnectionFault::KeepResetting => AppEffect::ResetAll,
            ConnectionFault::Refuse => AppEffect::Refuse,
        };
        BetweenApps { from, to, one_way: *one_way, effect, caveat: None }.resolve(testbed, rng).await
    }

    /// The fault shows only in the private network.
    fn confirm(&self, _evidence: Evidence<'_>) -> Option<String> {
        None
    }

    fn confirm_in_private_network(&self, id: &str, now: &Observation) -> Option<String> {
        evidence::in_private_network(id, now, "connection", 1.0)
    }
}
