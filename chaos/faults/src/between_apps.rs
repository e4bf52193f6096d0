//! Resolves the two sides of a fault in the private network, for the families of links and of connections.

use skein_model::app_faults::{AppEffect, AppFault, HostFilter, Selector};
use skein_model::isolation::Isolation;
use skein_model::random::Seed;
use skein_testbed::Testbed;

use crate::error::ChaosError;
use crate::family::Resolution;
use crate::inventory::Inventory;
use crate::lookup;
use crate::place::Place;

/// A fault between Machines whose sides are still words.
pub(crate) struct BetweenApps<'a> {
    pub(crate) from: &'a mut Place,
    pub(crate) to: &'a mut Place,
    pub(crate) one_way: bool,
    pub(crate) effect: AppEffect,
    /// The warning of an effect that may do nothing, although both sides have Machines.
    pub(crate) caveat: Option<&'static str>,
}

impl BetweenApps<'_> {
    pub(crate) async fn resolve(self, testbed: &Testbed, rng: &mut Seed) -> Result<Resolution, ChaosError> {
        let Self { from, to, one_way, effect, caveat } = self;
        let inventory = lookup::inventory(testbed).await?;
        let mut app_fault = AppFault {
            id: 0,
            from: inventory.side(from, rng)?,
            to: inventory.side(to, rng)?,
            one_way,
            effect,
        };
        let warning = check_sides(&app_fault, [from, to], caveat, &inventory)?;

        if testbed.isolation() == Isolation::Portable {
            return Err(ChaosError::Portable);
        }

        for selector in app_fault.from.iter_mut().chain(&mut app_fault.to) {
            if let Selector::Hosts(HostFilter { name: Some(name), addresses, .. }) = selector {
                *addresses = lookup::addresses(name).await?;
            }
        }
        Ok(Resolution { machines: Vec::new(), app_faults: vec![app_fault], warning })
    }
}

/// Returns why nothing can pass between the sides of a fault now.
fn check_sides(
    fault: &AppFault,
    [from, to]: [&Place; 2],
    caveat: Option<&str>,
    inventory: &Inventory,
) -> Result<Option<String>, ChaosError> {
    let first = inventory.members(&fault.from, &fault.to);
    let second = inventory.members(&fault.to, &fault.from);
    for (place, side, members) in [(from, &fault.from, &first), (to, &fault.to, &second)] {
        if members.is_empty() && !side.iter().any(Selector::is_outside) {
            return Ok(Some(format!("{place} has no Machine now")));
        }
    }
    if first.iter().chain(&second).all(|machine| machine.identity.is_external) {
        return Err(ChaosError::BothOutside);
    }
    if let Some(caveat) = caveat {
        return Ok(Some(caveat.to_owned()));
    }
    if fault.from.iter().chain(&fault.to).any(Selector::is_outside) {
        return Ok(None);
    }
    if first.len() == 1 && first == second {
        return Ok(Some(format!("{from} and {to} are the same single Machine")));
    }
    let share_a_network = first.iter().any(|one| second.iter().any(|other| other.network == one.network));
    Ok((!share_a_network).then(|| {
        format!("{from} and {to} are in different private networks, so only the proxy can connect them")
    }))
}
