//! Finds out what the words of a fault stand for at the moment of its injection, and whether it can have an effect.

use std::collections::BTreeSet;

use skein_model::Random as _;
use skein_model::random::Seed;
use skein_testbed::{NodeView, Testbed, TestbedError};

use crate::error::ChaosError;
use crate::family::Resolution;
use crate::fault::Fault;
use crate::lookup;
use crate::place::{self, LEADER, RANDOM};

/// A fault without words such as `leader` and `random`, and what it applies to.
#[derive(Debug, Clone)]
pub(crate) struct Resolved {
    pub(crate) fault: Fault,
    pub(crate) resolution: Resolution,
}

pub(crate) async fn resolve(
    testbed: &Testbed,
    mut fault: Fault,
    mut rng: Seed,
) -> Result<Resolved, ChaosError> {
    let nodes = testbed.nodes();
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
    if fault.is_between_apps(&place::specs(&nodes)) {
        fault = fault.between_apps();
    }

    let resolution = fault.family_mut().resolve(testbed, &mut rng).await?;
    Ok(Resolved { fault, resolution })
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
    let needs_process = fault.family().needs_process();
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
