//! Links between nodes that are cut or lossy, as the operator sees them.

use crate::support::cluster::{COMMAND_TIMEOUT, json_string};
use crate::support::process::run;
use crate::support::{Cluster, TIMEOUT, eventually};

#[test]
fn changes_and_terminals_go_around_a_cut_link_to_the_leader() {
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "none"]);
    let nodes = cluster.skein_json(&["node", "list", "--json"]);
    let role = |is_leader| {
        nodes.as_array().unwrap().iter().find(|node| (node["registry"] == "leader") == is_leader).unwrap()
    };
    let [leader, follower] = [true, false].map(|is_leader| json_string(&role(is_leader)["name"]));
    let machine = cluster.machines_in("hello", &leader[..3]).remove(0);
    let at_follower = |args: &[&str]| {
        let mut skein = cluster.environment.command();
        skein.env("SKEIN_API_URL", json_string(&cluster.node(&follower)["api"]));
        skein.env("SKEIN_API_TOKEN", json_string(&cluster.up_output["api"]["token"]));
        run(skein.args(args), COMMAND_TIMEOUT).expect_success()
    };

    cluster.skein(&["chaos", "inject", "partition", &leader, &follower]).expect_success();
    eventually("both ends have given up their connection", TIMEOUT, || {
        let failed = [&leader, &follower].map(|node| cluster.metric_sum(node, "skein_backhaul_failed_dials"));
        if failed.contains(&0.0) { Err(failed) } else { Ok(()) }
    });

    at_follower(&["apps", "create", "shop"]);
    assert!(at_follower(&["apps", "list"]).contains("shop"));
    let region =
        at_follower(&["ssh", "console", "-a", "hello", "--machine", &machine, "-C", "printenv FLY_REGION"]);
    assert_eq!(region.trim(), &leader[..3]);
}

#[test]
fn lossy_link_shows_in_the_check_and_in_metrics() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo", "--latency", "real"]);
    cluster.skein(&["chaos", "inject", "loss", "iad", "lhr", "20%", "--one-way"]).expect_success();

    // The check's own connections may fail on such a link, so its exit code is open.
    let check = cluster.skein(&["node", "check"]);

    assert!(check.stderr.contains("% of the packets from iad-1 to lhr-1 are lost"), "{check:?}");
    assert!(check.stdout.contains("Mbit/s"), "{check:?}");
    assert!(cluster.metric_sum("iad-1", "skein_backhaul_lost_packets{") > 0.0);
    eventually("the round trip is known", TIMEOUT, || {
        let rtt = cluster.metric_sum("iad-1", "skein_backhaul_rtt_seconds{");
        if rtt > 0.05 { Ok(()) } else { Err(rtt) }
    });
}
