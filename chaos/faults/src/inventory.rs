//! The nodes and Machines of a cluster, and which of the Machines the words of a fault stand for.

use std::collections::BTreeSet;

use skein_api_client::{CallError, Client};
use skein_model::app_faults::{HostFilter, MachineFilter, MachineIdentity, Selector};
use skein_model::machine::MachineState;
use skein_model::{NetworkId, NodeName, NodeNumber, Random};
use skein_testbed::NodeSpec;

use crate::error::ChaosError;
use crate::place::{self, EVERYONE, Place, RANDOM, UnknownPlace};
use crate::place_word::{OUTSIDE_FORMS, PlaceWord, Subject};

/// `iad@all` is the app `iad`, where that word alone is a region.
pub const ALL: &str = "all";

#[derive(Debug, Default)]
pub struct Inventory {
    nodes: Vec<(NodeNumber, NodeSpec)>,
    /// Ordered by app and node. Ids differ between clusters, and a seed has to choose alike in each.
    machines: Vec<KnownMachine>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMachine {
    pub identity: MachineIdentity,
    pub node: NodeName,
    pub network: Option<NetworkId>,
    pub is_started: bool,
}

impl KnownMachine {
    /// Whether `name` is the Machine's id, its app, or its app and process group.
    fn has_name(&self, name: &str) -> bool {
        let MachineIdentity { app, group, id, .. } = &self.identity;
        match place::split_group(name) {
            (name, None) => app.as_str() == name || id.to_string() == name,
            (name, Some(wanted)) => {
                app.as_str() == name && group.as_ref().is_some_and(|group| group.as_str() == wanted)
            }
        }
    }

    fn is_within(&self, place: &str) -> bool {
        let MachineIdentity { region, id, .. } = self.identity;
        place::words(place)
            .any(|word| [ALL, RANDOM, region.as_str(), self.node.as_str(), &id.to_string()].contains(&word))
    }
}

impl Inventory {
    /// Asks a node what it knows.
    pub async fn read(client: &Client) -> Result<Self, CallError> {
        let nodes = client.nodes().await?;
        let machines = client.seen_machines().await?.into_iter().filter(|seen| !seen.state.is_final());
        let machines = machines.filter_map(|seen| {
            Some(KnownMachine {
                identity: MachineIdentity {
                    app: seen.app?,
                    group: seen.group,
                    region: seen.region,
                    node: seen.node,
                    id: seen.id,
                    is_external: seen.external,
                },
                node: nodes.iter().find(|node| node.number == seen.node)?.name.clone(),
                network: seen.network,
                is_started: seen.state == MachineState::Started,
            })
        });
        let mut machines: Vec<KnownMachine> = machines.collect();
        machines
            .sort_by_key(|machine| (machine.identity.app.clone(), machine.node.clone(), machine.identity.id));
        let nodes =
            nodes.into_iter().map(|node| (node.number, NodeSpec { name: node.name, region: node.region }));
        Ok(Self { nodes: nodes.collect(), machines })
    }

    fn apps(&self) -> BTreeSet<&str> {
        self.machines.iter().map(|machine| machine.identity.app.as_str()).collect()
    }

    /// Returns at least one Machine. `names` has apps, process groups and ids of Machines, and `within` narrows them.
    pub fn machines(
        &self,
        names: &str,
        within: Option<&str>,
        rng: &mut impl Random,
    ) -> Result<Vec<&KnownMachine>, ChaosError> {
        let is_any = names == RANDOM && !self.apps().contains(RANDOM);
        let has_name = |machine: &KnownMachine, name: &str| is_any || machine.has_name(name);
        let is_unknown = |name: &&str| !self.machines.iter().any(|machine| has_name(machine, name));
        if let Some(name) = place::words(names).find(is_unknown) {
            return Err(self.unknown_name(name));
        }
        let named =
            || self.machines.iter().filter(|machine| place::words(names).any(|name| has_name(machine, name)));
        let within = within.unwrap_or(ALL);
        let numbered = self.numbered(names, within)?;
        let there: Vec<&KnownMachine> =
            named().filter(|machine| machine.is_within(within) || numbered.contains(machine)).collect();
        if there.is_empty() {
            let regions: BTreeSet<&str> = named().map(|machine| machine.identity.region.as_str()).collect();
            return Err(ChaosError::no_target(
                format_args!("{names} has no Machine in {within:?}"),
                regions,
                "its regions",
            ));
        }
        if is_any || within == RANDOM {
            let started = started(there, names)?;
            return Ok(vec![started[rng.below(started.len())]]);
        }
        Ok(there)
    }

    /// The Machines that the numbers in `within` select from each of `names`.
    fn numbered(&self, names: &str, within: &str) -> Result<Vec<&KnownMachine>, ChaosError> {
        let mut numbered = Vec::new();
        for number in place::words(within).filter_map(place::ordinal) {
            for name in place::words(names) {
                let named = || self.machines.iter().filter(|machine| machine.has_name(name));
                numbered.push(named().nth(number.get() - 1).ok_or_else(|| {
                    let last = named().count();
                    ChaosError::NoTarget(format!(
                        "{name} has no Machine {number}; its last one is {name}@{last}"
                    ))
                })?);
            }
        }
        Ok(numbered)
    }

    /// The error for an app, a process group or an id that no Machine has.
    fn unknown_name(&self, name: &str) -> ChaosError {
        let (app, group) = place::split_group(name);
        let (Some(group), true) = (group, self.apps().contains(app)) else {
            return ChaosError::no_target(
                format_args!("there is no Machine or app {app:?}"),
                self.apps(),
                "apps with Machines",
            );
        };
        let machines = self.machines.iter().filter(|machine| machine.has_name(app));
        let groups: BTreeSet<&str> =
            machines.filter_map(|machine| Some(machine.identity.group.as_ref()?.as_str())).collect();
        ChaosError::no_target(
            format_args!("{app} has no Machine in a process group {group:?}"),
            groups,
            "its groups",
        )
    }

    /// Translates one side of a fault between apps. A random or numbered Machine in `place` is replaced by its id.
    pub(crate) fn side(&self, place: &mut Place, rng: &mut impl Random) -> Result<Vec<Selector>, ChaosError> {
        let mut words = Vec::new();
        for word in place.words() {
            let PlaceWord { subject, port } = PlaceWord::parse(word)?;
            if let Subject::Named { name, within: Some(within) } = subject
                && place::leaves_choice(within)
            {
                let id = self.machines(name, Some(within), rng)?[0].identity.id;
                words.push(format!("{name}@{id}{}", port.map(|port| format!(":{port}")).unwrap_or_default()));
            } else {
                words.push(word.to_owned());
            }
        }
        *place = words.join(",").into();
        words.iter().map(|word| self.selector(word)).collect()
    }

    /// The selector of a host name has no addresses yet.
    fn selector(&self, word: &str) -> Result<Selector, ChaosError> {
        let PlaceWord { subject, port } = PlaceWord::parse(word)?;
        let hosts = |name, addresses| Selector::Hosts(HostFilter { name, addresses, port });
        Ok(match subject {
            // Nodes of earlier versions know only this form.
            Subject::Outside if port.is_none() => Selector::Outside,
            Subject::Outside => hosts(None, Vec::new()),
            Subject::Host(name) => hosts(Some(name), Vec::new()),
            Subject::Address(address) => hosts(None, vec![address]),
            Subject::Named { name: EVERYONE, within: None } => Selector::Others,
            Subject::Named { name, within } => {
                // A node or a region is a whole word, so `iad:80` is the port of an app.
                let filter = self.location(word).map_or_else(|| self.filter(name, within), Ok)?;
                Selector::Machines(MachineFilter { port, ..filter })
            }
        })
    }

    /// The Machines of an app or a process group, or the one with this id.
    fn filter(&self, name: &str, within: Option<&str>) -> Result<MachineFilter, ChaosError> {
        let (app, group) = place::split_group(name);
        let Some(KnownMachine { identity, .. }) = self.machines.iter().find(|machine| machine.has_name(name))
        else {
            return Err(if group.is_some() { self.unknown_name(name) } else { self.unknown_place(name) });
        };

        let location = match within {
            None | Some(ALL) => MachineFilter::default(),
            Some(within) => self.location(within).ok_or_else(|| self.unknown_place(within))?,
        };
        Ok(MachineFilter {
            app: Some(identity.app.clone()),
            group: group.and(identity.group.clone()),
            id: if identity.app.as_str() == app { location.id } else { Some(identity.id) },
            ..location
        })
    }

    fn unknown_place(&self, word: &str) -> ChaosError {
        let nodes: Vec<NodeSpec> = self.nodes.iter().map(|(_, node)| node.clone()).collect();
        let problem = if place::stands_for_nodes(word, &nodes) {
            format!("{word:?} is no app, and nodes have no ports that a fault could select")
        } else {
            UnknownPlace::new(word, &nodes).to_string()
        };
        let known = ChaosError::no_target(format_args!("{problem}"), self.apps(), "apps with Machines");
        ChaosError::NoTarget(format!("{known}; {OUTSIDE_FORMS}"))
    }

    /// The Machines of the node or the region of this name, or the one with this id.
    fn location(&self, word: &str) -> Option<MachineFilter> {
        let any = MachineFilter::default();
        if let Some((number, node)) = self.nodes.iter().find(|(_, node)| place::names_node(word, node)) {
            let node_number = (node.name.as_str() == word).then_some(*number);
            return Some(MachineFilter { region: Some(node.region), node: node_number, ..any });
        }
        let machine = self.machines.iter().find(|machine| machine.identity.id.to_string() == word)?;
        Some(MachineFilter { id: Some(machine.identity.id), ..any })
    }

    /// The Machines that one side of a fault has now.
    pub(crate) fn members(&self, side: &[Selector], other_side: &[Selector]) -> Vec<&KnownMachine> {
        self.machines.iter().filter(|machine| machine.identity.is_in(side, other_side)).collect()
    }
}

/// Returns those that are started, at least one.
pub fn started<'m>(
    mut machines: Vec<&'m KnownMachine>,
    names: &str,
) -> Result<Vec<&'m KnownMachine>, ChaosError> {
    machines.retain(|machine| machine.is_started);
    if machines.is_empty() {
        return Err(ChaosError::NoTarget(format!("no Machine of {names} is started there")));
    }
    Ok(machines)
}
