//! Tests that a revoked token stops working: in calls that are under way, and on a node that the revocation can't reach.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::node::Node;
use crate::support::process::{pids_with_env, run};
use crate::support::servers::{first_node, joined_node, skein_at};
use crate::support::{Request, TIMEOUT, eventually};

/// A call of the API that does not end by itself for a long time.
struct OpenCall {
    path: String,
    connection: TcpStream,
}

impl OpenCall {
    fn send(node: &Node, token: &str, request_line: &str, headers: &str, body: &str) -> Self {
        let mut connection = TcpStream::connect(node.api).unwrap();
        let request = format!(
            "{request_line} HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\n{headers}\r\n{body}"
        );
        connection.write_all(request.as_bytes()).unwrap();
        Self { path: request_line.to_owned(), connection }
    }

    /// Waits for the response, and returns its status.
    fn read_status(&mut self) -> String {
        self.connection.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut head = [0; 12];
        self.connection.read_exact(&mut head).unwrap();
        String::from_utf8_lossy(head.strip_prefix(b"HTTP/1.1 ").unwrap()).into_owned()
    }

    /// Opens a stream, and waits for the head of its response.
    fn stream(node: &Node, token: &str, request_line: &str, headers: &str, status: &str) -> Self {
        let mut call = Self::send(node, token, request_line, headers, "");
        assert_eq!(call.read_status(), status, "{request_line}");
        call
    }

    /// Connects to the app, which listens only some time after its Machine has started.
    fn tunnel(node: &Node, token: &str) -> Self {
        eventually("the app takes a connection", TIMEOUT, || {
            let mut call = Self::send(node, token, "POST /skein/v1/connect?app=shop&port=8080", UPGRADE, "");
            let status = call.read_status();
            if status == "101" { Ok(call) } else { Err(status) }
        })
    }

    fn shell(node: &Node, token: &str, machine: &str) -> Self {
        Self::stream(
            node,
            token,
            &format!("POST /skein/v1/machines/{machine}/terminal?command=sh"),
            UPGRADE,
            "101",
        )
    }

    fn has_ended(&mut self) -> bool {
        self.connection.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
        match self.connection.read_to_end(&mut Vec::new()) {
            Ok(_) => true,
            Err(error) => error.kind() != ErrorKind::WouldBlock,
        }
    }

    #[track_caller]
    fn wait_for_end(mut self) {
        let path = self.path.clone();
        eventually("the call ends", TIMEOUT, || if self.has_ended() { Ok(()) } else { Err(&path) });
    }
}

const UPGRADE: &str = "connection: upgrade\r\nupgrade: skein-stream\r\n";
const CLOSE: &str = "connection: close\r\n";

/// Returns the id and the text of a new token of the organization `personal`.
fn org_token(node: &Node) -> (String, String) {
    let token = node.call_as_operator("POST", "/skein/v1/tokens", json!({"org": "personal"}));
    (json_string(&token["id"]), json_string(&token["token"]))
}

/// Creates the app `shop` with a started Machine in `region`, and returns the Machine's id.
fn started_machine(node: &Node, region: &str) -> String {
    node.call_as_operator("POST", "/v1/apps", json!({"app_name": "shop", "org_slug": "personal"}));
    let services =
        json!([{"internal_port": 8080, "protocol": "tcp", "ports": [{"port": 80, "handlers": ["http"]}]}]);
    let machine = json!({"region": region, "config": {"image": "skein/hello", "services": services}});
    let id = json_string(&node.call_as_operator("POST", "/v1/apps/shop/machines", machine)["id"]);
    node.call_as_operator("GET", &format!("/v1/apps/shop/machines/{id}/wait"), Value::Null);
    node.call_as_operator("POST", "/skein/v1/barrier", json!({}));
    id
}

#[test]
fn revocation_ends_every_call_of_the_token_and_no_other() {
    require!(root);
    let environment = TestEnvironment::new();
    let node = first_node(&environment, "");
    let machine = started_machine(&node, "iad");
    let path = format!("/v1/apps/shop/machines/{machine}");
    let open_calls = |token: &str, name: &str| {
        let marker = format!("{}-{name}", environment.name);
        let exec = json!({"command": ["env", format!("CALL={marker}"), "sleep", "59"]}).to_string();
        let with_body = format!("{CLOSE}content-length: {}\r\n", exec.len());
        let calls = vec![
            OpenCall::send(&node, token, &format!("POST {path}/exec"), &with_body, &exec),
            OpenCall::send(&node, token, &format!("GET {path}/wait?state=stopped"), CLOSE, ""),
            // The client holds the body back until after the revocation.
            OpenCall::send(&node, token, "POST /v1/apps/shop/machines", &with_body, ""),
            OpenCall::stream(&node, token, "GET /skein/v1/events", CLOSE, "200"),
            OpenCall::tunnel(&node, token),
            OpenCall::shell(&node, token, &machine),
        ];
        eventually("the command runs", TIMEOUT, || pids_with_env("CALL", &marker).pop().ok_or(()));
        (calls, marker)
    };
    let [(id, revoked), (_, kept)] = [(); 2].map(|()| org_token(&node));
    let (ending, command) = open_calls(&revoked, "revoked");
    let (staying, _) = open_calls(&kept, "kept");

    let reply = node.call(&revoked, "DELETE", &format!("/skein/v1/tokens/{id}")).reply();

    assert_eq!(reply.status, 204, "a token that revokes itself gets the response");
    ending.into_iter().for_each(OpenCall::wait_for_end);
    eventually("the command ends", TIMEOUT, || pids_with_env("CALL", &command).pop().map_or(Ok(()), Err));
    for mut call in staying {
        assert!(!call.has_ended(), "{}", call.path);
    }
}

#[test]
fn node_that_is_cut_off_refuses_organizations_and_lets_the_operator_repair_it() {
    require!(root);
    let environment = TestEnvironment::new();
    let first = first_node(&environment, "");
    let cut_off = joined_node(&environment, &first, "lhr");
    let (id, token) = org_token(&first);
    let machine = started_machine(&first, "lhr");
    let create = |token: &str| {
        let body = r#"{"region": "lhr", "skip_launch": true, "config": {"image": "skein/hello"}}"#;
        cut_off.call(token, "POST", "/v1/apps/shop/machines").body(body).reply()
    };
    assert_eq!(create(&token).status, 200);
    let shell = OpenCall::shell(&cut_off, &token, &machine);
    let set_cut = |cut: bool| {
        for (node, peer) in [(&first, "lhr-1"), (&cut_off, "iad-1")] {
            node.call_as_operator("PUT", "/skein/v1/links", json!({"rules": [{"peer": peer, "cut": cut}]}));
        }
    };

    set_cut(true);
    first.call_as_operator("DELETE", &format!("/skein/v1/tokens/{id}"), Value::Null);

    shell.wait_for_end();
    for reply in
        [create(&token), create(&first.operator), cut_off.call(&token, "GET", "/v1/apps/shop").reply()]
    {
        assert!(
            reply.status == 503 && reply.text().contains("cut off from it for more than 15s"),
            "{reply:?}"
        );
    }
    eventually("the node shows the problem", TIMEOUT, || {
        let list = skein_at(&environment, &cut_off, &["node", "list"]).expect_success();
        if list.contains("cut off from it") { Ok(()) } else { Err(list) }
    });
    assert!(
        Request::get(cut_off.api, "/metrics").expect_success().text().contains("\nskein_registry_outdated 1")
    );
    Request::get(cut_off.api, "/ready").expect_success();
    for args in [["machines", "stop", &machine], ["machines", "start", &machine], ["node", "drain", "lhr-1"]]
    {
        skein_at(&environment, &cut_off, &args).expect_success();
    }

    set_cut(false);
    eventually("the revocation arrives", TIMEOUT, || match create(&token) {
        reply if reply.status == 401 => Ok(()),
        reply => Err(reply),
    });
}

#[test]
fn node_that_is_alive_but_behind_the_cluster_store_can_be_drained() {
    let environment = TestEnvironment::new();
    let first = first_node(&environment, "");
    let behind = joined_node(&environment, &first, "lhr");
    behind.call_as_operator("PUT", "/skein/v1/faults", json!({"disk": {"full": true}}));
    org_token(&first);
    for verb in ["drain", "undrain"] {
        skein_at(&environment, &behind, &["node", verb, "lhr-1"]).expect_success();
    }
}

#[test]
fn revoked_join_token_is_not_listed_and_admits_no_node() {
    let environment = TestEnvironment::new();
    let first = first_node(&environment, "");
    let skein = |args: &[&str]| skein_at(&environment, &first, args);
    let listed = || {
        serde_json::from_str::<Value>(&skein(&["node", "token", "list", "--json"]).expect_success()).unwrap()
    };
    let token = skein(&["node", "token", "--uses", "2"]).expect_success();
    let id = json_string(&listed()[0]["id"]);
    assert_eq!(listed()[0]["uses_left"], 2);

    skein(&["node", "token", "revoke", &token]).expect_success();

    assert_eq!(listed(), json!([]));
    let mut join = environment.command();
    join.args(["node", "run", "--region", "lhr", "--join", token.trim(), "--data-dir"])
        .arg(environment.path().join("lhr"));
    let refused = run(&mut join, TIMEOUT).refused();
    assert!(refused.contains("the join token is not valid"), "{refused}");
    assert!(skein(&["node", "token", "revoke", &id]).refused().contains("join token not found"));
}

#[test]
fn no_fault_is_injected_into_a_node_that_does_not_allow_faults() {
    let environment = TestEnvironment::new();
    let node = first_node(&environment, "allow_faults = false");
    let reply = node.call(&node.operator, "PUT", "/skein/v1/faults/apps").body("[]").reply();
    assert!(reply.status == 403 && reply.text().contains("allow_faults"), "{reply:?}");
    let dependencies = |method| node.call(&node.operator, method, "/skein/v1/faults/dependencies");
    for reply in [dependencies("PUT").body(r#"{"for_ms": 1000}"#).reply(), dependencies("GET").reply()] {
        assert!(reply.status == 403 && reply.text().contains("allow_faults"), "{reply:?}");
    }
    for (path, body) in [
        ("/skein/v1/faults", r#"{"clock_ahead_ms": 86400000}"#),
        ("/skein/v1/links", r#"{"rules": [{"peer": "lhr-1", "cut": true}]}"#),
    ] {
        let before = node.call_as_operator("GET", path, Value::Null);
        let reply = node.call(&node.operator, "PUT", path).body(body).reply();
        assert!(reply.status == 403 && reply.text().contains("allow_faults"), "{reply:?}");
        assert_eq!(node.call_as_operator("GET", path, Value::Null), before);
    }
}

#[test]
fn client_cannot_pose_as_a_node_that_has_checked_its_call() {
    let environment = TestEnvironment::new();
    let node = first_node(&environment, "");
    node.call_as_operator("POST", "/v1/apps", json!({"app_name": "shop", "org_slug": "personal"}));
    let body = r#"{"region": "syd", "skip_launch": true, "config": {"image": "skein/hello"}}"#;
    let create = node.call(&org_token(&node).1, "POST", "/v1/apps/shop/machines").body(body);
    let plain = create.reply();
    let posing = create.header("skein-forwarded", "2").reply();
    assert!(plain.status >= 400, "no node is in that region: {plain:?}");
    assert_eq!((posing.status, posing.text()), (plain.status, plain.text()));
}
