//! Firewalls, small links, changed addresses, and a client whose node is down.

use crate::support::cluster::json_string;
use crate::world::World;

#[test]
fn network_that_would_not_work_is_named_before_and_after_a_join() {
    require!(root);
    require!("sshd", "ssh", "sudo", "nft", "dig");
    let world = World::new();
    let mut iad = world.server(10);
    let lhr = world.server(20);
    world.init(&iad);
    let add = "skein server add root@10.66.0.20 --region lhr --name-server";

    lhr.firewall("udp dport 51820");
    world.refused(add, &["iad-1 does not reach UDP port 51820 of 10.66.0.20", "firewall"]);
    lhr.firewall("");
    iad.firewall("udp dport 4281");
    world.refused(add, &["does not reach iad-1 at UDP port 4281", "firewall"]);
    iad.firewall("");
    world.refused("skein server add root@fd66::20 --region lhr", &["same version of IP", "--advertise"]);
    lhr.expect_untouched();
    assert!(world.run(add).contains("NS    lhr-1.ns.apps.example.net"));

    lhr.firewall("udp dport { 4281, 51820 }");
    world.refused(
        "skein node check",
        &["iad-1 does not reach lhr-1 at 10.66.0.20:4281", "open UDP port 51820 of lhr-1"],
    );
    lhr.firewall("");
    // Only WireGuard's data, whose first byte is 4, and only large packets of it.
    let chain = "type filter hook input priority 0; udp dport 51820 @th,64,8 4 meta length > 500 drop";
    lhr.host.sh(&format!("nft 'table inet wall {{ chain in {{ {chain}; }}; }}'")).expect_success();
    world.refused("skein node check", &["the tunnel from iad-1 to lhr-1", "packets of the full size"]);
    lhr.firewall("");
    iad.host.sh("ip link set eth0 mtu 1260").expect_success();
    world.refused("skein node check", &["from iad-1 to lhr-1 carries packets of about 1240 bytes"]);
    iad.host.sh("ip link set eth0 mtu 1400").expect_success();
    assert!(world.run("skein node check").contains("1400"));

    lhr.host.sh("ip addr flush dev eth0; ip addr add 10.66.0.25/24 dev eth0").expect_success();
    let moved = world.run("skein server add root@10.66.0.25 --region lhr");
    assert!(moved.contains("moves to 10.66.0.25") && moved.contains(" NS "), "{moved}");
    world.laptop.until("dig +short @10.66.0.25 lhr-1.ns.apps.example.net | grep -x 10.66.0.25");
    world.run("skein node check");

    iad.host.power_off();
    assert_eq!(json_string(&world.laptop.json("skein status --json")["status"]["node"]), "lhr-1");
    world.laptop.until("skein node list | grep 'iad-1.*dead'");
    world.refused("skein server upgrade", &["iad-1 is dead"]);
}

#[test]
fn running_testbed_takes_the_commands_unless_a_context_is_named() {
    require!(root);
    require!("sshd", "ssh", "sudo");
    let world = World::new();
    let server = world.server(10);
    world.init(&server);
    let apps = |options: &str| world.run(&format!("skein apps list {options}"));

    world.run("skein up --detach --regions nrt --no-demo --acme-resolver 127.0.0.1:9 >/dev/null 2>&1");
    assert!(!world.run("skein apps create trial").contains("target:"));
    assert!(
        world
            .run("skein apps create live --context apps.example.net")
            .starts_with("target: context apps.example.net\n")
    );
    world.refused("skein server add root@10.66.0.20 --region lhr", &["one host only", "--context"]);
    assert!(apps("").contains("trial") && !apps("").contains("live"));
    world.run("skein down");
    assert!(apps("").contains("live") && !apps("").contains("trial"));

    world.run("skein logout");
    world.refused("skein apps list", &["no cluster is running"]);
    world.run("skein login deploy@10.66.0.10 --name prod; skein context use prod");
    assert!(world.run("skein context list").contains("prod     *"));
    world.refused("chmod 644 /root/.config/skein/contexts.toml; skein apps list", &["chmod 600"]);
}
