//! How messages refer to a node.

use std::fmt;

use crate::id::{NodeName, NodeNumber};

/// The name of a node, or its number if the name is not known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeLabel {
    pub number: NodeNumber,
    name: Option<NodeName>,
}

impl NodeLabel {
    pub fn new(number: NodeNumber, name: Option<&NodeName>) -> Self {
        Self { number, name: name.cloned() }
    }
}

impl fmt::Display for NodeLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => name.fmt(f),
            None => write!(f, "node {}", self.number),
        }
    }
}
