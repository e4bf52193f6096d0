//! The senders or receivers of a link fault.

use std::convert::Infallible;
use std::fmt;
use std::num::NonZeroUsize;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use skein_testbed::{NodeSpec, NodeView};

/// The word that stands for the node that leads the cluster store when a fault is injected.
pub const LEADER: &str = "leader";
/// The word that stands for one running node or started Machine, which the seed chooses.
pub const RANDOM: &str = "random";
/// The word for all hosts outside the cluster.
pub const OUTSIDE: &str = "outside";
pub const EVERYONE: &str = "everyone";

/// One end of a fault: some nodes or Machines, or all others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Place {
    /// All nodes. If only one end of the link is `Everyone`, [`rules`](crate::rules()) leaves out the nodes of the
    /// other end. Written as `everyone`.
    Everyone,
    /// A list with commas of nodes, regions, apps, Machines and hosts, in the syntax of [`crate::place_word`].
    Named(String),
}

/// The cluster has no node and no region with this name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{place:?} is neither a node nor a region here; there are {known}")]
pub struct UnknownPlace {
    place: String,
    known: String,
}

/// The words of a list with commas.
pub fn words(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').filter(|word| !word.is_empty())
}

/// Splits `db@lhr` into the app and what narrows it.
pub fn split_narrowing(word: &str) -> (&str, Option<&str>) {
    word.split_once('@').map_or((word, None), |(app, within)| (app, Some(within)))
}

/// Splits `db/primary` into the app and its process group.
pub fn split_group(name: &str) -> (&str, Option<&str>) {
    name.split_once('/').map_or((name, None), |(app, group)| (app, Some(group)))
}

/// Reads the number in `db@2`. It is short, because the id of a Machine can also consist of digits.
pub fn ordinal(word: &str) -> Option<NonZeroUsize> {
    let is_number = word.len() <= 4 && word.bytes().all(|byte| byte.is_ascii_digit());
    if is_number { word.parse().ok() } else { None }
}

/// Whether what narrows an app stands for Machines that are chosen at the injection.
pub(crate) fn leaves_choice(within: &str) -> bool {
    words(within).any(|word| word == RANDOM || ordinal(word).is_some())
}

/// Whether `word` is the name or the region of a node.
pub fn names_node(word: &str, node: &NodeSpec) -> bool {
    node.name.as_str() == word || node.region.as_str() == word
}

/// Whether `word` stands for some of these nodes.
pub fn stands_for_nodes(word: &str, nodes: &[NodeSpec]) -> bool {
    [LEADER, RANDOM].contains(&word) || nodes.iter().any(|node| names_node(word, node))
}

pub(crate) fn specs(nodes: &[NodeView]) -> Vec<NodeSpec> {
    nodes.iter().map(|node| node.spec.clone()).collect()
}

impl UnknownPlace {
    pub fn new(place: &str, nodes: &[NodeSpec]) -> Self {
        let known: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        Self { place: place.chars().take(80).collect(), known: known.join(", ") }
    }
}

impl Place {
    pub fn words(&self) -> impl Iterator<Item = &str> {
        words(match self {
            Self::Everyone => EVERYONE,
            Self::Named(list) => list,
        })
    }

    pub fn has_only_nodes(&self, nodes: &[NodeSpec]) -> bool {
        self.words().all(|word| word == EVERYONE || stands_for_nodes(word, nodes))
    }

    /// Returns the indexes of the matching nodes in `nodes`, in order.
    ///
    /// # Errors
    /// [`UnknownPlace`] if no node matches.
    pub fn find(&self, nodes: &[NodeSpec]) -> Result<Vec<usize>, UnknownPlace> {
        let is_named =
            |index: &usize| self.words().any(|word| word == EVERYONE || names_node(word, &nodes[*index]));
        let found: Vec<usize> = (0..nodes.len()).filter(is_named).collect();
        if found.is_empty() { Err(UnknownPlace::new(&self.to_string(), nodes)) } else { Ok(found) }
    }
}

impl From<String> for Place {
    fn from(text: String) -> Self {
        if text == EVERYONE { Self::Everyone } else { Self::Named(text) }
    }
}
impl From<Place> for String {
    fn from(place: Place) -> Self {
        place.to_string()
    }
}
impl FromStr for Place {
    type Err = Infallible;
    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(text.to_owned().into())
    }
}
impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Everyone => EVERYONE,
            Self::Named(name) => name,
        })
    }
}
