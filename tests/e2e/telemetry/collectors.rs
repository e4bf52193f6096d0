//! Collectors that fail, the collector of the cluster, and one that is an app.

use serde_json::Value;

use super::{deploy, id_of, up};
use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment};
use crate::support::process::run;
use crate::support::rig::Rig;
use crate::support::{Cluster, Request};

const VIEWER: &str = include_str!("viewer.py");

#[test]
fn unreachable_collector_is_reported_and_a_request_is_listed_at_once() {
    crate::support::run_with_load();
    let environment = TestEnvironment::new();
    let url = format!("http://{}", skein_testing::unused_address());
    let mut command = environment.command();
    command.args([
        "up",
        "--name",
        &environment.name,
        "--detach",
        "--json",
        "--regions",
        "iad",
        "--otlp",
        &url,
    ]);
    command.args(["--isolation", "portable", "--acme-resolver", "127.0.0.1:9"]);
    command.env("OTEL_BSP_SCHEDULE_DELAY", "600000").env("OTEL_SERVICE_NAME", "edge-{region}-{node}");
    let started = run(&mut command, COMMAND_TIMEOUT);
    let up_output: Value = serde_json::from_str(&started.stdout).unwrap();
    let cluster = Cluster { environment, up_output };

    let warning = format!("warning: the collector {url} lacks telemetry of iad-1");
    for output in [started, cluster.skein(&["status"]), cluster.skein(&["node", "check"])] {
        assert!(output.status.success() && output.stderr.contains(&warning), "{output:#?}");
    }

    let id = id_of(&Request::get(cluster.dedicated_endpoint("hello", "iad-1"), "/just-now").reply());
    let listed = cluster.skein(&["traces", "--kind", "request"]).expect_success();
    assert!(listed.contains("GET /just-now"), "{listed}");
    assert_eq!(cluster.skein_json(&["trace", &id, "--json"])["spans"][0]["service"], "edge-iad-iad-1");
}

#[test]
fn lines_beyond_the_limit_of_the_log_wait_for_a_stalled_collector() {
    let (cluster, collector) = up(&["--regions", "iad", "--no-demo"]);
    collector.stall(true);
    deploy(&cluster, "talker", "", &["--", "sh", "-c", "seq -f line-%g-end 3000; exec sleep 1000"]);
    collector.stall(false);
    for number in (0..=3_000).step_by(100) {
        collector.log(&format!("line-{}-end", number.max(1)));
    }
}

#[test]
fn app_is_the_collector_without_a_loop_and_its_namesake_gets_nothing() {
    require!(root);
    let rig = Rig::new();
    let laptop = rig.host("laptop", 100);
    laptop.write("/srv/viewer.py", VIEWER);
    laptop.write(
        "/srv/fly.toml",
        "app = 'viewer'\n[[services]]\nprotocol = 'tcp'\ninternal_port = 4318\nports = [{ port = 4318, handlers = ['http'] }]",
    );
    laptop.sh("skein up --detach --regions iad,lhr --acme-resolver 127.0.0.1:9").expect_success();
    let set = |words: &str| laptop.sh(&format!("skein telemetry set {words}"));
    let deploy =
        || laptop.sh("cd /srv && skein deploy --regions lhr --flycast -- python3 viewer.py").expect_success();
    let received = || laptop.sh("skein logs -a viewer --no-events").expect_success();
    assert!(set("http://viewer.internal:4318").refused().contains("there is no app viewer"));
    deploy();
    assert!(set("http://viewer.internal:4317").refused().contains("has to listen on [::]:4317"));

    for zone in ["internal", "flycast"] {
        set(&format!("http://viewer.{zone}:4318 --header x-key=key-{zone}")).expect_success();
        laptop.sh("skein node restart iad-1").expect_success();
        for region in ["iad", "lhr"] {
            // The anycast proxy avoids an edge for some seconds after its restart.
            let edge = &laptop.json(&format!("skein endpoint hello --node {region}-1 --json"))[0]["connect"];
            laptop
                .sh(&format!("curl -sS -H 'host: hello.localhost' {edge}/mark-{zone}-{region}-end"))
                .expect_success();
            laptop.until(&format!(
                "skein logs -a viewer | grep 'key-{zone}.*mark-{zone}-{region}-end.*skein-{region}-1'"
            ));
        }
    }
    laptop.sh("skein traces -a viewer --kind request --json | grep -x '\\[\\]'").expect_success();
    assert!(!received().contains("own output"), "{}", received());

    laptop
        .sh("skein apps destroy viewer --yes && skein orgs create acme && skein tokens create -o acme")
        .expect_success();
    laptop.sh("skein apps create viewer -o acme").expect_success();
    deploy();
    laptop.until("skein status 2>&1 | grep 'of iad-1, lhr-1: .* its app was destroyed'");
    assert!(set("http://viewer.internal:4318").refused().contains("add --org acme"));
    assert!(!received().contains("received"), "{}", received());
    set("http://viewer.internal:4318 --org acme").expect_success();
    laptop.until("skein logs -a viewer | grep received");

    laptop
        .sh("skein telemetry unset && ! skein telemetry status | grep viewer && skein down")
        .expect_success();
}
