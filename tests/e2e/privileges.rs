//! Tests of the Machine settings that only the operator may change: the user that the Machine runs as, and
//! the address of an external server.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, chown};

use serde_json::{Value, json};

use crate::support::cluster::{TestEnvironment, User, allow_all_users, json_string};
use crate::support::node::Node;
use crate::support::{Cluster, Reply, Request, TIMEOUT, eventually};

#[test]
fn organization_token_cannot_set_machine_user_or_external_address() {
    require!(root);
    let environment = TestEnvironment::new();
    let directory = environment.path().join("node");
    fs::create_dir(&directory).unwrap();
    allow_all_users(&directory);
    let node = Node::start(&environment, &directory, "bootstrap = true");
    node.call_as_operator("POST", "/skein/v1/orgs", json!({"slug": "acme", "name": "Acme"}));
    node.call_as_operator("POST", "/v1/apps", json!({"name": "web", "org_slug": "acme"}));
    let tenant = json_string(
        &node.call_as_operator("POST", "/skein/v1/tokens", json!({"org": "acme", "name": "t"}))["token"],
    );
    let machines = "/v1/apps/web/machines";
    let call = |token: &str, method: &str, path: &str, body: &Value| {
        let reply = node.call(token, method, path).body(body.to_string()).reply();
        (reply.status, reply.text())
    };

    // The node's own user. A node that does not run as root can start processes only as this user.
    let user = nix::unistd::geteuid().to_string();
    let sleep = json!({"exec": ["sleep", "1000"]});
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let external = server.local_addr().unwrap().to_string();
    let requests = [
        json!({"config": {"init": sleep, "metadata": {"skein_user": user}}}),
        json!({"config": {"processes": [{"exec": ["sleep", "1000"], "user": user}]}}),
        json!({"config": {"init": sleep}, "user": user}),
        json!({"config": {"metadata": {"skein_external": external}}}),
    ];
    for body in &requests {
        let (status, output) = call(&tenant, "POST", machines, body);
        assert!(status == 403 && output.contains("operator"), "{body}: {status} {output}");
    }
    for body in &requests {
        assert_eq!(call(&node.operator, "POST", machines, body).0, 200, "{body}");
    }

    // An update by the organization keeps the operator's choice of user. Commands of the organization run as
    // another user.
    let created = node.call_as_operator("POST", machines, json!({"config": {"init": sleep}, "user": user}));
    assert_eq!(created["user"], user);
    let machine_path = format!("{machines}/{}", json_string(&created["id"]));
    let update = |user: &str| json!({"config": {"init": sleep, "metadata": {"skein_user": user}}});
    assert_eq!(call(&tenant, "POST", &machine_path, &update("daemon")).0, 403);
    assert_eq!(call(&tenant, "POST", &machine_path, &json!({"config": {"init": sleep}})).0, 200);
    let exec_result = eventually("the Machine runs", TIMEOUT, || {
        let (status, output) =
            call(&tenant, "POST", &format!("{machine_path}/exec"), &json!({"command": ["id", "-u"]}));
        if status == 200 { Ok(output) } else { Err(output) }
    });
    let key = json!({"value": "daemon"});
    assert_eq!(call(&tenant, "POST", &format!("{machine_path}/metadata/skein_user"), &key).0, 400);
    let output: Value = serde_json::from_str(&exec_result).unwrap();
    // A Machine's process runs as the user `nobody` (65534) if the node may change the user.
    let expected_user = if user == "0" { "65534".to_owned() } else { user };
    assert_eq!(json_string(&output["stdout"]).trim(), expected_user);
    node.stop();
}

/// An organization with an app, and a token to call the API as that organization.
struct OrganizationClient<'c> {
    cluster: &'c Cluster,
    token: String,
}

impl<'c> OrganizationClient<'c> {
    fn new(cluster: &'c Cluster) -> Self {
        cluster.skein(&["orgs", "create", "acme"]).expect_success();
        cluster.skein(&["apps", "create", "web", "-o", "acme"]).expect_success();
        let created = cluster.skein_json(&["tokens", "create", "-o", "acme", "--json"]);
        Self { cluster, token: json_string(&created["token"]) }
    }

    fn post(&self, path: &str, body: &Value) -> Reply {
        let api =
            json_string(&self.cluster.up_output["api"]["url"]).trim_start_matches("http://").parse().unwrap();
        let request = Request::new("POST", api, &format!("/v1/apps/web/{path}")).body(body.to_string());
        request.header("authorization", &format!("Bearer {}", self.token)).reply()
    }
}

#[test]
fn machines_of_an_organization_do_not_run_as_the_nodes_user() {
    require!(root);
    let cluster = Cluster::up_as_user(User::WithSubordinateIds, &["--regions", "iad", "--no-demo"]);
    let tenant = OrganizationClient::new(&cluster);
    let volume = json_string(&tenant.post("volumes", &json!({"name": "data"})).json()["id"]);
    let script = "cd /data && mkdir -m 0700 own && echo x > own/file && exec sleep 1000";
    let config = json!({
        "init": {"exec": ["sh", "-c", script]},
        "mounts": [{"volume": volume, "path": "/data"}],
    });
    let created = tenant.post("machines", &json!({"config": config}));
    assert_eq!(created.status, 200, "{created:?}");
    let machine = json_string(&created.json()["id"]);
    let run = |command: &str| {
        let body = json!({"command": ["sh", "-c", command]});
        eventually("the command runs", TIMEOUT, || {
            let reply = tenant.post(&format!("machines/{machine}/exec"), &body);
            if reply.status == 200 { Ok(json_string(&reply.json()["stdout"])) } else { Err(reply) }
        })
    };
    let output = run(
        "id -u; while ! test -f /data/own/file; do :; done; grep -E '^Cap(Inh|Prm|Eff|Amb)' /proc/self/status",
    );
    let (user, capabilities) = output.split_once('\n').unwrap();
    assert_eq!(user, "65534");
    assert!(capabilities.lines().all(|line| line.ends_with("\t0000000000000000")), "{capabilities}");
    assert_eq!(run("ping -c 1 127.0.0.1 >/dev/null; echo $?"), "0\n");
    // Only the node's user, games with uid 5, may read this file.
    let secret = cluster.environment.path().join("secret");
    fs::write(&secret, "secret").unwrap();
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();
    chown(&secret, Some(5), Some(5)).unwrap();
    assert_eq!(run(&format!("cat {} || echo no", secret.display())), "no\n");

    // The operator's Machines run as the node's user, which can access the files of all volumes.
    let sleep = json!({"config": {"init": {"exec": ["sleep", "1000"]}}}).to_string();
    let operator_machine = cluster.api("POST", "/v1/apps/web/machines").body(sleep).expect_success().json();
    let operator_machine = json_string(&operator_machine["id"]);
    let output = eventually("the Machine runs", TIMEOUT, || {
        let result = cluster.skein(&["machines", "exec", "-a", "web", &operator_machine, "--", "id", "-u"]);
        if result.status.success() { Ok(result.stdout) } else { Err(result) }
    });
    assert_eq!(output, "5\n");
    let snapshot = cluster.skein_json(&["volumes", "snapshots", "create", &volume, "-a", "web", "--json"]);
    let data = cluster.data_dir("iad-1");
    assert_eq!(
        fs::read_to_string(data.join("snapshots").join(json_string(&snapshot["id"])).join("own/file"))
            .unwrap(),
        "x\n"
    );
    cluster.skein(&["machines", "destroy", "--force", &machine]).expect_success();
    cluster.skein(&["volumes", "destroy", &volume, "-a", "web", "--yes"]).expect_success();
    let files = data.join("volumes").join(&volume);
    eventually("the files are removed", TIMEOUT, || if files.exists() { Err(&files) } else { Ok(()) });
}

#[test]
fn organization_machines_are_refused_without_a_separate_user() {
    require!(root);
    let cluster = Cluster::up_as_user(User::Nobody, &["--regions", "iad", "--no-demo"]);
    let tenant = OrganizationClient::new(&cluster);
    let sleep = json!({"config": {"init": {"exec": ["sleep", "1000"]}}});
    let refused = tenant.post("machines", &sleep);
    assert!(refused.status == 412 && refused.text().contains("newuidmap"), "{refused:?}");
    let created =
        cluster.api("POST", "/v1/apps/web/machines").body(sleep.to_string()).expect_success().json();
    let id = json_string(&created["id"]);
    eventually("the Machine runs", TIMEOUT, || {
        let result = cluster.skein(&["machines", "exec", "-a", "web", &id, "--", "true"]);
        if result.status.success() { Ok(()) } else { Err(result) }
    });
    let refused = tenant.post(&format!("machines/{id}/exec"), &json!({"command": ["id"]}));
    assert!(refused.status == 412 && refused.text().contains("newuidmap"), "{refused:?}");
}
