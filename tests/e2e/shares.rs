//! What one organization or Machine can take of that which all share.

use serde_json::json;

use crate::images::App;
use crate::support::Cluster;
use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::process::pids_with_env;
use crate::support::servers::first_node;

#[test]
fn token_gets_a_quarter_of_a_pool_and_the_operator_more() {
    let environment = TestEnvironment::new();
    let node = first_node(&environment, "[addresses]\nv4 = [\"198.51.100.0/29\", \"198.51.100.8/31\"]");
    let [greedy, other] = ["greedy", "other"].map(|org| {
        node.call_as_operator("POST", "/skein/v1/orgs", json!({"slug": org}));
        for app in [org.to_owned(), format!("{org}-2")] {
            node.call_as_operator("POST", "/v1/apps", json!({"app_name": app, "org_slug": org}));
        }
        json_string(&node.call_as_operator("POST", "/skein/v1/tokens", json!({"org": org}))["token"])
    });
    let allocate = |token: &str, app: &str| {
        node.call(token, "POST", &format!("/v1/apps/{app}/ip_assignments")).body(r#"{"type": "v4"}"#).reply()
    };
    let replies: Vec<_> = std::thread::scope(|scope| {
        let calls =
            ["greedy", "greedy-2"].repeat(4).into_iter().map(|app| scope.spawn(|| allocate(&greedy, app)));
        calls.collect::<Vec<_>>().into_iter().map(|call| call.join().unwrap()).collect()
    });
    let (granted, refused): (Vec<_>, Vec<_>) = replies.iter().partition(|reply| reply.status == 200);
    assert_eq!(granted.len(), 2, "{replies:?}");
    let is_named = |text: String| text.contains("share of dedicated IPv4 addresses is 2");
    assert!(refused.iter().all(|reply| reply.status == 422 && is_named(reply.text())), "{refused:?}");
    assert_eq!(allocate(&other, "other").status, 200);
    assert_eq!(allocate(&node.operator, "greedy").status, 200);
}

#[test]
fn token_gets_a_quarter_of_the_egress_addresses_of_a_region() {
    require!(root);
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo", "--isolation", "netns"]);
    cluster.skein(&["apps", "create", "out"]).expect_success();
    let token = json_string(&cluster.skein_json(&["tokens", "create", "-o", "personal", "--json"])["token"]);
    let request = || cluster.api("POST", "/skein/v1/apps/out/egress_ips").body(r#"{"region": "iad"}"#);
    let replies = std::iter::repeat_with(|| request().with_token(&token).reply());
    let (granted, refusal) = replies.enumerate().find(|(_, reply)| reply.status >= 300).unwrap();
    assert!(
        granted > 0 && refusal.text().contains(&format!("egress addresses is {granted};")),
        "{refusal:?}"
    );
    assert_eq!(request().reply().status, 201);
}

/// Prints the user that owns a user namespace.
const OWNER: &str = "import fcntl, os, struct, sys
NS_GET_OWNER_UID = 0xb704
print(*struct.unpack('I', fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), NS_GET_OWNER_UID, bytes(4))))";

#[test]
fn kernel_counts_for_each_machine_as_for_a_user_of_its_own() {
    require!(root);
    require!("busybox", "python3");
    let owners = ["counted-one", "counted-two"].map(|name| {
        let mut app = App::new(name).untrusted();
        app.add_site("1");
        app.deploy("1").expect_success();
        assert!(app.exec("grep /dev/pts /proc/mounts").expect_success().contains("max=256"));
        let pid = pids_with_env("FLY_MACHINE_ID", &app.machine()).into_iter().max().unwrap();
        app.write("owner.py", OWNER);
        app.sh(&format!("python3 owner.py /proc/{pid}/ns/user"))
            .expect_success()
            .trim()
            .parse::<u32>()
            .unwrap()
    });
    assert!(owners[0] != owners[1] && owners.iter().all(|owner| *owner > 65_535), "{owners:?}");
}
