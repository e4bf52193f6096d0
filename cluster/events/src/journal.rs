//! The latest events of a node.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skein_model::event::{AppLabel, Event, EventKind, SpanRef};
use skein_model::{AppId, NodeName};

/// The events that are kept of the cluster itself.
const KEPT_OF_CLUSTER: usize = 500;
/// The events that are kept of each app, and again of the proxy's errors for it.
const KEPT_OF_APP: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// From [`next_number`](crate::next_number).
    pub number: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<AppLabel>,
    pub event: Event,
}

/// Each group has its own limit, so no app displaces the events of another, and no flood of errors those of Machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Cluster,
    App(AppId),
    ProxyErrors(AppId),
}

impl Group {
    fn of(event: &Event) -> Self {
        match event.app {
            None => Self::Cluster,
            Some(app) if event.kind == EventKind::ProxyError => Self::ProxyErrors(app),
            Some(app) => Self::App(app),
        }
    }
}

#[derive(Debug, Default)]
pub struct Journal {
    groups: BTreeMap<Group, VecDeque<Arc<Entry>>>,
    /// The latest event about each peer that is unreachable now. It stays, however long that lasts.
    absent: BTreeMap<NodeName, Arc<Entry>>,
}

impl Journal {
    /// Adds an entry whose number is above all others.
    pub fn add(&mut self, entry: Entry) {
        let entry = self.keep(entry);
        let Some(peer) = entry.event.nodes.first() else { return };
        if matches!(entry.event.kind, EventKind::NodeSuspect | EventKind::NodeDead) {
            self.absent.insert(peer.clone(), Arc::clone(&entry));
        } else if entry.event.kind == EventKind::NodeAbsence {
            self.absent.remove(peer);
        }
    }

    /// Adds an entry of an earlier process, which says nothing about the present.
    pub fn restore(&mut self, entry: Entry) {
        self.keep(entry);
    }

    fn keep(&mut self, entry: Entry) -> Arc<Entry> {
        let group = Group::of(&entry.event);
        let entries = self.groups.entry(group).or_default();
        if entries.len() == if group == Group::Cluster { KEPT_OF_CLUSTER } else { KEPT_OF_APP } {
            entries.pop_front();
        }
        let entry = Arc::new(entry);
        entries.push_back(Arc::clone(&entry));
        entry
    }

    /// Whether the cluster's own events include this one.
    pub fn contains(&self, id: SpanRef) -> bool {
        self.groups
            .get(&Group::Cluster)
            .is_some_and(|entries| entries.iter().any(|entry| entry.event.id == id))
    }

    /// The entries with numbers above `after`, the oldest first.
    pub fn after(&self, after: u64) -> Vec<Arc<Entry>> {
        sorted_after(self.groups.values(), after)
    }

    /// The same for one app.
    pub fn of_app(&self, app: AppId, after: u64) -> Vec<Arc<Entry>> {
        let groups = [Group::App(app), Group::ProxyErrors(app)];
        sorted_after(groups.iter().filter_map(|group| self.groups.get(group)), after)
    }

    /// The absences of peers: those that have ended, and the latest event of each that lasts.
    pub fn absences(&self) -> Vec<Arc<Entry>> {
        let of_cluster = self.groups.get(&Group::Cluster).into_iter().flatten();
        let ended = of_cluster.filter(|entry| entry.event.kind == EventKind::NodeAbsence);
        ended.chain(self.absent.values()).cloned().collect()
    }

    /// Removes the events of all other apps.
    pub fn retain_apps(&mut self, exists: impl Fn(AppId) -> bool) {
        self.groups.retain(|group, _| match group {
            Group::Cluster => true,
            Group::App(app) | Group::ProxyErrors(app) => exists(*app),
        });
    }
}

fn sorted_after<'a>(groups: impl Iterator<Item = &'a VecDeque<Arc<Entry>>>, after: u64) -> Vec<Arc<Entry>> {
    let new = groups.flat_map(|entries| entries.iter().rev().take_while(|entry| entry.number > after));
    let mut entries: Vec<_> = new.cloned().collect();
    entries.sort_by_key(|entry| entry.number);
    entries
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{event, next_number};

    fn add(journal: &mut Journal, event: Event) {
        journal.add(Entry { number: next_number(), app: None, event });
    }

    #[test]
    fn flood_displaces_only_events_of_its_own_app_and_sort() {
        let [loud, quiet] = [1, 2].map(|id| AppId(ulid::Ulid(id)));
        let mut journal = Journal::default();
        add(&mut journal, event(EventKind::MachineExit, "exit").of_app(loud));
        add(&mut journal, event(EventKind::ProxyError, "PU02").of_app(quiet));
        (0..1_000).for_each(|_| add(&mut journal, event(EventKind::ProxyError, "PR01").of_app(loud)));

        let of_loud = journal.of_app(loud, 0);
        assert_eq!((of_loud.len(), of_loud[0].event.text.as_str()), (KEPT_OF_APP + 1, "exit"));
        assert_eq!(journal.of_app(quiet, 0).len(), 1);
        assert_eq!(journal.of_app(loud, of_loud[KEPT_OF_APP - 1].number).len(), 1);
        journal.retain_apps(|app| app == quiet);
        assert_eq!(journal.after(0).len(), 1);
    }

    #[test]
    fn absence_is_known_until_the_peer_returns() {
        let peer: NodeName = "iad-1".parse().unwrap();
        let kinds =
            |journal: &Journal| journal.absences().iter().map(|entry| entry.event.kind).collect::<Vec<_>>();
        let mut journal = Journal::default();
        add(&mut journal, event(EventKind::NodeDead, "dead").about(peer.clone()));
        (0..1_000).for_each(|_| add(&mut journal, event(EventKind::Backup, "backup")));
        assert_eq!(kinds(&journal), [EventKind::NodeDead]);

        add(&mut journal, event(EventKind::NodeAbsence, "back").about(peer));
        assert_eq!(kinds(&journal), [EventKind::NodeAbsence]);
    }
}
