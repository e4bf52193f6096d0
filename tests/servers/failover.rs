//! Clients of one server keep being served while the app or the node of another has trouble.

use crate::support::rig::{BASE_DOMAIN, Rig};

const FLY_TOML: &str = r#"app = "shop"
build.image = "skein/hello"
[http_service]
internal_port = 8080
[[http_service.checks]]
path = "/health"
interval = "60s"
"#;

#[test]
fn requests_leave_a_machine_after_its_first_500_and_a_node_before_its_drain() {
    require!(root);
    let rig = Rig::new();
    let (laptop, [iad, lhr]) = rig.cluster(["iad", "lhr"], "drain_ms = 600000");
    laptop.write("/srv/fly.toml", FLY_TOML);
    laptop.sh("cd /srv; skein deploy --regions iad,lhr").expect_success();
    let curl = |regions: &str, rest: &str| {
        format!("curl -s -H 'host: shop.{BASE_DOMAIN}' -H 'fly-force-region: {regions}' {}{rest}", iad.ip())
    };
    let served_in =
        |regions: &str, region: &str| format!("{} | grep '\"region\":\"{region}\"'", curl(regions, "/"));
    laptop.until(&served_in("lhr,iad", "lhr"));

    // The slow request makes the drain last.
    laptop.daemon("slow", &curl("lhr", "/slow?ms=60000"));
    lhr.until("curl -s 127.0.0.1:4280/metrics | grep '^fly_app_concurrency{.*} 1'");
    lhr.sh("kill $(cat /run/skein.pid)").expect_success();
    laptop.until(&served_in("lhr,iad", "iad"));
    laptop.sh(&served_in("lhr", "lhr")).expect_success();

    laptop.sh(&curl("iad", "/health?fail=true -f -X POST")).expect_success();
    laptop.sh(&curl("iad", "/health")).expect_success();
    // The next regular probe is further away than this.
    let has_left = served_in("iad,lhr", "lhr");
    laptop
        .sh(&format!("for _ in $(seq 100); do {has_left} && exit; sleep 0.1; done; false"))
        .expect_success();
}
