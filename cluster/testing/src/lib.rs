//! Valid records, cluster stores and views for tests and for the simulator. A test changes only the fields that
//! matter to it.
//!
//! Only tests and the simulator may depend on this crate. `tests/layers` checks this.

#![allow(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

mod geo_database;
mod ports;

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::sync::Arc;

pub use geo_database::geo_database;
pub use ports::unused_address;
use skein_model::cluster_view::NodeFacts;
use skein_model::facts::{Command, Entrance, Fact, Facts, JoinToken, Proposal, Scope, Settings, Token};
use skein_model::key::NodeRecord;
use skein_model::load::LoadClass;
use skein_model::machine::{MachineConfig, MachineJson, MachineState};
use skein_model::record::{MachineRecord, Standing};
use skein_model::{AppId, ConfigHash, MachineId, NodeNumber, OrgId, ProcessGroup, TokenId, VersionId};
use ulid::Ulid;

/// The organization of all apps in this module.
pub const ORG: OrgId = OrgId(Ulid(1));

/// Reports that a test was skipped, and why. If `CI` is `true`, this is a failure. Otherwise the test runner
/// counts the lines in the file that `SKEIN_SKIPPED` names.
///
/// # Panics
/// If `CI` is `true`.
#[track_caller]
#[allow(clippy::disallowed_methods, reason = "the test runner sets these variables")]
pub fn skipped(test: &str, reason: &str) {
    // The test runner would hide what `println!` writes in a test that passes.
    std::io::stderr().write_all(format!("SKIPPED {test}: {reason}\n").as_bytes()).unwrap();
    assert!(std::env::var("CI").as_deref() != Ok("true"), "CI allows no skip; {test}: {reason}");
    if let Ok(file) = std::env::var("SKEIN_SKIPPED") {
        let mut file = std::fs::OpenOptions::new().create(true).append(true).open(file).unwrap();
        writeln!(file, "{test}: {reason}").unwrap();
    }
}

/// An arbitrary point in time.
#[expect(clippy::disallowed_methods, reason = "only the clock creates an `Instant`")]
pub fn instant() -> std::time::Instant {
    std::time::Instant::now()
}

/// A started, healthy Machine of app 1.
pub fn record(id: u64) -> MachineRecord {
    MachineRecord {
        id: MachineId::from_bits(id),
        app: AppId(Ulid(1)),
        group: ProcessGroup::default_group(),
        state: MachineState::Started,
        healthy: true,
        cordoned: false,
        load: LoadClass::BelowSoft,
        config: ConfigHash([1; 16]),
        version: VersionId(Ulid(1)),
        number: 1,
        changed_ms: 0,
        start_ms: 0,
        standing: Standing::Normal,
    }
}

/// The record of a node in the given region.
pub fn node(number: u32, region: &str) -> NodeRecord {
    NodeRecord {
        number: NodeNumber(number),
        name: format!("{region}-{number}").parse().unwrap(),
        region: region.parse().unwrap(),
        backhaul: (Ipv4Addr::LOCALHOST, 1).into(),
        api: (Ipv4Addr::LOCALHOST, 2).into(),
        draining: false,
        build: String::new(),
        wireguard: None,
    }
}

/// A Machine that was just created on the first node of a region.
pub fn machine(id: MachineId, region: &str, config: MachineConfig) -> MachineJson {
    MachineJson {
        id,
        name: String::new(),
        state: MachineState::Created,
        region: region.parse().unwrap(),
        instance_id: VersionId(Ulid(0)),
        private_ip: String::new(),
        image_ref: config.image_ref(),
        config,
        created_at: String::new(),
        updated_at: String::new(),
        events: Vec::new(),
        checks: Vec::new(),
        host_status: "ok".to_owned(),
        cordoned: false,
        node: format!("{region}-1").parse().ok(),
        start_ms: 0,
        resume_ms: 0,
        user: None,
        error: None,
        egress_error: None,
        pull: None,
    }
}

/// The gossip state of a node that is alive.
pub fn facts(
    record: NodeRecord,
    version: u64,
    machines: impl IntoIterator<Item = impl Into<Arc<MachineRecord>>>,
) -> NodeFacts {
    let machines = machines.into_iter().map(|record| {
        let record: Arc<MachineRecord> = record.into();
        (record.id, record)
    });
    NodeFacts {
        trouble: None,
        disk: None,
        room: None,
        edge: None,
        record,
        generation: 1,
        version,
        alive: true,
        confirmed: Arc::default(),
        machines: machines.collect(),
    }
}

pub fn settings() -> Settings {
    Settings {
        cluster: Ulid(1),
        base_domain: "localhost".to_owned(),
        shared_v4: Ipv4Addr::new(203, 0, 113, 1),
        v4_pool: [203, 0, 113],
        v6_pool: "2001:db8:1::".parse().unwrap(),
        authority: vec![1],
        authority_key: vec![2],
    }
}

/// A token with all permissions.
pub fn operator() -> Token {
    Token {
        id: TokenId(Ulid(1)),
        hash: [0; 32],
        scope: Scope::Cluster,
        read_only: false,
        name: "operator".to_owned(),
        created_ms: 0,
    }
}

/// The command that creates a cluster with [`ORG`] and [`operator`].
pub fn init(settings: Settings) -> Command {
    Command::Init { settings, org: ORG, slug: "personal".parse().unwrap(), token: operator() }
}

/// A join token with id 2 that admits any number of nodes. `hash` is the hash of its secret.
pub fn join_token(hash: [u8; 32]) -> JoinToken {
    JoinToken { id: TokenId(Ulid(2)), hash, expires_ms: u64::MAX, uses_left: u32::MAX }
}

/// The command that admits a node with [`join_token`]. The node gets the next number.
pub fn add_node(hash: [u8; 32], region: &str, key: [u8; 32]) -> Command {
    Command::AddNode {
        token: TokenId(Ulid(2)),
        secret_hash: hash,
        name: None,
        region: region.parse().unwrap(),
        key,
        backhaul: (Ipv4Addr::LOCALHOST, 1).into(),
    }
}

/// The command that creates an app of [`ORG`].
pub fn create_app(id: AppId, name: &str) -> Command {
    let name = name.parse().unwrap();
    Command::CreateApp { id, name, org: ORG, network: "default".parse().unwrap() }
}

/// The cluster store after [`init`] and `commands`.
///
/// # Panics
/// If a command is refused.
pub fn state(commands: impl IntoIterator<Item = Command>) -> Facts {
    let mut state = Facts::default();
    for (request, command) in (1u128..).zip([init(settings())].into_iter().chain(commands)) {
        state.apply(&Proposal { request: Ulid(request), now_ms: 0, command }).0.unwrap();
    }
    state
}

/// A cluster store with apps of these numbers, each named `app-` and its number.
pub fn apps(numbers: &[u128]) -> Facts {
    state(numbers.iter().map(|number| create_app(AppId(Ulid(*number)), &format!("app-{number}"))))
}

/// These facts, with a node whose server has these addresses for clients.
pub fn with_server(facts: &Facts, node: u32, addresses: &[&str]) -> Facts {
    let addresses = addresses.iter().map(|ip| ip.parse().unwrap()).collect();
    let entrance =
        Entrance { node: NodeNumber(node), addresses, name_server: Vec::new(), api: None, wireguard: None };
    Facts::from_facts(facts.facts().into_iter().chain([Fact::Entrance(entrance)]))
}
