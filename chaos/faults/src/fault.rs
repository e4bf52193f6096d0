//! A fault of any family.

use std::fmt;
use std::sync::LazyLock;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value, from_value};
use skein_testbed::NodeSpec;

use crate::family::Family;
use crate::kinds::certificate::Expire;
use crate::kinds::connection::Connections;
use crate::kinds::inside::Inside;
use crate::kinds::link::{AppLink, Link};
use crate::kinds::machine::Machine;
use crate::kinds::node::{self, Node};
use crate::place::{self, Place};
use crate::place_word::{self, InvalidPlace, PlaceWord};

/// Each `node` is a list with commas of nodes, regions, `leader` and `random`. An injected fault has only nodes there.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", try_from = "Tagged")]
pub enum Fault {
    Link(Link),
    /// A [`Self::Link`] becomes this when it is injected with a place that is no node or region.
    AppLink(AppLink),
    Connections(Connections),
    Machine(Machine),
    Inside(Inside),
    Expire(Expire),
    /// In JSON, each fault of this family has a `kind` of its own.
    #[serde(untagged)]
    Node(Node),
}

impl Fault {
    /// Returns the nodes, with commas, if this is a fault of nodes.
    pub fn node(&self) -> Option<&str> {
        let (Self::Node(Node { node, .. }) | Self::Inside(Inside { node, .. })) = self else { return None };
        Some(node)
    }

    /// Returns the same fault for each of its nodes, or the fault itself if it is no fault of nodes.
    pub(crate) fn for_each_node(&self) -> Vec<Self> {
        let Some(nodes) = self.node() else { return vec![self.clone()] };
        let with_node = |name: &str| {
            let mut fault = self.clone();
            fault.set_node(name.to_owned());
            fault
        };
        place::words(nodes).map(with_node).collect()
    }

    /// Returns the two sides of a fault that has places.
    pub fn places(&self) -> Option<[&Place; 2]> {
        let (Self::Link(Link { from, to, .. })
        | Self::AppLink(AppLink(Link { from, to, .. }))
        | Self::Connections(Connections { from, to, .. })) = self
        else {
            return None;
        };
        Some([from, to])
    }

    pub fn places_mut(&mut self) -> Option<[&mut Place; 2]> {
        let (Self::Link(Link { from, to, .. })
        | Self::AppLink(AppLink(Link { from, to, .. }))
        | Self::Connections(Connections { from, to, .. })) = self
        else {
            return None;
        };
        Some([from, to])
    }

    /// Whether the fault acts between Machines, in a cluster with these nodes.
    pub fn is_between_apps(&self, nodes: &[NodeSpec]) -> bool {
        let Some(places) = self.places() else { return false };
        !matches!(self, Self::Link(_)) || !places.iter().all(|place| place.has_only_nodes(nodes))
    }

    /// The fault as it is if it has a duration: `reset` then goes on, and the Machines of `crash` stay down.
    #[must_use]
    pub fn lasting(mut self) -> Self {
        self.family_mut().make_lasting();
        self
    }

    /// The same fault between Machines instead of nodes.
    pub(crate) fn between_apps(self) -> Self {
        if let Self::Link(link) = self { Self::AppLink(AppLink(link)) } else { self }
    }

    /// Replaces the nodes of a fault of nodes.
    pub(crate) fn set_node(&mut self, name: String) {
        if let Self::Node(Node { node, .. }) | Self::Inside(Inside { node, .. }) = self {
            *node = name;
        }
    }

    /// Whether the fault is over as soon as it has been injected, so that there is nothing to heal.
    pub fn is_momentary(&self) -> bool {
        self.family().is_momentary()
    }

    /// Returns a description of the value that is out of range, or `None` if all values are valid. Faults
    /// from the API and from files are checked with this.
    pub fn problem(&self) -> Option<&'static str> {
        self.family().problem()
    }

    /// Checks the syntax of the words that select Machines and hosts.
    pub(crate) fn check_places(&self) -> Result<(), InvalidPlace> {
        if let Self::Machine(Machine { machine, place, .. }) = self {
            return place_word::check_machines(machine, place.as_deref());
        }
        let mut words = self.places().into_iter().flatten().flat_map(Place::words);
        words.try_for_each(|word| PlaceWord::parse(word).map(drop))
    }

    pub(crate) fn family(&self) -> &dyn Family {
        match self {
            Self::Link(fault) => fault,
            Self::AppLink(fault) => fault,
            Self::Connections(fault) => fault,
            Self::Machine(fault) => fault,
            Self::Inside(fault) => fault,
            Self::Expire(fault) => fault,
            Self::Node(fault) => fault,
        }
    }

    pub(crate) fn family_mut(&mut self) -> &mut dyn Family {
        match self {
            Self::Link(fault) => fault,
            Self::AppLink(fault) => fault,
            Self::Connections(fault) => fault,
            Self::Machine(fault) => fault,
            Self::Inside(fault) => fault,
            Self::Expire(fault) => fault,
            Self::Node(fault) => fault,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.family().fmt(f)
    }
}

/// A fault in JSON, before its family has read it. The error of an untagged variant would not say what is wrong.
#[derive(Deserialize)]
struct Tagged {
    #[serde(deserialize_with = "known_kind")]
    kind: String,
    #[serde(flatten)]
    fields: Map<String, Value>,
}

fn known_kind<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    const FAMILIES: &[&str] = &["link", "app_link", "connections", "machine", "inside", "expire"];
    static KINDS: LazyLock<Vec<&str>> = LazyLock::new(|| [node::KINDS, FAMILIES].concat());

    let kind = String::deserialize(deserializer)?;
    if KINDS.contains(&kind.as_str()) { Ok(kind) } else { Err(D::Error::unknown_variant(&kind, &KINDS)) }
}

impl TryFrom<Tagged> for Fault {
    type Error = serde_json::Error;

    fn try_from(Tagged { kind, mut fields }: Tagged) -> Result<Self, serde_json::Error> {
        fields.insert("kind".to_owned(), kind.as_str().into());
        let object = Value::Object(fields);
        match kind.as_str() {
            "link" => from_value(object).map(Self::Link),
            "app_link" => from_value(object).map(Self::AppLink),
            "connections" => from_value(object).map(Self::Connections),
            "machine" => from_value(object).map(Self::Machine),
            "inside" => from_value(object).map(Self::Inside),
            "expire" => from_value(object).map(Self::Expire),
            _ => from_value(object).map(Self::Node),
        }
    }
}
