//! The rows of a live view that change seldom: regions, nodes, apps, Machines and links.

use std::collections::BTreeMap;
use std::sync::Arc;

use skein_model::cluster_view::{ClusterView, MachineView};
use skein_model::edges::Edges;
use skein_model::id::{AppId, AppName, MachineId, NodeNumber, OrgId};
use skein_model::region::{RegionCode, Regions};

use crate::events::{AppRow, EventJson, LinkRow, MachineRow, NodeRow, RegionRow};

/// All rows, as one node knows them. After [`Self::sharing`], two versions share each table in which no row has
/// changed.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Tables {
    regions: Table<RegionCode, RegionRow>,
    nodes: Table<NodeNumber, NodeRow>,
    apps: Table<AppId, Owned<(AppName, AppRow)>>,
    machines: Table<MachineId, Owned<MachineRow>>,
    links: Table<(RegionCode, RegionCode), LinkRow>,
}

type Table<K, V> = Arc<BTreeMap<K, V>>;

/// A row that only some callers see.
#[derive(Debug, Clone, PartialEq)]
struct Owned<V> {
    /// The organization; `None` means that only operators see the row.
    org: Option<OrgId>,
    row: V,
}

/// The differences between two versions of the tables.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Changes {
    regions: Vec<(RegionCode, Option<RegionRow>)>,
    nodes: Vec<(NodeNumber, Option<NodeRow>)>,
    apps: Vec<Owned<(AppName, Option<AppRow>)>>,
    machines: Vec<Owned<(MachineId, Option<MachineRow>)>>,
    links: Vec<((RegionCode, RegionCode), Option<LinkRow>)>,
}

impl Tables {
    /// The rows of a cluster view, without links. `leader` leads the cluster store, and `is_silent` tells which nodes
    /// do not answer.
    pub fn new(
        cluster_view: &ClusterView,
        regions: &Regions,
        (leader, edges): (Option<NodeNumber>, &Edges),
        is_silent: impl Fn(NodeNumber) -> bool,
    ) -> Self {
        let cluster_store = &cluster_view.cluster_store;
        let mut places = BTreeMap::new();
        let mut nodes = BTreeMap::new();
        let mut machines = BTreeMap::new();
        for (number, node) in &cluster_view.nodes {
            let region = node.record.region;
            if let Some(place) = regions.get(region) {
                places.entry(region).or_insert_with(|| RegionRow {
                    name: place.name.clone(),
                    latitude: place.latitude,
                    longitude: place.longitude,
                });
            }
            let row = NodeRow {
                name: node.record.name.clone(),
                region,
                alive: node.alive,
                draining: node.record.draining,
                silent: node.alive && is_silent(*number),
                leader: leader == Some(*number),
                trouble: node.trouble.clone(),
                disk: node.disk,
                clients: edges.availability(*number).unwrap_or_default().to_string(),
            };
            nodes.insert(*number, row);
            for machine in
                node.machines.values().filter(|machine| !cluster_store.is_destroyed(machine.record.id))
            {
                let app = cluster_store.app(machine.record.app);
                let row = machine_row(machine, app.map(|app| app.name.clone()));
                machines.insert(machine.record.id, Owned { org: app.map(|app| app.org), row });
            }
        }
        let apps = cluster_store.apps().map(|app| {
            let release = cluster_store.latest_release(app.id).map(|release| release.number);
            let row = AppRow { org: cluster_store.org(app.org).map(|org| org.slug.clone()), release };
            (app.id, Owned { org: Some(app.org), row: (app.name.clone(), row) })
        });
        Self {
            regions: Arc::new(places),
            nodes: Arc::new(nodes),
            apps: Arc::new(apps.collect()),
            machines: Arc::new(machines),
            links: Arc::default(),
        }
    }

    /// The same tables with other links.
    #[must_use]
    pub fn with_links(self, links: BTreeMap<(RegionCode, RegionCode), LinkRow>) -> Self {
        Self { links: Arc::new(links), ..self }
    }

    /// The same tables, but those that equal a table of the earlier version are shared with that version. Comparing the
    /// two versions is then fast.
    #[must_use]
    pub fn sharing(self, earlier: &Self) -> Self {
        Self {
            regions: share(self.regions, &earlier.regions),
            nodes: share(self.nodes, &earlier.nodes),
            apps: share(self.apps, &earlier.apps),
            machines: share(self.machines, &earlier.machines),
            links: share(self.links, &earlier.links),
        }
    }

    pub fn app(&self, id: AppId) -> Option<(&AppName, Option<OrgId>)> {
        self.apps.get(&id).map(|app| (&app.row.0, app.org))
    }

    pub fn machine_org(&self, id: MachineId) -> Option<OrgId> {
        self.machines.get(&id)?.org
    }

    /// The rows that differ from an earlier version. With the empty tables as earlier version, these are all rows.
    pub fn since(&self, earlier: &Self) -> Changes {
        let apps = differences(&earlier.apps, &self.apps).into_iter().map(|(id, app)| match app {
            Some(Owned { org, row: (name, row) }) => Owned { org, row: (name, Some(row)) },
            None => Owned { org: earlier.apps[&id].org, row: (earlier.apps[&id].row.0.clone(), None) },
        });
        let machines = differences(&earlier.machines, &self.machines).into_iter().map(|(id, machine)| {
            let org = machine.as_ref().unwrap_or_else(|| &earlier.machines[&id]).org;
            Owned { org, row: (id, machine.map(|machine| machine.row)) }
        });
        Changes {
            regions: differences(&earlier.regions, &self.regions),
            nodes: differences(&earlier.nodes, &self.nodes),
            apps: apps.collect(),
            machines: machines.collect(),
            links: differences(&earlier.links, &self.links),
        }
    }
}

impl Changes {
    /// Whether there are no changes.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds the changes to a message, without the apps and Machines that the caller cannot see.
    pub fn add_to(&self, event: &mut EventJson, can_see: impl Fn(Option<OrgId>) -> bool) {
        event.regions.extend(self.regions.iter().cloned());
        event.nodes.extend(self.nodes.iter().cloned());
        event.apps.extend(visible(&self.apps, &can_see));
        event.machines.extend(visible(&self.machines, &can_see));
        event.links.extend(self.links.iter().map(|((a, b), link)| (format!("{a}-{b}"), link.clone())));
    }
}

fn share<K: PartialEq, V: PartialEq>(now: Table<K, V>, earlier: &Table<K, V>) -> Table<K, V> {
    if now == *earlier { Arc::clone(earlier) } else { now }
}

fn visible<T: Clone>(rows: &[Owned<T>], can_see: impl Fn(Option<OrgId>) -> bool) -> impl Iterator<Item = T> {
    rows.iter().filter(move |owned| can_see(owned.org)).map(|owned| owned.row.clone())
}

/// The rows that were removed (`None`), then those that were added or changed. The order matters for apps, whose
/// keys in messages are their names: if an app was created again under the same name, the new row replaces `None`.
fn differences<K: Ord + Clone, V: PartialEq + Clone>(
    earlier: &Table<K, V>,
    now: &Table<K, V>,
) -> Vec<(K, Option<V>)> {
    if Arc::ptr_eq(earlier, now) {
        return Vec::new();
    }
    let removed = earlier.keys().filter(|key| !now.contains_key(key)).map(|key| (key.clone(), None));
    let changed = now.iter().filter(|(key, row)| earlier.get(key) != Some(row));
    removed.chain(changed.map(|(key, row)| (key.clone(), Some(row.clone())))).collect()
}

fn machine_row(machine: &MachineView, app: Option<AppName>) -> MachineRow {
    let record = &machine.record;
    let limits = machine.last_config().and_then(|config| config.services.first()).map(|first| first.limits());
    MachineRow {
        app,
        node: machine.node,
        state: record.state,
        healthy: record.healthy,
        cordoned: record.cordoned,
        soft_limit: limits.map(|limits| limits.soft),
        hard_limit: limits.and_then(|limits| limits.hard),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skein_model::cluster_view::{Changes as ClusterViewChanges, fold};
    use skein_model::machine::MachineState;
    use skein_model::record::MachineRecord;
    use skein_testing as testing;
    use ulid::Ulid;

    use super::*;
    use crate::events::Rows;

    fn table<K: Ord, V, const N: usize>(rows: [(K, V); N]) -> Table<K, V> {
        Arc::new(rows.into())
    }

    fn tables(nodes: &[(u32, &str)], machines: &[(u64, bool)]) -> Tables {
        let machines = machines.iter().map(|&(id, healthy)| MachineRecord { healthy, ..testing::record(id) });
        let mut machines: Vec<Arc<MachineRecord>> = machines.map(Arc::new).collect();
        let nodes = nodes.iter().map(|&(number, region)| {
            testing::facts(testing::node(number, region), 1, std::mem::take(&mut machines))
        });
        let changes = ClusterViewChanges { nodes: nodes.collect(), ..ClusterViewChanges::default() };
        let cluster_view = fold(&ClusterView::default(), changes);
        Tables::new(&cluster_view, &Regions::default(), (Some(NodeNumber(1)), &Edges::default()), |number| {
            number.0 == 2
        })
    }

    fn event(changes: &Changes, can_see: impl Fn(Option<OrgId>) -> bool) -> EventJson {
        let mut event = EventJson::default();
        changes.add_to(&mut event, can_see);
        event
    }

    #[test]
    fn first_message_has_all_rows_and_later_ones_the_differences() {
        let first = tables(&[(1, "iad"), (2, "lhr")], &[(1, true), (2, true)]);
        let all = event(&first.since(&Tables::default()), |_| true);
        assert_eq!((all.regions.len(), all.nodes.len(), all.machines.len()), (2, 2, 2));
        let lhr = all.nodes[&NodeNumber(2)].as_ref().unwrap();
        assert!(lhr.silent && !lhr.leader && all.nodes[&NodeNumber(1)].as_ref().unwrap().leader);
        assert!(first.since(&first.clone()).is_empty());

        let second = tables(&[(1, "iad")], &[(1, false), (3, true)]);
        let changed = event(&second.since(&first), |_| true);
        assert_eq!(changed.regions, BTreeMap::from([("lhr".parse().unwrap(), None)]));
        assert_eq!(changed.nodes, BTreeMap::from([(NodeNumber(2), None)]));
        let healthy = |id| changed.machines[&MachineId::from_bits(id)].as_ref().map(|row| row.healthy);
        assert_eq!((healthy(1), healthy(2), healthy(3)), (Some(false), None, Some(true)));
    }

    #[test]
    fn rows_of_other_organizations_are_left_out_even_when_they_are_removed() {
        let own = OrgId(Ulid(1));
        let other = OrgId(Ulid(2));
        let app = |org, name: &str| Owned {
            org: Some(org),
            row: (name.parse().unwrap(), AppRow { org: None, release: None }),
        };
        let machine = |org| Owned {
            org: Some(org),
            row: MachineRow {
                app: None,
                node: NodeNumber(1),
                state: MachineState::Started,
                healthy: true,
                cordoned: false,
                soft_limit: None,
                hard_limit: None,
            },
        };
        let full = Tables {
            apps: table([(AppId(Ulid(1)), app(own, "shop")), (AppId(Ulid(2)), app(other, "zoo"))]),
            machines: table([
                (MachineId::from_bits(1), machine(own)),
                (MachineId::from_bits(2), machine(other)),
            ]),
            ..Tables::default()
        };
        for changes in [full.since(&Tables::default()), Tables::default().since(&full)] {
            let event = event(&changes, |org| org == Some(own));
            assert_eq!(event.apps.keys().map(AppName::as_str).collect::<Vec<_>>(), ["shop"]);
            assert_eq!(event.machines.keys().map(|id| id.bits()).collect::<Vec<_>>(), [1]);
        }
    }

    #[test]
    fn app_that_was_created_again_under_its_name_stays_listed() {
        let app = |org: &str| Owned {
            org: None,
            row: ("shop".parse().unwrap(), AppRow { org: Some(org.parse().unwrap()), release: None }),
        };
        let tables = |id, org| Tables { apps: table([(AppId(Ulid(id)), app(org))]), ..Tables::default() };
        // A clock that was set back gives the new app the smaller id.
        for (before, after) in [(1, 2), (2, 1)] {
            let changes = tables(after, "new").since(&tables(before, "old"));
            let apps = event(&changes, |_| true).apps;
            assert_eq!(apps["shop"].as_ref().unwrap().org.as_ref().unwrap().as_str(), "new");
        }
    }

    fn apply<K: Ord, V>(rows: &mut BTreeMap<K, V>, changes: Rows<K, V>) {
        for (key, row) in changes {
            match row {
                Some(row) => drop(rows.insert(key, row)),
                None => drop(rows.remove(&key)),
            }
        }
    }

    proptest! {
        #[test]
        fn differences_turn_the_earlier_rows_into_the_new_ones(
            earlier: BTreeMap<u8, u8>, now: BTreeMap<u8, u8>,
        ) {
            let mut rows = earlier.clone();
            apply(&mut rows, differences(&Arc::new(earlier), &Arc::new(now.clone())).into_iter().collect());
            prop_assert_eq!(rows, now);
        }
    }
}
