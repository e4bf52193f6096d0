//! New keys for a cluster, tokens with limits, and organizations that end.

use std::fs;

use serde_json::json;
use skein_cluster::identity::Identity;

use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::servers::{directory_of, first_node, joined_node, skein_at};
use crate::support::{Cluster, TIMEOUT, eventually};

#[test]
fn files_of_a_stolen_server_are_of_no_use_after_the_keys_were_replaced() {
    let environment = TestEnvironment::new();
    let iad = first_node(&environment, "");
    let lhr = joined_node(&environment, &iad, "lhr");
    let stolen = joined_node(&environment, &iad, "syd");
    let identity =
        |region| Identity::load(&directory_of(&environment, region).join("data")).unwrap().unwrap();
    let skein = |line: &str| skein_at(&environment, &iad, &line.split(' ').collect::<Vec<_>>());
    for line in ["apps create shop", "secrets set GREETING=welcome -a shop", "node token"] {
        skein(line).expect_success();
    }
    let authority = skein("certs ca").expect_success();
    stolen.stop();

    assert!(skein("keys rotate --yes").refused().contains("skein node remove syd-1"));
    assert_eq!(identity("iad").data_key(), identity("syd").data_key());
    eventually("the node is removed", TIMEOUT, || {
        Some(skein("node remove syd-1 --yes")).filter(|result| !result.status.success()).map_or(Ok(()), Err)
    });
    assert!(skein("keys rotate --yes").expect_success().contains("skein secrets set GREETING"));

    let old = identity("syd").cluster_keys();
    let new = identity("lhr").cluster_keys();
    assert!(
        old.data_key != new.data_key
            && old.authority != new.authority
            && new == identity("iad").cluster_keys()
    );
    assert_ne!(skein("certs ca").expect_success(), authority);
    assert_eq!(skein("node token list --json").expect_success().trim(), "[]");
    // A later node has only the new key, and a restarted one finds the others again.
    lhr.terminate();
    let _lhr =
        crate::support::node::Node::start_in(&environment, &directory_of(&environment, "lhr"), "lhr", "");
    let _nrt = joined_node(&environment, &iad, "nrt");
    assert_eq!(identity("nrt").data_key().all(), [new.data_key]);
    let config = json!({"init": {"exec": ["sh", "-c", "echo $GREETING; exec sleep 1000"]}});
    iad.call_as_operator("POST", "/v1/apps/shop/machines", json!({"region": "nrt", "config": config}));
    eventually("the Machine has the secret", TIMEOUT, || {
        Some(skein("logs -a shop --no-tail").expect_success())
            .filter(|logs| !logs.contains("welcome"))
            .map_or(Ok(()), Err)
    });
    let log = fs::read_to_string(directory_of(&environment, "lhr").join("node.log")).unwrap();
    assert!(!log.contains("keys are not current"), "{log}");
}

#[test]
fn token_ends_with_its_time_its_app_or_its_organization() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let skein = |line: &str| cluster.skein(&line.split(' ').collect::<Vec<_>>());
    let with = |token: &str, line: &str| {
        let mut command = cluster.environment.command();
        command
            .env("SKEIN_API_URL", json_string(&cluster.up_output["api"]["url"]))
            .env("SKEIN_API_TOKEN", token.trim());
        crate::support::process::run(command.args(line.split(' ')), TIMEOUT)
    };
    for line in ["orgs create acme", "apps create shop -o acme", "apps create desk -o acme"] {
        skein(line).expect_success();
    }
    let [of_app, of_org, for_an_hour, brief] =
        ["--app shop", "-o acme", "-o acme --expiry 1h", "-o acme --expiry 1s"]
            .map(|options| skein(&format!("tokens create {options}")).expect_success());

    with(&of_app, "secrets set A=b -a shop").expect_success();
    assert!(with(&of_app, "secrets list -a desk").refused().contains("no app desk"));
    assert!(with(&of_app, "tokens create --app shop").refused().contains("limited to one app"));
    eventually("the token expires", TIMEOUT, || {
        Some(with(&brief, "status")).filter(|result| result.stderr.contains("has expired")).ok_or(())
    });
    with(&for_an_hour, "tokens create -o acme --expiry 90d").expect_success();
    let tokens = cluster.skein_json(&["tokens", "list", "--json"]);
    let ends: Vec<_> =
        tokens.as_array().unwrap().iter().filter_map(|token| token["expires_at"].as_str()).collect();
    assert!(ends.len() == 3 && ends[2] == ends[0], "a token does not outlive its maker: {ends:?}");

    assert!(skein("orgs delete acme --yes").refused().contains("skein apps destroy"));
    skein("apps destroy shop --yes").expect_success();
    with(&of_app, "status").refused();
    skein("apps destroy desk --yes").expect_success();
    assert!(with(&of_org, "orgs delete acme --yes").refused().contains("whole cluster"));
    skein("orgs delete acme --yes").expect_success();
    with(&of_org, "status").refused();
    skein("orgs create acme").expect_success();
    with(&of_org, "status").refused();
}
