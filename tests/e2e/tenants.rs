//! Tests that an organization can't control a process with more rights than its own, and that a program can't
//! get more rights than its Machine has.

use std::fs;

use serde_json::{Value, json};

use crate::support::cluster::{TestEnvironment, allow_all_users, json_string};
use crate::support::node::Node;
use crate::support::process::{pids_with_env, signal};
use crate::support::{Reply, TIMEOUT, eventually};

/// A node with namespaces and the app `web`, whose organization has a token.
struct Server {
    node: Node,
    tenant: String,
    environment: TestEnvironment,
}

const CONFIG: &str = "bootstrap = true\nisolation = \"netns\"";

impl Server {
    /// `None` without root.
    fn start() -> Option<Self> {
        crate::support::runs_as_root().then_some(())?;
        let environment = TestEnvironment::new();
        let directory = environment.path().join("node");
        fs::create_dir(&directory).unwrap();
        allow_all_users(environment.path());
        let node = Node::start(&environment, &directory, CONFIG);
        node.call_as_operator("POST", "/v1/apps", json!({"name": "web", "org_slug": "personal"}));
        let token = node.call_as_operator("POST", "/skein/v1/tokens", json!({"org": "personal"}));
        Some(Self { node, tenant: json_string(&token["token"]), environment })
    }

    /// Stops the node, calls `meanwhile`, and starts a node whose Machines outlive it.
    fn restart(self, meanwhile: impl FnOnce()) -> Self {
        self.node.terminate();
        meanwhile();
        let directory = self.environment.path().join("node");
        let config = format!("{CONFIG}\nadopt_grace_ms = 60000");
        Self { node: Node::start(&self.environment, &directory, &config), ..self }
    }

    fn as_tenant(&self, path: &str, body: Value) -> Reply {
        self.node.call(&self.tenant, "POST", &format!("/v1/apps/web/{path}")).body(body.to_string()).reply()
    }

    fn as_operator(&self, path: &str, body: Value) -> Value {
        self.node.call_as_operator("POST", &format!("/v1/apps/web/{path}"), body)
    }

    /// Creates a Machine as the operator, and returns its path.
    fn create(&self, body: Value) -> String {
        format!("machines/{}", json_string(&self.as_operator("machines", body)["id"]))
    }

    /// Runs a script as the operator, once the Machine runs. It has the user and the environment of the Machine.
    fn run(&self, machine: &str, script: &str) -> String {
        let body = json!({"command": ["sh", "-c", script]}).to_string();
        eventually("the Machine runs", TIMEOUT, || {
            let call = self.node.call(&self.node.operator, "POST", &format!("/v1/apps/web/{machine}/exec"));
            let reply = call.body(body.clone()).reply();
            if reply.status == 200 {
                Ok(json_string(&reply.json()["stdout"]).trim().to_owned())
            } else {
                Err(reply)
            }
        })
    }
}

fn sleeper(user: &str, mut config: Value) -> Value {
    config["init"] = json!({"exec": ["sleep", "1000"]});
    json!({"config": config, "user": user})
}

#[test]
fn secret_of_an_organization_never_reaches_a_process_of_root() {
    let Some(server) = Server::start() else { return };
    let show = "echo $(id -u) $KEY";
    server.as_operator("secrets", json!({"values": {"KEY": "operator"}}));
    let machine = server.create(sleeper("root", json!({})));
    assert_eq!(server.run(&machine, show), "0 operator");

    for (value, expected) in [(json!("tenant"), "65534 tenant"), (Value::Null, "65534")] {
        assert_eq!(server.as_tenant("secrets", json!({"values": {"KEY": value}})).status, 200);
        assert_eq!(server.as_tenant(&format!("{machine}/restart"), json!({})).status, 200);
        assert_eq!(server.run(&machine, show), expected);
        let updated = server.as_operator(&machine, sleeper("root", json!({})));
        assert_eq!(server.run(&machine, show), expected, "an update does not approve the secret");
        assert!(updated["events"].to_string().contains("the secret KEY"), "{updated}");

        server.as_operator("secrets", json!({"values": {"KEY": "operator"}}));
        server.as_operator(&machine, sleeper("root", json!({})));
        assert_eq!(server.run(&machine, show), "0 operator");
    }
    server.node.stop();
}

#[test]
fn adopted_process_of_root_stays_closed_to_its_organization() {
    let Some(server) = Server::start() else { return };
    let server = server.restart(|| ());
    let machine = server.create(sleeper("root", json!({})));
    server.run(&machine, "true");
    let pids = || pids_with_env("FLY_MACHINE_ID", machine.trim_start_matches("machines/"));
    let before = pids();
    assert_eq!(server.as_tenant("secrets", json!({"values": {"KEY": "tenant"}})).status, 200);

    let server = server.restart(|| ());
    assert_eq!(server.run(&machine, "echo $(id -u) $KEY"), "0");
    assert_eq!(pids(), before);
    assert_eq!(server.as_tenant(&format!("{machine}/exec"), json!({"command": ["id"]})).status, 403);

    // A process that ended while the node was down is replaced by one without these rights.
    let server = server.restart(|| before.iter().for_each(|pid| signal(*pid, "KILL")));
    assert_eq!(server.run(&machine, "echo $(id -u) $KEY"), "65534 tenant");
    server.node.call_as_operator("DELETE", &format!("/v1/apps/web/{machine}?force=true"), Value::Null);
    eventually("the process ends", TIMEOUT, || if pids().is_empty() { Ok(()) } else { Err(pids()) });
    server.node.stop();
}

#[test]
fn files_that_an_organization_wrote_to_a_volume_never_reach_a_process_of_root() {
    let Some(server) = Server::start() else { return };
    let volume = |body| json_string(&server.as_operator("volumes", body)["id"]);
    let mounting =
        |user, volume: &str| sleeper(user, json!({"mounts": [{"volume": volume, "path": "/data"}]}));
    let unused = volume(json!({"name": "data"}));
    let written = volume(json!({"name": "data"}));
    assert_eq!(server.run(&server.create(mounting("root", &unused)), "id -u"), "0");

    let created = server.as_tenant("machines", mounting("", &written)).json();
    let machine = format!("machines/{}", json_string(&created["id"]));
    server.run(&machine, "echo planted > /data/file");
    let fork = volume(json!({"name": "data", "source_volume_id": written}));
    server.as_operator(&machine, mounting("root", &written));
    for machine in [machine, server.create(mounting("root", &fork))] {
        assert_eq!(server.run(&machine, "echo $(id -u) $(cat /data/file)"), "65534 planted");
    }
    server.node.stop();
}

#[test]
fn organization_can_only_start_and_stop_a_process_of_root() {
    let Some(server) = Server::start() else { return };
    let [root, nobody] = ["root", ""].map(|user| server.create(sleeper(user, json!({}))));
    let calls = [
        ("exec", json!({"command": ["true"]})),
        ("metadata/fly_process_group", json!({"value": "other"})),
        ("signal", json!({"signal": "SIGWINCH"})),
        ("restart?signal=SIGUSR1", json!({})),
        ("stop", json!({"signal": "SIGUSR1"})),
    ];
    let from_inside = |from: &str, to: &str| {
        let url = format!("http://flaps/v1/apps/web/{to}/metadata/role");
        server.run(
            from,
            &format!("curl -s -o /dev/null -w '%{{http_code}}' --unix-socket /.fly/api -X DELETE {url}"),
        )
    };
    assert_eq!([from_inside(&nobody, &root), from_inside(&root, &root)], ["403", "204"]);
    for (call, body) in calls {
        let refused = server.as_tenant(&format!("{root}/{call}"), body.clone());
        assert!(refused.status == 403 && refused.text().contains("operator"), "{call}: {refused:?}");
        server.run(&nobody, "true");
        let allowed = server.as_tenant(&format!("{nobody}/{call}"), body);
        assert!(allowed.status < 300, "{call}: {allowed:?}");
    }
    server.as_operator(&format!("{root}/signal"), json!({"signal": "SIGWINCH"}));
    assert_eq!(server.as_tenant(&format!("{root}/stop"), json!({"signal": "SIGINT"})).status, 200);
    server.node.stop();
}

#[test]
fn program_cannot_change_metadata_by_which_a_policy_selects() {
    let Some(server) = Server::start() else { return };
    let selector = json!({"metadata": {"role": "sandbox"}});
    let rules = json!([{"action": "allow", "direction": "egress", "ports": []}]);
    server.as_operator("network_policies", json!({"name": "sandbox", "selector": selector, "rules": rules}));
    let [inside, outside] = [selector, json!({})].map(|config| server.create(sleeper("", config)));
    let status = |method: &str, path: String, body: Value| {
        let curl = "curl -s -o /dev/null -w '%{http_code}' --unix-socket /.fly/api";
        server.run(&inside, &format!("{curl} -X {method} -d '{body}' http://flaps/v1/apps/web/{path}"))
    };
    for (machine, value) in [(&inside, ""), (&outside, "sandbox")] {
        for (key, expected) in [("role", "403"), ("colour", "204")] {
            let all = format!("{machine}/metadata");
            let one = format!("{machine}/metadata/{key}");
            let statuses = [
                status("PUT", all.clone(), json!({"metadata": {key: value}})),
                status("PATCH", all, json!({"metadata": {key: value}})),
                status("POST", one.clone(), json!({"value": value})),
                status("DELETE", one, json!({})),
            ];
            assert_eq!(statuses, [expected; 4], "{key}");
        }
    }
    assert_eq!(server.as_tenant(&format!("{inside}/metadata/role"), json!({"value": ""})).status, 204);
    server.node.stop();
}

#[test]
fn machine_cannot_read_the_configuration_of_its_node() {
    let Some(server) = Server::start() else { return };
    let directory = server.environment.path().join("node");
    let [config, new, other] = ["node.toml", "node.toml.new", "other"].map(|name| directory.join(name));
    fs::write(&other, "public").unwrap();
    let read = format!("cat {} {}", config.display(), other.display());
    let [root, nobody] = ["root", ""].map(|user| server.create(sleeper(user, json!({}))));
    assert_eq!([server.run(&root, &read), server.run(&nobody, &read)], ["public", "public"]);

    // Editors and `sed -i` replace a file in this way.
    fs::copy(&config, &new).unwrap();
    fs::rename(&new, &config).unwrap();
    assert_eq!(server.run(&nobody, &read), "public");
    server.node.stop();
}
