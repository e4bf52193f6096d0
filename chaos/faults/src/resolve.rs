//! Finds out what the words of a fault stand for at the moment of its injection, and whether it can have an effect.

use std::collections::BTreeSet;

use skein_model::Random as _;
use skein_model::app_faults::{AppEffect, AppFault, MachineFilter, Selector};
use skein_model::isolation::Isolation;
use skein_model::random::Seed;
use skein_testbed::{MANY_NODES, NodeSpec, NodeView, Testbed, TestbedError};

use crate::error::ChaosError;
use crate::fault::{ConnectionFault, Fault, LinkFault, MachineFault, NodeFault};
use crate::inventory::{self, Inventory, KnownMachine};
use crate::lookup;
use crate::place::{self, LEADER, Place, RANDOM};
use crate::rules::rules;

/// A fault without words such as `leader` and `random`.
#[derive(Debug, Clone)]
pub(crate) struct Resolved {
    pub(crate) fault: Fault,
    /// The affected Machines, for a fault of Machines.
    pub(crate) machines: Vec<KnownMachine>,
    /// What the nodes do or measure in the private network. The ids are 0 until the fault has its number.
    pub(crate) app_faults: Vec<AppFault>,
    /// Why the fault can have no effect.
    pub(crate) warning: Option<String>,
}

impl From<Fault> for Resolved {
    fn from(fault: Fault) -> Self {
        Self { fault, machines: Vec::new(), app_faults: Vec::new(), warning: None }
    }
}

pub(crate) async fn resolve(
    testbed: &Testbed,
    mut fault: Fault,
    mut rng: Seed,
) -> Result<Resolved, ChaosError> {
    let nodes = testbed.nodes();
    let specs: Vec<NodeSpec> = nodes.iter().map(|node| node.spec.clone()).collect();
    let mut unchosen: Vec<&NodeView> = nodes.iter().filter(|node| node.api().is_some()).collect();
    if let Some(list) = fault.node() {
        let list = choose_nodes(testbed, list, &mut unchosen, &mut rng).await?;
        fault.set_node(expand_regions(&list, &nodes, &fault)?);
    }
    for place in fault.places().into_iter().flatten() {
        unchosen.retain(|node| !place.words().any(|word| place::names_node(word, &node.spec)));
    }
    for place in fault.places_mut().into_iter().flatten() {
        *place = choose_nodes(testbed, &place.to_string(), &mut unchosen, &mut rng).await?.into();
    }
    if fault.is_between_apps(&specs) {
        let resolved = between_apps(fault, &lookup::inventory(testbed).await?, &mut rng)?;
        return if testbed.isolation() == Isolation::Portable {
            Err(ChaosError::Portable)
        } else {
            Ok(resolved)
        };
    }
    if let Fault::Machine { machine, place, effect } = fault {
        return of_machines(testbed, machine, place, effect, &mut rng).await;
    }
    let has_no_link = fault.places().is_some() && rules([&fault], &specs)?.iter().all(Vec::is_empty);
    let blocks_threads =
        matches!(fault, Fault::Inside { effect: NodeFault::Stall | NodeFault::Overload { .. }, .. });
    let warning = if has_no_link {
        Some(
            "there is no link between two nodes in these places; name apps to come between their Machines"
                .to_owned(),
        )
    } else if blocks_threads && nodes.len() > MANY_NODES {
        Some(format!(
            "the nodes of a cluster that began with more than {MANY_NODES} have no threads for requests"
        ))
    } else {
        None
    };
    Ok(Resolved { warning, ..fault.into() })
}

/// Replaces `leader` and `random` in a list. Each `random` takes another one of `unchosen`.
async fn choose_nodes(
    testbed: &Testbed,
    list: &str,
    unchosen: &mut Vec<&NodeView>,
    rng: &mut Seed,
) -> Result<String, ChaosError> {
    let mut words = Vec::new();
    for word in place::words(list) {
        words.push(match word {
            LEADER => lookup::leader(testbed).await?,
            RANDOM if unchosen.is_empty() => {
                return Err(ChaosError::Invalid("no running node is left for `random`"));
            }
            RANDOM => unchosen.remove(rng.below(unchosen.len())).spec.name.to_string(),
            _ => word.to_owned(),
        });
    }
    if words.is_empty() { Err(ChaosError::Invalid("a list of places is empty")) } else { Ok(words.join(",")) }
}

/// Replaces the regions in a list by their nodes. A fault that needs a process leaves out the dead nodes of a region.
fn expand_regions(list: &str, nodes: &[NodeView], fault: &Fault) -> Result<String, TestbedError> {
    let needs_process = !matches!(fault, Fault::Restart { .. } | Fault::Inside { .. });
    let mut names = BTreeSet::new();
    for word in place::words(list) {
        let mut named: Vec<&NodeView> =
            nodes.iter().filter(|node| place::names_node(word, &node.spec)).collect();
        let Some(first) = named.first().map(|node| node.spec.name.clone()) else {
            let known: Vec<&str> = nodes.iter().map(|node| node.spec.name.as_str()).collect();
            return Err(TestbedError::UnknownNode {
                node: word.chars().take(80).collect(),
                known: known.join(", "),
            });
        };
        named.retain(|node| !needs_process || !node.has_exited());
        if named.is_empty() {
            return Err(TestbedError::NotRunning { node: first });
        }
        names.extend(named.iter().map(|node| node.spec.name.as_str()));
    }
    Ok(Vec::from_iter(names).join(","))
}

fn between_apps(mut fault: Fault, inventory: &Inventory, rng: &mut Seed) -> Result<Resolved, ChaosError> {
    if let Fault::Link { from, to, one_way, effect } = fault {
        fault = Fault::AppLink { from, to, one_way, effect };
    }
    let (places, one_way, effect) = if let Fault::AppLink { from, to, one_way, effect } = &mut fault {
        ([from, to], *one_way, AppEffect::Link(effect.rule()))
    } else if let Fault::Connections { from, to, one_way, effect } = &mut fault {
        let effect = match effect {
            ConnectionFault::Reset => AppEffect::ResetOpen,
            ConnectionFault::KeepResetting => AppEffect::ResetAll,
            ConnectionFault::Refuse => AppEffect::Refuse,
        };
        ([from, to], *one_way, effect)
    } else {
        return Err(ChaosError::Invalid("this fault has no places"));
    };
    let [from, to] = places;
    let app_fault =
        AppFault { id: 0, from: inventory.side(from, rng)?, to: inventory.side(to, rng)?, one_way, effect };
    let warning = check_sides(&app_fault, [from, to], inventory)?;
    Ok(Resolved { app_faults: vec![app_fault], warning, ..fault.into() })
}

/// Returns why nothing can pass between the sides of a fault now.
fn check_sides(
    fault: &AppFault,
    [from, to]: [&Place; 2],
    inventory: &Inventory,
) -> Result<Option<String>, ChaosError> {
    let first = inventory.members(&fault.from, &fault.to);
    let second = inventory.members(&fault.to, &fault.from);
    for (place, side, members) in [(from, &fault.from, &first), (to, &fault.to, &second)] {
        if members.is_empty() && !side.contains(&Selector::Outside) {
            return Ok(Some(format!("{place} has no Machine now")));
        }
    }
    if first.iter().chain(&second).all(|machine| machine.identity.is_external) {
        return Err(ChaosError::BothOutside);
    }
    if matches!(fault.effect, AppEffect::Link(rule) if rule.reorder > 0.0) {
        return Ok(Some(
            "packets can overtake others only while a `latency` between the same places delays them".into(),
        ));
    }
    if fault.from.contains(&Selector::Outside) || fault.to.contains(&Selector::Outside) {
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

async fn of_machines(
    testbed: &Testbed,
    mut names: String,
    mut place: Option<String>,
    effect: MachineFault,
    rng: &mut Seed,
) -> Result<Resolved, ChaosError> {
    let inventory = lookup::inventory(testbed).await?;
    let mut selected = inventory.machines(&names, place.as_deref(), rng)?;
    if effect == MachineFault::Crash {
        selected = inventory::started(selected, &names)?;
    }
    let mut machines = Vec::new();
    for machine in selected {
        if effect != MachineFault::FailChecks || lookup::has_checks(testbed, machine).await? {
            machines.push(machine.clone());
        }
    }
    if machines.is_empty() {
        return Err(ChaosError::NoTarget(format!(
            "no Machine of {names} has a health check; add [[http_service.checks]] to its fly.toml and deploy it"
        )));
    }
    if let [chosen] = &machines[..]
        && (names == RANDOM || place.as_deref() == Some(RANDOM))
    {
        names = chosen.identity.app.to_string();
        place = Some(chosen.identity.id.to_string());
    }
    let has_packets = testbed.isolation() == Isolation::Netns;
    let app_faults = if has_packets { in_private_network(&machines, effect) } else { Vec::new() };
    let needs_process =
        matches!(effect, MachineFault::Slow { .. }) || (effect == MachineFault::Hang && !has_packets);
    let warning = if needs_process && machines.iter().all(|machine| machine.identity.is_external) {
        Some(format!("{names} is external, and has no process that Skein could stop"))
    } else if machines.iter().all(|machine| !machine.is_started) {
        Some(format!("no Machine of {names} is started now"))
    } else {
        None
    };
    Ok(Resolved { fault: Fault::Machine { machine: names, place, effect }, machines, app_faults, warning })
}

/// The nodes measure how long others wait for stopped processes. An external Machine has none, and hangs by losing its
/// packets.
fn in_private_network(machines: &[KnownMachine], effect: MachineFault) -> Vec<AppFault> {
    let app_fault = |is_external: bool, effect| {
        let machines = machines.iter().filter(|machine| machine.identity.is_external == is_external);
        let filters = machines
            .map(|machine| MachineFilter { id: Some(machine.identity.id), ..MachineFilter::default() });
        let to: Vec<Selector> = filters.map(Selector::Machines).collect();
        (!to.is_empty()).then(|| AppFault { id: 0, from: vec![Selector::Others], to, one_way: false, effect })
    };
    let mut app_faults = Vec::new();
    if matches!(effect, MachineFault::Hang | MachineFault::Slow { .. }) {
        app_faults.extend(app_fault(false, AppEffect::Measure));
    }
    if effect == MachineFault::Hang {
        app_faults.extend(app_fault(true, AppEffect::Link(LinkFault::Partition.rule())));
    }
    app_faults
}
