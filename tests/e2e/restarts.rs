//! What clients see when a node on a server restarts, crashes or stays down.

use crate::support::rig::{Host, Rig};
use crate::support::streams_app::{self, CURL};

const SETTINGS: &str = "drain_ms = 100000\ndns.public_bind = 'OWN_IP:53'\npublic_addresses = ['OWN_IP']
[addresses]\nshared_v4 = '10.66.1.1'\nv4 = ['10.66.1.0/28']";

fn signal(server: &Host, name: &str) {
    server.sh(&format!("kill -{name} $(cat /run/skein.pid)")).expect_success();
}

fn wait_for_end(server: &Host) {
    server.until("[ ! -e /proc/$(cat /run/skein.pid) ]");
}

fn wait_until_kept(server: &Host, port: u16) {
    server.until(&format!("ss -Hlnptu sport = {port} | grep socket-keeper"));
}

#[test]
fn clients_of_every_port_wait_through_a_crash_and_are_refused_if_the_node_stays_down() {
    require!(root);
    require!("dig", "jq");
    let rig = Rig::new();
    let (laptop, [iad]) = rig.cluster(["iad"], SETTINGS);
    streams_app::deploy(&laptop, "");
    iad.sh("ip route add local 10.66.1.0/28 dev lo").expect_success();
    laptop.sh("ip route add 10.66.1.0/28 via 10.66.0.10; skein ips allocate-v4 -a web").expect_success();
    let udp = iad.until("ss -Hlnpu sport = 5000 | grep socket-keeper | grep -om 1 '10.66.1.[0-9]*'");
    // A keeper that has died is replaced.
    iad.sh("kill $(ss -Hlnpt sport = 80 | grep -oP 'keeper.,pid=\\K[0-9]+')").expect_success();
    wait_until_kept(&iad, 80);

    signal(&iad, "KILL");
    wait_for_end(&iad);
    let clients = [
        ("tcp", format!("{CURL} -d posted 10.66.0.10"), "posted"),
        (
            "udp",
            format!("bash -c 'exec 3<>/dev/udp/{}/5000; echo echoed >&3; head -c 7 <&3'", udp.trim()),
            "echoed",
        ),
        ("dns", "dig +short +tries=1 +time=60 @10.66.0.10 web.apps.example.net".into(), "^10.66"),
        (
            "api",
            "curl -sSf -H \"authorization: Bearer $SKEIN_API_TOKEN\" $SKEIN_API_URL/v1/apps/web".into(),
            "web",
        ),
    ];
    clients.iter().for_each(|(name, command, _)| laptop.daemon(name, command));
    iad.until("[ $(ss -Hlntu | awk '$3 > 0' | wc -l) = 4 ]");
    iad.start_node();
    for (name, _, answer) in clients {
        laptop.until(&format!("cat /var/log/{name}; grep {answer} /var/log/{name}"));
    }

    signal(&iad, "TERM");
    wait_for_end(&iad);
    iad.sh("sed -i 's/^public_bind.*/public_bind = \"10.66.0.10\"/' /root/node.toml").expect_success();
    iad.start_node();
    laptop.expect_page(&iad, "web", "/", "ok");
    assert_eq!(
        laptop.sh(&format!("{CURL} '[fd66::10]'")).status.code(),
        Some(7),
        "the former address is closed"
    );

    signal(&iad, "KILL");
    laptop.until(&format!("{CURL} 10.66.0.10 2>&1 | grep -F '(7)'"));
    iad.until("! ss -Hlntu | grep .");
}

#[test]
fn node_serves_until_its_requests_have_ended_and_other_edges_wait_for_its_next_process() {
    require!(root);
    let rig = Rig::new();
    let (laptop, [iad, lhr]) = rig.cluster(["iad", "lhr"], "drain_ms = 100000");
    streams_app::deploy(&laptop, "--regions lhr");
    for server in [&iad, &lhr] {
        laptop.daemon(&format!("held-{}", server.name), &format!("{CURL} -d finished {}/held", server.ip()));
        laptop.daemon(&format!("events-{}", server.name), &format!("{CURL} -N {}/events", server.ip()));
    }
    laptop.until("[ $(skein logs -a web --no-tail | grep -c 'is held') = 2 ]");
    let post_while_away = |name: &str| {
        wait_for_end(&lhr);
        laptop.daemon(name, &format!("{CURL} -v -d waited {}", iad.ip()));
        laptop.until(&format!("grep POST /var/log/{name}"));
        lhr.start_node();
        laptop.until(&format!("cat /var/log/{name}; grep waited /var/log/{name}"));
    };

    signal(&lhr, "TERM");
    laptop
        .sh(&format!("{CURL} --fail-early --rate 10/s 'http://{{{},{}}}/[1-25]'", iad.ip(), lhr.ip()))
        .expect_success();
    laptop.sh(&format!("{CURL} {}/release", lhr.ip())).expect_success();
    post_while_away("restart");

    laptop.until(
        "cd /var/log; for name in iad lhr; do grep finished held-$name; grep curl: events-$name; done",
    );
    laptop.until("skein node actors lhr-1 | grep 'socket keeper'");
    signal(&lhr, "KILL");
    post_while_away("crash");
}
