//! Tests of the plans for small configuration files.

use std::collections::BTreeMap;

use fly_toml::{Addresses, AppConfig, Format};
use skein_api_types::ips::{self, IpJson};
use skein_api_types::releases::{Deployment, Group, Options, Strategy};
use skein_app_config::load;
use skein_model::machine::{ImageRef, MachineJson, MachineState};
use skein_model::{MachineId, VersionId};
use skein_releases::inventory::Inventory;
use skein_releases::placement::KnownNode;
use skein_releases::plan::Step;

use super::{
    Configs, Project, addresses_to_allocate, check_addresses, check_flycast, configs, is_udp_without_ipv4,
    new_addresses, private_addresses,
};
use crate::deploy::preview::Preview;

const HTTP: &str = "app = \"shop\"\nprimary_region = \"lhr\"\n[http_service]\ninternal_port = 3000\n";
const GROUPS: &str = "app = \"shop\"\n[processes]\nweb = \"node server.js\"\nworker = \"node work.js\"\n\
    [http_service]\ninternal_port = 3000\nprocesses = [\"web\"]\n";

fn file(text: &str) -> AppConfig {
    let loaded = load(text, Format::Toml);
    assert!(loaded.is_valid(), "{:?}", loaded.diagnostics);
    loaded.config.unwrap()
}

fn configs_of(text: &str) -> Configs {
    let file = file(text);
    let commands =
        file.groups().into_iter().map(|group| (group.to_owned(), vec!["node".to_owned()])).collect();
    configs(&file, &Project { commands, ..Project::default() }, None).unwrap()
}

fn machine(id: u64, group: &str, region: &str) -> MachineJson {
    let mut config = skein_model::machine::MachineConfig::default();
    let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    config.metadata = BTreeMap::from([pair("fly_process_group", group), pair("fly_platform_version", "v2")]);
    MachineJson {
        egress_error: None,
        id: MachineId::from_bits(id),
        pull: None,
        name: "quiet-river-1".into(),
        state: MachineState::Started,
        region: region.parse().unwrap(),
        instance_id: VersionId(ulid::Ulid(1)),
        private_ip: String::new(),
        config,
        image_ref: ImageRef::default(),
        created_at: String::new(),
        updated_at: String::new(),
        events: vec![],
        checks: vec![],
        host_status: "ok".into(),
        cordoned: false,
        node: format!("{region}-1").parse().ok(),
        start_ms: 0,
        resume_ms: 0,
        user: None,
        error: None,
    }
}

/// The steps of a deploy that updates all Machines at once.
fn changes(
    configs: &Configs,
    existing: &[MachineJson],
    regions: &[Option<String>],
    is_default_region: bool,
) -> Vec<Step> {
    preview(configs, existing, regions, is_default_region, &["iad", "lhr", "nrt"]).unwrap().stages.concat()
}

fn preview(
    configs: &Configs,
    existing: &[MachineJson],
    regions: &[Option<String>],
    is_default_region: bool,
    open: &[&str],
) -> anyhow::Result<Preview> {
    let groups = configs
        .iter()
        .map(|(name, config)| (name.clone(), Group { config: config.clone(), ..Group::default() }))
        .collect();
    let regions = regions.iter().map(|region| region.clone().unwrap_or_default()).collect();
    let options = Options { strategy: Strategy::Immediate, ..Options::default() };
    let node = |region: &&str| KnownNode::new(format!("{region}-1").parse().unwrap(), region);
    let inventory = Inventory::new(existing, Vec::new(), open.iter().map(node).collect(), 0);
    Preview::of(
        Deployment { groups, regions, is_default_region, options, ..Deployment::default() },
        &inventory,
    )
}

fn describe(steps: &[Step]) -> Vec<String> {
    let text = |step: &Step| match step {
        Step::Create { group, region, .. } => {
            format!("create {group} {region}")
        }
        Step::Update { id, .. } => format!("update {}", id.bits()),
        Step::Remove { id, .. } => format!("destroy {}", id.bits()),
        Step::Verify { .. }
        | Step::Restart { .. }
        | Step::Stop { .. }
        | Step::Open
        | Step::RemoveAll { .. } => step.to_string(),
    };
    steps.iter().map(text).collect()
}

fn in_regions(regions: &[&str]) -> Vec<Option<String>> {
    regions.iter().map(|region| Some((*region).to_owned())).collect()
}

#[test]
fn command_is_stored_in_init_exec_and_the_file_replaces_variables_of_the_project() {
    let project = Project {
        commands: [("app".to_owned(), vec!["node".to_owned(), "server.js".to_owned()])].into(),
        env: ["A", "B"].map(|name| (name.to_owned(), "image".to_owned())).into(),
        stop_signal: Some("SIGQUIT".to_owned()),
        ..Project::default()
    };
    let one = configs(&file(&format!("{HTTP}[env]\nB = \"file\"\n")), &project, None).unwrap();
    let config = &one["app"];
    assert_eq!(config.init.exec, ["node", "server.js"]);
    assert_eq!((config.env["A"].as_str(), config.env["B"].as_str()), ("image", "file"));
    assert_eq!(config.stop_config.as_ref().unwrap().signal, project.stop_signal);
    let external = configs(&file(HTTP), &Project::default(), Some("127.0.0.1:3000")).unwrap();
    let external = &external["app"];
    assert_eq!(external.metadata["skein_external"], "127.0.0.1:3000");
    assert!(external.init.exec.is_empty());
}

#[test]
fn flycast_is_refused_for_an_app_with_only_udp_ports() {
    let udp = "[[services]]\ninternal_port = 53\nprotocol = \"udp\"\n[[services.ports]]\nport = 53\n";
    let check = |text: &str| check_flycast(configs_of(text).values()).map_err(|error| error.to_string());
    assert_eq!(check(HTTP), Ok(None));
    assert!(check(&format!("{HTTP}{udp}")).unwrap().is_some());
    assert!(check(&format!("app = \"shop\"\n{udp}")).unwrap_err().contains("Flycast carries no UDP"));
}

#[test]
fn file_without_a_process_is_refused() {
    let error = format!("{:#}", configs(&file(HTTP), &Project::default(), None).unwrap_err());
    assert!(error.contains("process group app") && error.contains("after --"), "{error}");
}

#[test]
fn first_deploy_allocates_ipv6_and_the_ipv4_address_that_the_ports_need() {
    let addresses =
        |text: &str, existing: &[IpJson]| addresses_to_allocate(configs_of(text).values(), existing);
    assert_eq!(addresses(HTTP, &[]), ["v6", "shared_v4"]);
    assert_eq!(addresses("app = \"shop\"\n", &[]), [] as [&str; 0]);
    let tcp = "app = \"shop\"\n[[services]]\ninternal_port = 5432\nprotocol = \"tcp\"\n[[services.ports]]\nport = 5432\nhandlers = [\"http\"]\n";
    assert_eq!(addresses(tcp, &[]), ["v6"]);
    let existing = IpJson {
        ip: "2001:db8::1".parse().unwrap(),
        region: "global".into(),
        service_name: String::new(),
        shared: false,
        created_at: String::new(),
        kind: "v6".into(),
        network: None,
        on_servers: Default::default(),
    };
    assert_eq!(addresses(HTTP, std::slice::from_ref(&existing)), ["shared_v4"]);
    let udp = "app = \"shop\"\n[[services]]\ninternal_port = 53\nprotocol = \"udp\"\n[[services.ports]]\nport = 53\n";
    assert_eq!(addresses(udp, &[]), ["v6", "v4"]);
    let lacks_ipv4 = |text: &str, planned: &[&str]| {
        let configs = configs_of(text);
        is_udp_without_ipv4(configs.values(), std::slice::from_ref(&existing), planned)
    };
    assert!(
        lacks_ipv4(udp, &["shared_v4"]) && !lacks_ipv4(udp, &["v4"]) && !lacks_ipv4(HTTP, &["shared_v4"])
    );
    let private = IpJson { kind: "private_v6".into(), ..existing };
    assert_eq!(addresses(HTTP, &[private]), [] as [&str; 0], "the app was made private before");
}

#[test]
fn private_deploy_allocates_one_private_address_for_apps_with_services() {
    let addresses = |text: &str| private_addresses(configs_of(text).values(), &[]);
    assert_eq!(addresses(HTTP), ["private_v6"]);
    assert_eq!(addresses("app = \"shop\"\n"), [] as [&str; 0]);
}

#[test]
fn first_deploy_creates_one_machine_per_group_and_region() {
    let configs = configs_of(GROUPS);
    assert_eq!(
        describe(&changes(&configs, &[], &in_regions(&["iad", "lhr"]), false)),
        ["create web iad", "create web lhr", "create worker iad", "create worker lhr"]
    );
    assert_eq!(describe(&changes(&configs, &[], &[None], false)), ["create web iad", "create worker iad"]);
}

#[test]
fn second_deploy_updates_machines_and_creates_missing_ones() {
    let configs = configs_of(HTTP);
    let existing = [machine(1, "app", "iad"), machine(2, "app", "lhr")];
    assert_eq!(
        describe(&changes(&configs, &existing, &in_regions(&["lhr"]), false)),
        ["update 1", "update 2"]
    );
    assert_eq!(
        describe(&changes(&configs, &existing, &in_regions(&["iad", "iad", "nrt"]), false)),
        ["create app iad", "create app nrt", "update 1", "update 2"]
    );
    assert_eq!(describe(&changes(&configs, &existing, &[None], false)), ["update 1", "update 2"]);
    assert_eq!(
        describe(&changes(&configs, &existing, &in_regions(&["nrt"]), true)),
        ["update 1", "update 2"]
    );
    assert_eq!(describe(&changes(&configs, &[], &in_regions(&["nrt"]), true)), ["create app nrt"]);
}

#[test]
fn machines_of_removed_groups_are_destroyed_but_not_manual_ones() {
    let configs = configs_of(HTTP);
    let mut manual = machine(3, "old", "iad");
    manual.config.metadata.remove("fly_platform_version");
    let existing = [machine(1, "app", "lhr"), machine(2, "old", "iad"), manual];
    assert_eq!(
        describe(&changes(&configs, &existing, &in_regions(&["lhr"]), false)),
        ["update 1", "destroy 2"]
    );
}

#[test]
fn new_machine_needs_a_region_with_an_accepting_node() {
    let configs = configs_of(HTTP);
    let check = |regions: &[&str], existing: &[MachineJson]| {
        preview(&configs, existing, &in_regions(regions), false, &["iad", "lhr"])
            .map(drop)
            .map_err(|error| error.to_string())
    };
    assert_eq!(check(&["iad", "lhr"], &[]), Ok(()));
    assert!(check(&["iad", "lrh"], &[]).unwrap_err().contains("near ones are lhr"));
    assert!(check(&["iad", "nrt"], &[]).unwrap_err().contains("there are nodes in iad, lhr"));
    assert_eq!(check(&["nrt"], &[machine(1, "app", "nrt")]), Ok(()), "an existing Machine is only updated");
    assert!(preview(&configs, &[], &[None], false, &[]).unwrap_err().to_string().contains("skein status"));
}

#[test]
fn configuration_is_validated_before_the_api_is_called() {
    let error = format!("{:#}", configs(&file(HTTP), &Project::default(), Some("nowhere")).unwrap_err());
    assert!(error.contains("process group app") && error.contains("host:port"), "{error}");
}

/// The addresses are checked before the deploy changes anything.
#[test]
fn port_that_no_address_leads_to_is_an_error() {
    let services = |handlers: &str| {
        let text = format!(
            "app = \"shop\"\n[[services]]\ninternal_port = 1\nprotocol = \"tcp\"\n\
             [[services.ports]]\nport = 5432\n{handlers}"
        );
        configs_of(&text)
    };
    let ip = |kind: &str| IpJson {
        ip: "203.0.113.1".parse().unwrap(),
        region: "global".into(),
        service_name: String::new(),
        shared: kind == "shared_v4",
        created_at: String::new(),
        kind: kind.into(),
        network: None,
        on_servers: Default::default(),
    };
    let raw = services("");
    assert!(check_addresses(&raw, &[], &["v6"]).is_ok());
    let error = check_addresses(&raw, &[ip("shared_v4")], &["v6"]).unwrap_err().to_string();
    assert!(error.contains("port 5432 name no app") && error.contains("skein ips release"), "{error}");
    assert!(check_addresses(&services("handlers = [\"tls\"]\n"), &[ip("shared_v4")], &["v6"]).is_ok());
    let mixed = services("[[services.ports]]\nport = 80\nhandlers = [\"http\"]\n");
    assert!(check_addresses(&mixed, &[], &["v6", "shared_v4"]).is_ok());
    let error = check_addresses(&mixed, &[ip("shared_v4")], &[]).unwrap_err().to_string();
    assert!(error.contains("port 5432 cannot be reached") && error.contains("allocate-v6"), "{error}");
    assert!(check_addresses(&mixed, &[ip("shared_v4"), ip("other")], &[]).is_err());
}

#[test]
fn machine_is_not_created_if_a_node_with_unknown_machines_may_have_it() {
    let configs = configs_of(GROUPS);
    let is_allowed = |region: Option<&str>, is_default_region| {
        let actions = changes(&configs, &[], &[region.map(str::to_owned)], is_default_region);
        let node = "lhr-1".parse().unwrap();
        let node_region = "lhr".parse().unwrap();
        super::check_no_duplicates(&actions, is_default_region, &node, node_region).is_ok()
    };
    assert!(!is_allowed(None, true) && !is_allowed(Some("iad"), true) && !is_allowed(Some("lhr"), false));
    assert!(is_allowed(Some("iad"), false));
}

#[test]
fn only_the_first_deploy_makes_an_app_public_and_each_adds_a_wanted_private_address() {
    for (wanted, is_first_deploy, kinds) in [
        (Addresses::Public, true, &["v6", "shared_v4"][..]),
        (Addresses::Public, false, &[]),
        (Addresses::Private, true, &[ips::PRIVATE]),
        (Addresses::Both, true, &["v6", "shared_v4", ips::PRIVATE]),
        (Addresses::Both, false, &[ips::PRIVATE]),
    ] {
        assert_eq!(new_addresses(&configs_of(HTTP), &[], wanted, is_first_deploy), kinds, "{wanted:?}");
    }
}
