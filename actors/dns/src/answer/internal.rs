//! Answers questions for `.internal` and the other private zones, as seen from one network.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::str;
use std::time::Duration;

use skein_model::cluster_view::{AppView, ClusterView, MachineView};
use skein_model::facts::Peer;
use skein_model::id::NetworkId;
use skein_model::machine::MachineState;
use skein_model::record::Standing;
use skein_model::sixpn;
use skein_model::suspicion::Proximity;

use super::name::AppQuery;
use super::{Answer, Data, Kind, MAX_TEXT, PRIVATE_TTL, Question, Zone};

/// The zone of Flycast addresses.
const FLYCAST: &[&[u8]] = &[b"flycast"];

/// The private zones. Questions for their names are never forwarded to other DNS servers.
const ZONES: [&[&[u8]]; 3] = [
    &[b"internal"],
    FLYCAST,
    // The reverse zone of `fdaa::/16`.
    &[b"a", b"a", b"d", b"f", b"ip6", b"arpa"],
];

/// The network of the client, and the data for the answer.
#[derive(Clone, Copy)]
pub struct QueryContext<'a> {
    /// The client's private network.
    pub network: NetworkId,
    pub cluster_view: &'a ClusterView,
    /// The round trips to the nodes.
    pub proximity: &'a dyn Proximity,
}

/// Answers a question of a Machine or WireGuard peer.
pub fn answer_private(question: &Question<'_>, context: &QueryContext<'_>) -> Answer {
    let Some(zone) = ZONES.iter().find(|zone| question.name.ends_with(zone)) else {
        return Answer::NotInZone;
    };
    let rest = &question.name[..question.name.len() - zone.len()];
    let is_internal = *zone == [b"internal"];
    let is_flycast = *zone == FLYCAST;
    let zone = Zone {
        label_count: zone.len(),
        primary: "internal".to_owned(),
        serial: context.cluster_view.version as u32,
        ttl: PRIVATE_TTL,
    };
    let records = match rest {
        [] if matches!(question.kind, Kind::Soa | Kind::Any) => Some(NameRecords::Zone),
        [] => Some(NameRecords::Empty),
        [app] if is_flycast => context.flycast(app),
        _ if !is_internal => None,
        [b"_api"] => Some(NameRecords::Addresses(vec![sixpn::server(context.network)])),
        [b"_peer"] => Some(NameRecords::Text(context.peers())),
        [name, b"_peer"] => context.peer(name).map(|address| NameRecords::Addresses(vec![address])),
        [b"_apps"] => Some(NameRecords::Text(context.apps())),
        [b"_instances"] => Some(NameRecords::Text(context.instances(false))),
        [b"all", b"_instances"] => Some(NameRecords::Text(context.instances(true))),
        [below @ .., app] => context.of_app(app, below, question.rotation),
    };
    match (records, question.kind) {
        (None, _) => Answer::NxDomain(zone),
        (Some(NameRecords::Zone), _) => Answer::of(vec![Data::Soa], PRIVATE_TTL, zone),
        (Some(NameRecords::Addresses(list)), Kind::Aaaa | Kind::Any) => {
            Answer::of(list.into_iter().map(Data::Aaaa).collect(), PRIVATE_TTL, zone)
        }
        (Some(NameRecords::Text(List { text, truncated })), Kind::Txt | Kind::Any) if !text.is_empty() => {
            Answer::Records { records: vec![Data::Txt(text)], ttl: PRIVATE_TTL, truncated, zone }
        }
        (Some(NameRecords::Addresses(_) | NameRecords::Text(_) | NameRecords::Empty), _) => {
            Answer::NoData(zone)
        }
    }
}

enum NameRecords {
    Addresses(Vec<Ipv6Addr>),
    Text(List),
    Zone,
    /// The name exists but has no records.
    Empty,
}

impl QueryContext<'_> {
    /// The records of a name below an app's name. `None` when the name does not exist, or when the app is in
    /// another network.
    fn of_app(&self, app: &[u8], below: &[&[u8]], rotation: u16) -> Option<NameRecords> {
        let app = self.cluster_view.app_by_name(str::from_utf8(app).ok()?)?;
        if app.app.network != self.network {
            return None;
        }
        let addresses = |belongs: &dyn Fn(&MachineView) -> bool| {
            let mut machines =
                app.machines.values().filter(|machine| has_names(machine) && belongs(machine)).peekable();
            machines.peek()?;
            let mut list: Vec<_> = machines
                .filter(|machine| self.is_resolvable(machine))
                .map(|machine| address(app, machine))
                .collect();
            let start = usize::from(rotation) % list.len().max(1);
            list.rotate_left(start);
            Some(NameRecords::Addresses(list))
        };
        match AppQuery::parse(below)? {
            AppQuery::Branch => Some(NameRecords::Empty),
            // The name of an app without Machines exists as well.
            AppQuery::All => Some(addresses(&|_| true).unwrap_or(NameRecords::Empty)),
            AppQuery::Region(region) => addresses(&|machine| machine.region == region),
            AppQuery::Machine(id) => {
                let facts = &self.cluster_view.cluster_store;
                addresses(&|machine| facts.ids_of_machine(machine.record.id).any(|known| known == id))
            }
            AppQuery::Group(group) => {
                addresses(&|machine| machine.record.group.as_str().as_bytes().eq_ignore_ascii_case(group))
            }
            AppQuery::Metadata { key, value } => addresses(&|machine| has_metadata(machine, key, value)),
            AppQuery::Nearest(count) => Some(NameRecords::Addresses(self.nearest(app, count))),
            AppQuery::Machines { all } => {
                let entries =
                    self.listed(app, all).map(|machine| format!("{} {}", machine.record.id, machine.region));
                Some(NameRecords::Text(List::join(entries, ',')))
            }
            AppQuery::Regions { all } => {
                let regions: BTreeSet<_> = self.listed(app, all).map(|machine| machine.region).collect();
                Some(NameRecords::Text(List::join(regions.iter().map(ToString::to_string), ',')))
            }
        }
    }

    /// The Flycast addresses of an app in this network. The app itself can be in another network.
    fn flycast(&self, app: &[u8]) -> Option<NameRecords> {
        let cluster_store = &self.cluster_view.cluster_store;
        let app = cluster_store.app_by_name(str::from_utf8(app).ok()?)?.id;
        let addresses =
            cluster_store.flycast_of(app).into_iter().filter(|address| address.network == self.network);
        let addresses: Vec<_> = addresses.map(|address| address.ip()).collect();
        (!addresses.is_empty()).then_some(NameRecords::Addresses(addresses))
    }

    /// The addresses of the nearest Machines, the nearest first. Round trips are rounded to milliseconds, so
    /// that the order does not change with each measurement. Only the node's own Machines have a distance of 0.
    fn nearest(&self, app: &AppView, count: usize) -> Vec<Ipv6Addr> {
        let distance = |machine: &MachineView| match self.proximity.rtt(machine.node) {
            Duration::ZERO => 0,
            rtt => (rtt + Duration::from_micros(500)).as_millis().max(1),
        };
        let mut machines: Vec<_> = app
            .machines
            .values()
            .filter(|machine| self.is_resolvable(machine))
            .map(|machine| (distance(machine), machine.record.id, machine))
            .collect();
        machines.sort_by_key(|(distance, id, machine)| (*distance, *id, machine.node));
        machines.into_iter().take(count).map(|(_, _, machine)| address(app, machine)).collect()
    }

    /// The names of all apps of the network.
    fn apps(&self) -> List {
        let mut names: Vec<&str> = self.apps_in_network().map(|app| app.app.name.as_str()).collect();
        names.sort_unstable();
        List::join(names.into_iter().map(str::to_owned), ',')
    }

    /// The names of the network's WireGuard peers.
    fn peers(&self) -> List {
        let names = self.peers_in_network().map(|peer| peer.name.to_string());
        List::join(names, ',')
    }

    fn peer(&self, name: &[u8]) -> Option<Ipv6Addr> {
        self.peers_in_network().find(|peer| peer.name.as_str().as_bytes() == name).map(|peer| peer.address())
    }

    fn peers_in_network(&self) -> impl Iterator<Item = &Peer> {
        let peers = self.cluster_view.cluster_store.peers().map(|peer| &**peer);
        peers.filter(|peer| peer.network == self.network && peer.is_named())
    }

    /// The Machines of all apps of the network; see [`Self::listed`] for `all`.
    fn instances(&self, all: bool) -> List {
        let entries = self.apps_in_network().flat_map(|app| {
            self.listed(app, all).map(move |machine| {
                let id = machine.record.id;
                let region = machine.region;
                format!("instance={id},app={},ip={},region={region}", app.app.name, address(app, machine))
            })
        });
        List::join(entries, ';')
    }

    fn apps_in_network(&self) -> impl Iterator<Item = &AppView> {
        self.cluster_view.apps.values().map(|app| &**app).filter(|app| app.app.network == self.network)
    }

    /// The Machines of an app that appear in lists: running ones, or with `all` every deployed Machine on a
    /// live node.
    fn listed<'a>(&'a self, app: &'a AppView, all: bool) -> impl Iterator<Item = &'a MachineView> {
        let machines = app.machines.values().map(|machine| &**machine);
        machines.filter(move |machine| match all {
            true => has_names(machine) && self.is_node_alive(machine),
            false => self.is_resolvable(machine),
        })
    }

    /// Whether the Machine's address appears in answers: the Machine is started, and its node is alive.
    fn is_resolvable(&self, machine: &MachineView) -> bool {
        let record = &machine.record;
        (record.state == MachineState::Started || record.standing == Standing::Withdrawn)
            && self.is_node_alive(machine)
    }

    fn is_node_alive(&self, machine: &MachineView) -> bool {
        self.cluster_view.nodes.get(&machine.node).is_some_and(|node| node.alive)
    }
}

/// Whether the Machine's names exist. They exist for stopped Machines as well.
fn has_names(machine: &MachineView) -> bool {
    !machine.record.state.is_final() && machine.record.state != MachineState::Destroying
}

/// The Machine's address on the private network.
fn address(app: &AppView, machine: &MachineView) -> Ipv6Addr {
    sixpn::machine(app.app.network, machine.node, machine.record.number)
}

/// Whether the Machine's metadata contains the pair. The comparison ignores case, as DNS does.
fn has_metadata(machine: &MachineView, key: &[u8], value: &[&[u8]]) -> bool {
    let Some(config) = machine.last_config() else { return false };
    let has_value = |text: &str| {
        let mut labels = text.as_bytes().split(|byte| *byte == b'.');
        value.iter().all(|label| labels.next().is_some_and(|other| other.eq_ignore_ascii_case(label)))
            && labels.next().is_none()
    };
    config.metadata.iter().any(|(name, text)| name.as_bytes().eq_ignore_ascii_case(key) && has_value(text))
}

/// The text of a TXT record that lists several entries.
struct List {
    text: String,
    /// Whether the list was truncated because it does not fit into a DNS message.
    truncated: bool,
}

impl List {
    fn join(entries: impl Iterator<Item = String>, separator: char) -> Self {
        let mut text = String::new();
        for entry in entries {
            if text.len() + 1 + entry.len() > MAX_TEXT {
                return Self { text, truncated: true };
            }
            if !text.is_empty() {
                text.push(separator);
            }
            text.push_str(&entry);
        }
        Self { text, truncated: false }
    }
}
