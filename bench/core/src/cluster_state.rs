//! The cluster state for the benchmarks: one app with Machines spread over nodes and regions.

use std::net::Ipv4Addr;
use std::sync::Arc;

use skein_model::age::Confirmed;
use skein_model::cluster_view::{Changes, ClusterView, NodeFacts, fold};
use skein_model::facts::{Command, Facts, Proposal, Scope, Settings, Token};
use skein_model::id::{AppId, ConfigHash, MachineId, NodeNumber, OrgId, ProcessGroup, TokenId, VersionId};
use skein_model::key::NodeRecord;
use skein_model::load::LoadClass;
use skein_model::machine::{MachineConfig, MachineState};
use skein_model::record::MachineRecord;
use ulid::Ulid;

pub(crate) const APP: AppId = AppId(Ulid(7));
const REGIONS: [&str; 3] = ["iad", "lhr", "nrt"];
const CONFIG: ConfigHash = ConfigHash([1; 16]);

pub(crate) struct ClusterState {
    pub(crate) cluster_view: ClusterView,
    /// The gossip state of the first node, which has the Machine 0.
    pub(crate) first_node: NodeFacts,
}

impl ClusterState {
    pub(crate) fn new(machines: u64, nodes: u64) -> Self {
        let config: MachineConfig = serde_json::from_str(
            r#"{"services": [{"protocol": "tcp", "internal_port": 8080, "ports": [{"port": 80, "handlers": ["http"]}]}]}"#,
        )
        .expect("invariant: a configuration");
        let machines_of = |node: u64| (0..machines).filter(move |machine| machine % nodes == node);
        let node_states = (0..nodes).map(|node| node_state(node, machines_of(node))).collect::<Vec<_>>();
        let first_node = node_states.first().expect("invariant: there are nodes").clone();
        let changes = Changes {
            now_ms: 0,
            cluster_store: Some((1, Arc::new(cluster_store()))),
            nodes: node_states,
            configs: vec![(CONFIG, Arc::new(config))],
        };
        Self { cluster_view: fold(&ClusterView::default(), changes), first_node }
    }
}

fn node_state(node: u64, machines: impl Iterator<Item = u64>) -> NodeFacts {
    let region = REGIONS[node as usize % REGIONS.len()];
    let record = |id| MachineRecord {
        standing: Default::default(),
        id: MachineId::from_bits(id),
        app: APP,
        group: ProcessGroup::default_group(),
        state: MachineState::Started,
        healthy: true,
        cordoned: false,
        load: LoadClass::BelowSoft,
        config: CONFIG,
        version: VersionId(Ulid(1)),
        number: 1,
        changed_ms: 0,
        start_ms: 0,
    };
    NodeFacts {
        trouble: None,
        disk: None,
        room: None,
        edge: None,
        record: NodeRecord {
            number: NodeNumber(node as u32 + 1),
            name: format!("{region}-{node}").parse().expect("invariant: a name"),
            region: region.parse().expect("invariant: a region"),
            backhaul: ([127, 0, 0, 1], 1).into(),
            api: ([127, 0, 0, 1], 2).into(),
            draining: false,
            build: String::new(),
            wireguard: None,
        },
        generation: 1,
        version: 1,
        alive: true,
        confirmed: Arc::new(Confirmed::at(1)),
        machines: machines.map(|id| (MachineId::from_bits(id), Arc::new(record(id)))).collect(),
    }
}

fn cluster_store() -> Facts {
    let token = Token {
        id: TokenId(Ulid(1)),
        hash: [0; 32],
        scope: Scope::Cluster,
        read_only: false,
        name: String::new(),
        created_ms: 0,
    };
    let settings = Settings {
        cluster: Ulid(1),
        base_domain: "localhost".into(),
        shared_v4: Ipv4Addr::LOCALHOST,
        v4_pool: [203, 0, 113],
        v6_pool: "2001:db8::".parse().expect("invariant: an address"),
        authority: vec![],
        authority_key: vec![],
    };
    let org = OrgId(Ulid(1));
    let name = |text: &str| text.parse().expect("invariant: a name");
    let network = "default".parse().expect("invariant: a name");
    let commands = [
        Command::Init { settings, org, slug: "personal".parse().expect("invariant: a name"), token },
        Command::CreateApp { id: APP, name: name("bench"), org, network },
    ];
    let mut state = Facts::default();
    for (request, command) in (1..).zip(commands) {
        let proposal = Proposal { request: Ulid(request), now_ms: 0, command };
        state.apply(&proposal).0.expect("invariant: an empty cluster store accepts these commands");
    }
    state
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_machines_are_in_the_app_and_configured() {
        let state = ClusterState::new(100, 10);
        let app = &state.cluster_view.apps[&APP];
        assert_eq!(app.machines.len(), 100);
        assert!(app.machines.values().all(|machine| machine.config.is_some()));
        assert_eq!(state.first_node.machines.len(), 10);
    }
}
