//! Servers get their collector without an edited file or a restart.

use crate::support::streams_app::{self, CURL};
use crate::world::{World, init_command};

const VIEWER: &str = include_str!("../e2e/telemetry/viewer.py");
const URL: &str = "http://10.66.0.50:4318";

#[test]
fn running_and_new_servers_follow_the_collector_of_the_cluster() {
    require!(root);
    require!("sshd", "ssh", "sudo", "python3");
    let world = World::new();
    let [iad, lhr] = [10, 20].map(|number| world.server(number));
    let outside = world.rig.host("outside", 50);
    world.init(&iad);
    streams_app::deploy(&world.laptop, "");
    world.run(&format!("{CURL} {}/mark-untraced-end", iad.ip));
    world.refused("skein traces", &["servers keep no traces", "skein telemetry set"]);

    world.refused(
        &format!("{} --otlp {URL}", init_command(&iad)),
        &["the server is ready", "Connection refused"],
    );
    world.prints("skein node check", &[&format!("warning: the collector {URL}")]);
    outside.write("/srv/viewer.py", VIEWER);
    outside.daemon("viewer", "python3 /srv/viewer.py");
    outside.until("grep skein-iad-1 /var/log/viewer");

    world.run(&format!("skein telemetry set {URL} --header 'X-Key: hush' && skein keys rotate --yes"));
    iad.host.sh("! grep -a hush /var/lib/skein/*.redb /etc/skein/node.toml").expect_success();
    world.run(&format!("skein server add root@{} --region lhr --otlp {URL}", lhr.ip));
    for (server, region) in [(&iad, "iad"), (&lhr, "lhr")] {
        world.run(&format!("{CURL} {}/mark-{region}-end", server.ip));
        outside.until(&format!("grep 'traces hush .*mark-{region}-end.*skein-{region}-1' /var/log/viewer"));
    }
    world.refused("skein traces", &[&format!("look in the viewer of {URL}")]);

    world.prints("skein telemetry unset && skein telemetry status", &["no node has a collector"]);
}
