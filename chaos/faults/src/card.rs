//! The faults from which `skein chaos explore` draws. An app should survive each of them.

/// What a drawn fault is applied to. The deck is in this order, on which the schedules of a seed depend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    Node,
    TwoRegions,
    TestedApp,
    OtherApp,
    /// A tested app and what it may call.
    Dependency,
    /// The Machines of one app in two regions.
    Replicas,
}

/// A fault that can be drawn.
#[derive(Debug, Clone, Copy)]
pub struct Card {
    pub target: Target,
    /// The text of the fault, with `_` in the place of its target.
    pub form: &'static str,
}

impl Card {
    pub(crate) const fn new(target: Target, form: &'static str) -> Self {
        Self { target, form }
    }
}
