//! `name` and `after`: a fault, step or load that begins when others have ended.

use std::collections::BTreeMap;
use std::time::Duration;

use super::table::Table;
use super::value;

/// The place of a fault, step or load among the others.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Order {
    /// The name by which others wait for it.
    pub name: Option<String>,
    /// Everything with one of these names has to end before it begins.
    pub after: Vec<String>,
    /// When those would have ended if commands and restarts took no time. Its own times include this.
    pub earliest: Duration,
}

impl Order {
    pub(super) fn read(fields: &mut Table<'_, '_>) -> Self {
        let name = fields.optional("name", value::sentence);
        let after = fields.optional("after", |value| value::one_or_more(value, value::sentence));
        let mut after = after.unwrap_or_default();
        after.sort_unstable();
        after.dedup();
        Self { name, after, earliest: Duration::ZERO }
    }
}

/// Tracks what waits for what. Each fault, step or load is known by its index in the list that [`Self::new`] got.
pub(crate) struct Waits<'a> {
    entries: Vec<Waiting<'a>>,
    groups: BTreeMap<&'a str, Group>,
}

struct Waiting<'a> {
    name: Option<&'a str>,
    /// The number of groups that it still waits for.
    missing: usize,
    /// The latest end of the other groups that it has waited for.
    origin: Duration,
}

/// Everything that has one name, such as the repetitions of a fault.
#[derive(Default)]
struct Group {
    unfinished: usize,
    latest_end: Duration,
    waiters: Vec<usize>,
}

/// Something that waits no longer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Released {
    pub(crate) index: usize,
    /// When the last of those ended for which it has waited.
    pub(crate) origin: Duration,
}

impl<'a> Waits<'a> {
    pub(crate) fn new(orders: impl IntoIterator<Item = &'a Order>) -> Self {
        let mut entries = Vec::new();
        let mut groups: BTreeMap<&str, Group> = BTreeMap::new();
        for (index, order) in orders.into_iter().enumerate() {
            let name = order.name.as_deref();
            entries.push(Waiting { name, missing: order.after.len(), origin: Duration::ZERO });
            if let Some(name) = name {
                groups.entry(name).or_default().unfinished += 1;
            }
            for awaited in &order.after {
                groups.entry(awaited).or_default().waiters.push(index);
            }
        }
        Self { entries, groups }
    }

    pub(crate) fn is_waiting(&self, index: usize) -> bool {
        self.entries[index].missing > 0
    }

    pub(crate) fn is_awaited(&self, index: usize) -> bool {
        self.entries[index].name.is_some_and(|name| !self.groups[name].waiters.is_empty())
    }

    /// Notes an end, once for each index. Returns what can begin now.
    pub(crate) fn on_ended(&mut self, index: usize, at: Duration) -> Vec<Released> {
        let Some(group) = self.entries[index].name.and_then(|name| self.groups.get_mut(name)) else {
            return Vec::new();
        };
        group.unfinished -= 1;
        group.latest_end = group.latest_end.max(at);
        if group.unfinished > 0 {
            return Vec::new();
        }

        let mut released = Vec::new();
        for &index in &group.waiters {
            let waiter = &mut self.entries[index];
            waiter.missing -= 1;
            waiter.origin = waiter.origin.max(group.latest_end);
            if waiter.missing == 0 {
                released.push(Released { index, origin: waiter.origin });
            }
        }
        released
    }
}
