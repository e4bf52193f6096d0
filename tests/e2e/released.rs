//! Tests that this version reads the data that earlier versions stored.
//!
//! Each archive in `tests/released` holds a node's data directory (`data`), a token and a read-only token of
//! one organization (`acme.token`, `acme-ro.token`), and the answers of that version's API (`facts.json`).

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, allow_all_users, json_string};
use crate::support::node::Node;
use crate::support::process::run;
use crate::support::{TIMEOUT, env, eventually};

/// Fields that change while a node runs.
const VOLATILE: [&str; 6] = ["endpoint", "events", "resume_ms", "start_ms", "status", "updated_at"];
/// The name of the fact with what the Machine of the app `notes` reads.
const NOTES: &str = "secret and file of notes";

/// Returns the API's answers about all stored data, by route.
fn facts_of(node: &Node) -> Value {
    let mut facts = BTreeMap::new();
    let mut fetch = |path: String| {
        let answer = node.call(&node.operator, "GET", &path).expect_success().json();
        facts.insert(path, answer.clone());
        answer
    };
    fetch("/skein/v1/tokens".into());
    for org in fetch("/skein/v1/orgs".into()).as_array().unwrap() {
        let slug = json_string(&org["slug"]);
        for collection in ["cross_network_replays", "replay_sources", "networks", "wireguard_peers"] {
            fetch(format!("/skein/v1/orgs/{slug}/{collection}"));
        }
        for app in fetch(format!("/v1/apps?org_slug={slug}"))["apps"].as_array().unwrap() {
            let app = json_string(&app["name"]);
            for collection in
                ["certificates", "ip_assignments", "machines", "network_policies", "secrets", "volumes"]
            {
                fetch(format!("/v1/apps/{app}/{collection}"));
            }
            fetch(format!("/skein/v1/apps/{app}/releases"));
        }
    }
    // Only a Machine can tell the value of a secret and the content of a volume.
    if let Some(machines) = facts.get("/v1/apps/notes/machines") {
        let read = run_in_notes(node, &machines[0], "echo $PASSWORD; cat $SKEIN_MOUNT_DATA/note");
        facts.insert(NOTES.into(), read["stdout"].clone());
    }
    let mut facts = json!(facts);
    remove_volatile(&mut facts);
    facts
}

fn run_in_notes(node: &Node, machine: &Value, script: &str) -> Value {
    let path = format!("/v1/apps/notes/machines/{}/exec", json_string(&machine["id"]));
    node.call(&node.operator, "POST", &path)
        .body(json!({"command": ["sh", "-c", script]}).to_string())
        .reply()
        .json()
}

fn remove_volatile(value: &mut Value) {
    match value {
        Value::Object(members) => {
            // A Machine's own `checks` are results, which change. The `checks` of its services are
            // configuration.
            let is_machine = members.contains_key("events");
            let changes = |name: &str| VOLATILE.contains(&name) || (is_machine && name == "checks");
            members.retain(|name, _| !changes(name));
            members.values_mut().for_each(remove_volatile);
        }
        Value::Array(values) => values.iter_mut().for_each(remove_volatile),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Returns the differences between the answers of an earlier version and those of this version. New fields
/// are not a difference, and neither are unset fields that this version omits.
fn differences(path: &str, stored: &Value, current: &Value) -> Vec<String> {
    match (stored, current) {
        (Value::Object(stored), Value::Object(current)) => stored
            .iter()
            .filter(|(name, value)| current.contains_key(*name) || !(value.is_null() || **value == json!({})))
            .flat_map(|(name, value)| {
                differences(&format!("{path} {name}"), value, current.get(name).unwrap_or(&Value::Null))
            })
            .collect(),
        (Value::Array(stored), Value::Array(current)) if stored.len() == current.len() => stored
            .iter()
            .zip(current)
            .flat_map(|(stored, current)| differences(path, stored, current))
            .collect(),
        _ if stored == current => Vec::new(),
        _ => vec![format!("{path}: {stored} became {current}")],
    }
}

#[track_caller]
fn wait_for_all_data(node: &Node, stored: &Value) {
    eventually("the node serves all stored data", TIMEOUT, || {
        match differences("", stored, &facts_of(node)) {
            differences if differences.is_empty() => Ok(()),
            differences => Err(differences),
        }
    });
}

fn archives() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
    let files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|file| file.to_string_lossy().ends_with(".tar.gz")).collect()
}

#[test]
fn data_directories_of_earlier_releases_load_completely() {
    require!(root);
    let archives = archives();
    assert!(!archives.is_empty());
    for archive in archives {
        let environment = TestEnvironment::new();
        let directory = environment.path().join("released");
        fs::create_dir(&directory).unwrap();
        allow_all_users(&directory);
        run(Command::new("tar").args(["xzf"]).arg(&archive).arg("-C").arg(&directory), COMMAND_TIMEOUT)
            .expect_success();
        let read = |name: &str| fs::read_to_string(directory.join(name)).unwrap();
        let node = Node::start(&environment, &directory, "");
        wait_for_all_data(&node, &serde_json::from_str(&read("facts.json")).unwrap());
        let own = read("acme.token");
        let reader = read("acme-ro.token");
        let path = "/v1/apps/web/machines";
        for (token, method, status) in
            [(&own, "GET", 200), (&reader, "GET", 200), (&own, "POST", 400), (&reader, "POST", 403)]
        {
            let reply = node.call(token, method, path).body("{}").reply();
            assert_eq!(reply.status, status, "{archive:?}: {method}: {}", reply.text());
        }
        if read("facts.json").contains("\"shop\"") {
            roll_back_shop(&environment, &node);
        }
        node.stop();
    }
}

/// If `SKEIN_RELEASE` is set, for example to `level-2`, this test also writes
/// `tests/released/level-2.tar.gz`.
#[test]
fn restarted_node_has_all_stored_data() {
    let environment = TestEnvironment::new();
    let directory = environment.path().join("made");
    fs::create_dir(&directory).unwrap();
    allow_all_users(&directory);
    let node = Node::start(&environment, &directory, "bootstrap = true\nbase_domain = \"apps.example.net\"");
    for (name, token) in populate(&node) {
        fs::write(directory.join(name), token).unwrap();
    }
    add_notes(&node);
    add_releases(&environment, &node);
    eventually("the Machines are started", TIMEOUT, || {
        let machines = facts_of(&node)["/v1/apps/web/machines"].clone();
        let states: Vec<_> =
            machines.as_array().unwrap().iter().map(|machine| machine["state"].clone()).collect();
        if states == ["started", "started"] { Ok(()) } else { Err(states) }
    });
    let facts = facts_of(&node);
    assert_eq!(facts[NOTES], "sésame\nkept\n");
    node.stop();
    fs::write(directory.join("facts.json"), serde_json::to_vec_pretty(&facts).unwrap()).unwrap();
    if let Some(release) = env("SKEIN_RELEASE") {
        let archive = format!("{}/tests/released/{release}.tar.gz", env!("CARGO_MANIFEST_DIR"));
        let files = ["data", "facts.json", "acme.token", "acme-ro.token"];
        run(Command::new("tar").args(["czf", &archive, "-C"]).arg(&directory).args(files), COMMAND_TIMEOUT)
            .expect_success();
    }
    let restarted = Node::start(&environment, &directory, "");
    wait_for_all_data(&restarted, &facts);
    restarted.stop();
}

/// Creates an app with a secret, a network policy, and a file in a volume.
fn add_notes(node: &Node) {
    node.call_as_operator("POST", "/v1/apps", json!({"name": "notes", "org_slug": "acme"}));
    let post = |path: &str, body| node.call_as_operator("POST", &format!("/v1/apps/notes/{path}"), body);
    post("secrets/PASSWORD", json!({"value": "sésame"}));
    let rule = json!({"action": "allow", "direction": "egress", "ports": [{"protocol": "tcp", "port": 443}]});
    post(
        "network_policies",
        json!({"name": "web-only", "selector": {"metadata": {"jailed": "yes"}}, "rules": [rule]}),
    );
    let volume = post("volumes", json!({"name": "data", "region": "iad", "size_gb": 1}));
    let config =
        json!({"init": {"exec": ["sleep", "100000"]}, "mounts": [{"volume": volume["id"], "path": "/data"}]});
    let machine = post("machines", json!({"config": config}));
    eventually("the Machine writes its file", TIMEOUT, || {
        let written = run_in_notes(node, &machine, "echo kept >$SKEIN_MOUNT_DATA/note");
        if written["exit_code"] == 0 { Ok(()) } else { Err(written) }
    });
}

fn roll_back_shop(environment: &TestEnvironment, node: &Node) {
    let version = || {
        node.call(node.operator.trim(), "GET", "/v1/apps/shop/machines").reply().json()[0]["config"]["env"]["VERSION"].take()
    };
    assert_eq!(version(), "2");
    skein(environment, node, "releases rollback -a shop");
    assert_eq!(version(), Value::Null);
}

fn skein(environment: &TestEnvironment, node: &Node, line: &str) {
    let mut skein = environment.command();
    skein.env("SKEIN_API_URL", format!("http://{}", node.api)).env("SKEIN_API_TOKEN", node.operator.trim());
    run(skein.current_dir(environment.path()).args(line.split(' ')), COMMAND_TIMEOUT).expect_success();
}

/// Creates an app with two releases, and a token for it alone.
fn add_releases(environment: &TestEnvironment, node: &Node) {
    let config = "app = 'shop'\nprimary_region = 'iad'\nbuild.image = 'skein/hello'\nhttp_service.internal_port = 8080";
    fs::write(environment.path().join("fly.toml"), config).unwrap();
    for line in
        ["deploy -o acme", "deploy -e VERSION=2 --strategy immediate", "tokens create -a shop -x 36500d"]
    {
        skein(environment, node, line);
    }
}

/// Creates organizations, apps, addresses, certificates and Machines. Returns two tokens with the names of their files.
fn populate(node: &Node) -> [(&'static str, String); 2] {
    for slug in ["acme", "globex"] {
        node.call_as_operator("POST", "/skein/v1/orgs", json!({"slug": slug, "name": slug}));
    }
    let token = |read_only: bool| {
        let created = node.call_as_operator(
            "POST",
            "/skein/v1/tokens",
            json!({"org": "acme", "read_only": read_only, "name": "t"}),
        );
        json_string(&created["token"])
    };
    let tokens = [("acme.token", token(false)), ("acme-ro.token", token(true))];
    for (name, org, network) in
        [("web", "acme", "default"), ("api", "acme", "staging"), ("solo", "globex", "default")]
    {
        node.call_as_operator("POST", "/v1/apps", json!({"name": name, "org_slug": org, "network": network}));
    }
    for kind in ["v4", "v6", "shared_v4", "private_v6"] {
        node.call_as_operator("POST", "/v1/apps/web/ip_assignments", json!({"type": kind}));
    }
    node.call_as_operator("POST", "/v1/apps/web/certificates/acme", json!({"hostname": "shop.example"}));
    let created = rcgen::generate_simple_self_signed(["www.shop.example".to_owned()]).unwrap();
    let custom = json!({
        "hostname": "www.shop.example", "fullchain": created.cert.pem(), "private_key": created.signing_key.serialize_pem(),
    });
    node.call_as_operator("POST", "/v1/apps/web/certificates/custom", custom);
    node.call_as_operator(
        "PUT",
        "/skein/v1/orgs/acme/cross_network_replays",
        json!({"allowAllCrossNetworkReplays": true}),
    );
    node.call_as_operator("POST", "/skein/v1/orgs/acme/replay_sources/add", json!({"slugs": ["globex"]}));
    let peer = json!({"name": "laptop", "public_key": "XJDkcluGmMzEcm2KOdiMt4gMoTNapQ0GDYQjXDTdVQc="});
    node.call_as_operator("POST", "/skein/v1/orgs/acme/wireguard_peers", peer);
    let sleep = |more: Value| {
        let mut config =
            json!({"init": {"exec": ["sleep", "100000"]}, "env": {"GREETING": "héllo, \"world\""}});
        config.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        config
    };
    let service = json!({
        "internal_port": 8080, "protocol": "tcp", "autostop": "suspend", "min_machines_running": 1,
        "ports": [{"port": 80, "handlers": ["http"]}, {"port": 443, "handlers": ["tls", "http"]}],
        "concurrency": {"type": "requests", "soft_limit": 11, "hard_limit": 22},
    });
    let machines = [
        ("web", json!({"config": {"image": "skein/hello", "services": [service]}})),
        ("web", json!({"config": sleep(json!({"metadata": {"fly_process_group": "worker"}}))})),
        ("api", json!({"config": sleep(json!({"metadata": {"role": "db"}})), "skip_launch": true})),
        ("solo", json!({"config": {"metadata": {"skein_external": "127.0.0.1:9"}}, "name": "elsewhere"})),
    ];
    for (app, machine) in machines {
        node.call_as_operator("POST", &format!("/v1/apps/{app}/machines"), machine);
    }
    tokens
}
