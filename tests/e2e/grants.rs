//! Tests of the settings that allow replays across networks and organizations, and of the API that Machines
//! can call. Each setting applies at every edge when its command returns, and a refused request reaches no
//! Machine.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};

use crate::support::cluster::{User, json_string};
use crate::support::process::{CommandResult, run};
use crate::support::{Cluster, Request, TIMEOUT, eventually};

const NODES: [&str; 2] = ["iad-1", "lhr-1"];

/// A test server that counts the requests it receives. It ends with the test process.
struct CountingServer {
    address: SocketAddr,
    requests: Arc<AtomicUsize>,
}

impl CountingServer {
    fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let requests: Arc<AtomicUsize> = Arc::default();
        let count = Arc::clone(&requests);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let count = Arc::clone(&count);
                std::thread::spawn(move || serve(stream, &count));
            }
        });
        Self { address, requests }
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

/// Answers requests without a body until the connection is closed.
fn serve(stream: TcpStream, count: &AtomicUsize) {
    let mut lines = BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok);
    while lines.next().is_some() {
        // Skip the header fields.
        lines.by_ref().take_while(|line| !line.is_empty()).for_each(drop);
        count.fetch_add(1, Ordering::SeqCst);
        let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nserved";
        if (&stream).write_all(answer).is_err() {
            return;
        }
    }
}

/// Deploys an app that forwards to an external server.
fn deploy(cluster: &Cluster, app: &str, server: &CountingServer) {
    let file = cluster.environment.path().join(format!("{app}.toml"));
    fs::write(&file, format!("app = \"{app}\"\nprimary_region = \"iad\"\n[http_service]\n")).unwrap();
    let file = file.to_str().unwrap();
    let address = server.address.to_string();
    cluster.skein(&["deploy", "-c", file, "--external", &address]).expect_success();
}

/// Runs `skein` with another API token.
fn with_token(cluster: &Cluster, token: &str, args: &[&str]) -> CommandResult {
    let mut command = cluster.environment.command();
    command.env("SKEIN_API_URL", json_string(&cluster.up_output["api"]["url"])).env("SKEIN_API_TOKEN", token);
    run(command.args(args), TIMEOUT)
}

#[test]
fn replay_grants_apply_at_every_edge_once_the_command_returns() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    cluster.skein(&["orgs", "create", "acme"]).expect_success();
    cluster.skein(&["apps", "create", "apart", "--network", "blue"]).expect_success();
    cluster.skein(&["apps", "create", "theirs", "-o", "acme"]).expect_success();
    let apart = CountingServer::new();
    let theirs = CountingServer::new();
    deploy(&cluster, "apart", &apart);
    deploy(&cluster, "theirs", &theirs);
    // Each of the two edges has a local Machine of `hello`, which requests the replay.
    let edges = NODES.map(|node| cluster.dedicated_endpoint("hello", node));
    let replay_to = |edge: SocketAddr, app: &str| {
        let reply = Request::get(edge, &format!("/replay?to=app%3D{app}")).reply();
        (reply.status, reply.header("skein-error").map(str::to_owned))
    };
    let refused = |code: &str| (502, Some(code.to_owned()));
    let allowed = (200, None);

    for edge in edges {
        assert_eq!(replay_to(edge, "apart"), refused("PA05"));
        assert_eq!(replay_to(edge, "theirs"), refused("PA05"));
        assert_eq!(replay_to(edge, "nobody"), refused("PA04"));
    }
    let status = || cluster.skein_json(&["orgs", "cross-network-replays", "status", "--json"]);
    assert_eq!(status(), json!({"allowAllCrossNetworkReplays": false}));
    for enabled in [true, false, true, false] {
        let verb = if enabled { "enable" } else { "disable" };
        cluster
            .skein(&["orgs", "cross-network-replays", verb, "--org", "personal", "--yes"])
            .expect_success();
        let before = apart.requests();
        for edge in edges {
            assert_eq!(
                replay_to(edge, "apart"),
                if enabled { allowed.clone() } else { refused("PA05") },
                "{verb}"
            );
            assert_eq!(replay_to(edge, "theirs"), refused("PA05"), "{verb}");
        }
        assert_eq!(apart.requests(), before + if enabled { 2 } else { 0 }, "{verb}");
        assert_eq!(status(), json!({"allowAllCrossNetworkReplays": enabled}));
    }
    assert_eq!(theirs.requests(), 0);

    let list = || cluster.skein_json(&["orgs", "replay-sources", "list", "--org", "acme", "--json"]);
    assert_eq!(list(), json!([]));
    for (verb, listed) in [("add", true), ("add", true), ("remove", false), ("remove", false)] {
        let args = ["orgs", "replay-sources", verb, "personal", "--org", "acme", "--json"];
        let expected = if listed { json!(["personal"]) } else { json!([]) };
        assert_eq!(cluster.skein_json(&args), expected, "a repeated command changes nothing");
        let before = theirs.requests();
        for edge in edges {
            assert_eq!(
                replay_to(edge, "theirs"),
                if listed { allowed.clone() } else { refused("PA05") },
                "{verb}"
            );
            assert_eq!(replay_to(edge, "apart"), refused("PA05"), "{verb}");
        }
        assert_eq!(theirs.requests(), before + if listed { 2 } else { 0 }, "{verb}");
        assert_eq!(list(), expected);
    }

    // The operator sees the Machine of the other organization; the organization that sent the request does
    // not.
    cluster.skein(&["orgs", "replay-sources", "add", "personal", "--org", "acme"]).expect_success();
    let reply = Request::get(edges[0], "/replay?to=app%3Dtheirs").expect_success();
    let request = reply.header("fly-request-id").unwrap();
    let listed = |explanation: &Value| {
        let steps = explanation["steps"].as_array().unwrap().iter();
        let decided = steps.filter(|step| step["step"] == "decided");
        decided.map(|step| step["machines"].as_array().unwrap().len()).collect::<Vec<_>>()
    };
    assert_eq!(listed(&cluster.skein_json(&["explain", request, "--json"])), [2, 1]);
    let token = cluster.skein_json(&["tokens", "create", "-o", "personal", "--read-only", "--json"]);
    let output =
        with_token(&cluster, &json_string(&token["token"]), &["explain", request, "--json"]).expect_success();
    assert_eq!(listed(&serde_json::from_str(&output).unwrap()), [2, 0], "{output}");
}

#[test]
fn changing_replay_grants_requires_write_access() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    for org in ["acme", "zoo"] {
        cluster.skein(&["orgs", "create", org]).expect_success();
    }
    let token = |more: &[&str]| {
        let args = [&["tokens", "create", "-o", "acme", "--json"], more].concat();
        json_string(&cluster.skein_json(&args)["token"])
    };
    let acme = token(&[]);
    let reader = token(&["--read-only"]);
    let cross = |verb| ["orgs", "cross-network-replays", verb, "--org", "acme"];
    let sources = ["orgs", "replay-sources", "list", "--org", "acme", "--json"];

    with_token(&cluster, &acme, &cross("enable")).expect_success();
    let output = with_token(&cluster, &reader, &cross("disable")).refused();
    assert!(output.contains("may only read"), "{output}");
    let status = with_token(&cluster, &reader, &cross("status")).expect_success();
    assert_eq!(status.trim(), "cross-network replays are enabled for acme");
    with_token(&cluster, &acme, &cross("disable")).expect_success();
    let status = with_token(&cluster, &acme, &cross("status")).expect_success();
    assert!(status.contains("are disabled for acme"), "{status}");
    for org in ["zoo", "nobody", "personal"] {
        let args = ["orgs", "cross-network-replays", "enable", "--org", org];
        let output = with_token(&cluster, &acme, &args).refused();
        assert!(output.contains("belongs to another organization"), "{org}: {output}");
    }

    // Adding a source organization also requires read access to that organization.
    let change = |token: &str, verb, slugs: &[&str]| {
        let args = [&["orgs", "replay-sources", verb, "--org", "acme"], slugs].concat();
        with_token(&cluster, token, &args)
    };
    let output = change(&acme, "add", &["zoo"]).refused();
    assert!(output.contains("cannot read the organization zoo"), "{output}");
    cluster.skein(&["orgs", "replay-sources", "add", "zoo", "personal", "--org", "acme"]).expect_success();
    let output = change(&reader, "remove", &["zoo"]).refused();
    assert!(output.contains("may only read"), "{output}");
    assert_eq!(
        with_token(&cluster, &reader, &sources).expect_success().matches('"').count(),
        4,
        "a read-only token may list the sources"
    );
    change(&acme, "remove", &["zoo"]).expect_success();
    let remaining = cluster.skein_json(&sources);
    assert_eq!(remaining, json!(["personal"]));

    let operator = json_string(&cluster.up_output["api"]["token"]);
    for (verb, slugs, word) in [
        ("add", vec!["nobody"], "no organization nobody; `skein orgs list`"),
        ("add", vec!["acme"], "need no grant"),
        ("add", vec!["zoo", "zoo"], "zoo is named twice"),
        ("add", vec!["zoo", "nobody"], "no organization nobody"),
        ("add", vec![], "`skein orgs list`"),
        ("remove", vec![], "`skein orgs replay-sources list -o acme`"),
        ("remove", vec!["nobody"], "no organization nobody"),
        ("add", vec!["Not_A_Name"], "Not_A_Name"),
    ] {
        let output = change(&operator, verb, &slugs).refused();
        assert!(output.contains(word), "{verb} {slugs:?}: {output}");
    }
    assert_eq!(cluster.skein_json(&sources), remaining, "refused commands change nothing");
}

#[test]
fn replay_grants_survive_a_node_restart() {
    let cluster = Cluster::up(&["--regions", "iad"]);
    cluster.skein(&["orgs", "create", "acme"]).expect_success();
    cluster.skein(&["orgs", "cross-network-replays", "enable"]).expect_success();
    cluster.skein(&["orgs", "replay-sources", "add", "acme"]).expect_success();
    cluster.kill("iad-1");
    cluster.skein(&["node", "restart", "iad-1"]).expect_success();
    let list = ["orgs", "replay-sources", "list", "--json"];
    let listed = eventually("the cluster store answers again", TIMEOUT, || {
        let result = cluster.skein(&list);
        if result.status.success() { Ok(result.stdout) } else { Err(result.stderr) }
    });
    assert_eq!(serde_json::from_str::<Value>(&listed).unwrap(), json!(["acme"]));
    let status = cluster.skein_json(&["orgs", "cross-network-replays", "status", "--json"]);
    assert_eq!(status, json!({"allowAllCrossNetworkReplays": true}));
}

#[test]
fn machine_without_token_can_change_metadata_but_not_certificates() {
    require!(root);
    // The ACME resolver address has no server, so host names cannot be looked up.
    let cluster = Cluster::up_as_user(User::Root, &["--regions", "iad"]);
    cluster.skein(&["certs", "add", "www.example.org", "-a", "hello"]).expect_success();
    let machine = &cluster.machines_in("hello", "iad")[0];
    let call = |method: &str, path: &str, body: &str| {
        let url = format!("http://flaps/v1/apps/hello/{path}");
        let curl = ["curl", "-sS", "-m", "20", "-w", "\n%{http_code}", "--unix-socket", "/.fly/api"];
        let args = ["machines", "exec", machine, "--json", "--"];
        json_string(
            &cluster.skein_json(&[&args[..], &curl, &["-X", method, "-d", body, &url]].concat())["stdout"],
        )
    };

    let refused = call("DELETE", "certificates/www.example.org/acme", "");
    assert!(refused.ends_with("\n403") && refused.contains("skein tokens create"), "{refused}");
    let certificate = cluster.skein_json(&["certs", "show", "www.example.org", "-a", "hello", "--json"]);
    assert_eq!(certificate["acme_requested"], true);
    let changed = call("POST", &format!("machines/{machine}/metadata/role"), r#"{"value":"primary"}"#);
    assert_eq!(changed, "\n204");
}
