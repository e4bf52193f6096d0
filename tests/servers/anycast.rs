//! Three servers announce one prefix to a router, each with BIRD.

use crate::support::rig::{Host, Rig};
use crate::support::{TIMEOUT, eventually, now};

const SETTINGS: &str = r#"addresses = { shared_v4 = "198.51.100.1", v4 = ["198.51.100.0/24"], v6 = "2001:db8:7::/64" }
anycast = { bird_socket = "/run/bird.ctl", withdraw_ms = 2000 }"#;
const BIRD: &str = "bird -f -c /root/bird.conf -s /run/bird.ctl";
/// Drops the packets of the backhaul, and leaves BGP and clients alone.
const CUT_OFF: &str = "nft 'add table inet cut
    add chain inet cut in { type filter hook input priority 0; }; add rule inet cut in udp dport 4281 drop
    add chain inet cut out { type filter hook output priority 0; }; add rule inet cut out udp sport 4281 drop'";

pub(crate) fn deploy_shop(laptop: &Host, regions: &str) {
    laptop.write(
        "/srv/fly.toml",
        "app = \"shop\"\n[build]\nimage = \"skein/hello\"\n[http_service]\ninternal_port = 8080\n",
    );
    laptop.sh(&format!("cd /srv; skein deploy --regions {regions}")).expect_success();
}

/// Starts a router that prefers lhr to iad to syd and follows RFC 8326, and a client behind it.
fn start_router(rig: &Rig) -> (Host, Host) {
    let router = rig.host("router", 1);
    let client = rig.host("client", 101);
    let mut config = "router id 10.66.0.1; protocol device {}\n".to_owned();
    for (channel, network) in [("ipv4", "10.66.0."), ("ipv6", "fd66::")] {
        config += &format!("protocol kernel {{ {channel} {{ export all; }}; }}\n");
        for (number, preference) in [(10, 200), (20, 300), (30, 100)] {
            config += &format!(
                "protocol bgp {{ local as 64500; neighbor {network}{number} as 64512; passive; error wait time 1, 1; \
                 {channel} {{ import filter {{ bgp_local_pref = {preference}; \
                 if (65535, 0) ~ bgp_community then bgp_local_pref = {preference} / 100; accept; }}; export none; }}; }}\n"
            );
        }
    }
    router.write("/root/bird.conf", config);
    let forward = "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1";
    router.sh(forward).expect_success();
    router.daemon("bird", BIRD);
    // All are on one link, where the router would send the client straight to a server.
    let routes = "sysctl -qw net.ipv4.conf.all.accept_redirects=0 net.ipv4.conf.eth0.accept_redirects=0 net.ipv6.conf.eth0.accept_redirects=0
        ip route add default via 10.66.0.1; ip -6 route add default via fd66::1";
    client.sh(routes).expect_success();
    (router, client)
}

/// Waits until the edge in `region` serves the client at an address, and prints how long that took.
#[track_caller]
fn expect_edge(client: &Host, address: &str, region: &str, after: &str) {
    let request = format!(
        "curl -sSf -m 0.5 -o /dev/null -w '%header{{fly-request-id}}' -H 'host: shop.apps.example.net' http://{address}/"
    );
    let began = now();
    eventually(after, TIMEOUT, || {
        Some(client.sh(&request)).filter(|reply| !reply.stdout.ends_with(region)).map_or(Ok(()), Err)
    });
    eprintln!("{region} serves {address} {:.1?} after {after}", now() - began);
}

#[test]
fn route_leads_to_the_nearest_ready_edge_and_ends_with_its_process() {
    require!(root);
    require!("bird", "python3");
    let rig = Rig::new();
    let (_router, client) = start_router(&rig);
    let (laptop, servers) = rig.cluster(["iad", "lhr", "syd"], SETTINGS);
    let [_, lhr, syd] = &servers;
    deploy_shop(&laptop, "iad,lhr,syd");
    laptop.until("skein node list | grep 'lhr-1.*not announced: BIRD does not answer'");
    for server in &servers {
        let config = "skein node bird-config --local-as 64512 --neighbor 10.66.0.1 --neighbor fd66::1 --neighbor-as 64500";
        server.sh(&format!("{config} > /root/bird.conf")).expect_success();
        server.daemon("bird", BIRD);
    }
    let expect = |region, after| expect_edge(&client, "198.51.100.1", region, after);
    expect("lhr", "BIRD has started");
    let own = laptop.sh("skein ips list -a shop | grep -o '2001:[0-9a-f:]*'").expect_success();
    expect_edge(&client, &format!("[{}]", own.trim()), "lhr", "BIRD has started");
    laptop.until("[ $(skein node list | grep -c '  announced$') = 3 ]");

    client.write("/root/load.py", include_str!("new_connections.py"));
    client.daemon("load", "python3 /root/load.py");
    client.until("test -e /root/begun");
    laptop.sh("skein node drain lhr-1").expect_success();
    client.write("/root/enough", "");
    let mut load: serde_json::Map<String, serde_json::Value> =
        serde_json::from_str(&client.until("grep 200 /var/log/load")).unwrap();
    eprintln!("during the drain: {load:?}");
    // The connection that is open at the moment at which the route changes goes on at an edge that does not know it.
    assert!(load.remove("broken").is_none_or(|count| count == 1));
    assert_eq!(
        load.keys().map(String::as_str).collect::<std::collections::BTreeSet<_>>(),
        ["200 iad", "200 lhr"].into()
    );
    laptop.sh("skein node list | grep 'lhr-1.*not announced: it drains'").expect_success();
    syd.sh(r#"curl -s 127.0.0.1:4280/metrics | grep 'skein_edge_offered{.*lhr-1.*draining.*} 0'"#)
        .expect_success();
    laptop.sh("skein node undrain lhr-1").expect_success();
    expect("lhr", "the drain has ended");

    lhr.sh(CUT_OFF).expect_success();
    expect("iad", "a cut from the other nodes");
    laptop.until("skein node list | grep 'lhr-1.*route unknown'");
    syd.sh(CUT_OFF).expect_success();
    expect("lhr", "all nodes were cut off");
    for server in [lhr, syd] {
        server.sh("nft delete table inet cut").expect_success();
    }
    for server in &servers {
        server.until("! ip link show skein-cut-off");
    }
    laptop.until("[ $(skein node list | grep -c '  announced$') = 3 ]");

    lhr.sh("kill -9 $(cat /run/skein.pid)").expect_success();
    expect("iad", "kill -9");
    servers[0].sh("kill -STOP $(cat /run/skein.pid)").expect_success();
    expect("syd", "a hang");

    // The other two are unreachable, so this is the last edge.
    let token = std::fs::read_to_string(servers[0].path("/var/lib/skein/operator.token")).unwrap();
    let drain = format!(
        "curl -sSf -X POST -H 'authorization: Bearer {}' 127.0.0.1:4280/skein/v1/nodes/syd-1/drain",
        token.trim()
    );
    syd.daemon("drain", &drain);
    syd.until(r#"curl -s 127.0.0.1:4280/metrics | grep 'skein_edge_offered{.*syd-1.*draining.*} 1'"#);
    servers[0].sh("kill -CONT $(cat /run/skein.pid)").expect_success();
    syd.until("! ip link show skein-anycast");
    expect("iad", "the hang has ended");
}
