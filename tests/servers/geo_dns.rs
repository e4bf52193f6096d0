//! The base domain is delegated to three servers, and clients in two networks ask unbound.

use skein_testing::geo_database;

use crate::anycast::deploy_shop;
use crate::support::now;
use crate::support::rig::Rig;

const SETTINGS: &str = r#"public_addresses = ["OWN_IP"]
dns.public_bind = "OWN_IP:53"
dns.geo_database = "/root/places.mmdb"
dns.caa = ["letsencrypt.org"]"#;

/// The resolver. Its second part is the parent zone, which delegates to the names that the nodes give themselves.
const UNBOUND: &str = r#"server:
  interface: 10.66.0.2
  access-control: 0.0.0.0/0 allow
  username: ""
  chroot: ""
  directory: /root
  pidfile: ""
  do-ip6: no
  use-caps-for-id: yes
  module-config: "subnetcache iterator"
  send-client-subnet: 10.66.0.0/24
auth-zone:
  name: example.net
  zonefile: parent.zone
  for-downstream: no
"#;
const PARENT: &str = "$ORIGIN example.net.
@ 60 SOA ns hostmaster 1 60 60 60 60
@ 60 NS ns
ns 60 A 10.66.0.2
apps 60 NS iad-1.ns.apps
apps 60 NS lhr-1.ns.apps
apps 60 NS syd-1.ns.apps
iad-1.ns.apps 60 A 10.66.0.10
lhr-1.ns.apps 60 A 10.66.0.20
syd-1.ns.apps 60 A 10.66.0.30
www 60 CNAME shop.apps
";

#[test]
fn clients_get_the_nearest_living_edge() {
    require!(root);
    require!("unbound", "dig", "dnsperf", "nft");
    let rig = Rig::new();
    let (laptop, mut servers) = rig.cluster(["iad", "lhr", "syd"], SETTINGS);
    deploy_shop(&laptop, "iad");
    let expect = |options: &str, expected: &str| {
        laptop.until(&format!("answer=$(dig +short +time=1 +tries=1 {options} | sort | xargs); echo $answer; [ \"$answer\" = '{expected}' ]"));
    };
    let shop = "shop.apps.example.net";
    expect(&format!("@10.66.0.30 {shop}"), "10.66.0.30");
    assert!(
        laptop
            .sh(&format!("skein dig --from 81.2.69.1 {shop} 2>&1"))
            .expect_success()
            .contains("places.mmdb can't be used")
    );
    for server in &servers {
        server.write("/root/places.mmdb", geo_database(&[("81.2.69.0/24", "cdg"), ("1.0.0.0/24", "sin")]));
    }
    for server in &servers {
        expect(&format!("@{} +tcp +subnet=81.2.69.0/24 {shop}", server.ip()), "10.66.0.20");
    }

    let resolver = rig.host("resolver", 2);
    resolver.write("/root/unbound.conf", UNBOUND);
    resolver.write("/root/parent.zone", PARENT);
    resolver.sh("ip route add default dev eth0").expect_success();
    resolver.daemon("unbound", "unbound -d -c /root/unbound.conf");
    laptop.sh("ip addr add 81.2.69.7/24 dev eth0; ip addr add 1.0.0.7/24 dev eth0").expect_success();
    expect(&format!("-b 81.2.69.7 @10.66.0.2 {shop}"), "10.66.0.20");
    expect(&format!("-b 1.0.0.7 @10.66.0.2 {shop}"), "10.66.0.30");
    expect("-b 81.2.69.7 @10.66.0.2 www.example.net", "10.66.0.20 shop.apps.example.net.");
    expect("@10.66.0.2 apps.example.net CAA", "0 issue letsencrypt.org");
    expect(
        "@10.66.0.10 apps.example.net NS",
        "iad-1.ns.apps.example.net. lhr-1.ns.apps.example.net. syd-1.ns.apps.example.net.",
    );
    assert!(laptop.sh("dig @10.66.0.10 example.org").expect_success().contains("REFUSED"));
    let explained = laptop.sh(&format!("skein dig --from 81.2.69.1 {shop} 2>&1")).expect_success();
    assert!(explained.starts_with("10.66.0.20\n") && explained.contains("has lhr-1"), "{explained}");

    // One network floods a name server. The whole flood fits into its socket, since other tests may have the cores.
    servers[0].sh("ip route add default dev eth0").expect_success();
    laptop.write("/root/queries", format!("{shop} A\n"));
    laptop.daemon("flood", "dnsperf -a 1.0.0.7 -s 10.66.0.10 -d /root/queries -l 3 -Q 2500 -q 10000 -t 0.2");
    servers[0].until(r#"curl -s 127.0.0.1:4280/metrics | grep 'outcome="limited"} [1-9]'"#);
    assert_eq!(
        laptop.sh(&format!("dig +short +ignore +tries=1 -b 81.2.69.7 @10.66.0.10 {shop}")).expect_success(),
        "10.66.0.20\n"
    );

    servers[1].power_off();
    let killed = now();
    for server in [&servers[0], &servers[2]] {
        expect(&format!("@{} +subnet=81.2.69.0/24 {shop}", server.ip()), "10.66.0.10");
    }
    eprintln!("a killed edge has left the answers after {:.1?}", now() - killed);
    laptop.sh("skein node list | grep 'lhr-1.*not in DNS: it does not answer'").expect_success();

    // A name server that hears no other node keeps all of them, except the one that it knows to be dead.
    servers[2].sh("nft 'table ip wall { chain in { type filter hook input priority 0; udp dport 4281 drop; }; chain out { type filter hook output priority 0; udp sport 4281 drop; }; }'").expect_success();
    expect(&format!("@10.66.0.30 +subnet=81.2.69.0/24 {shop}"), "10.66.0.10 10.66.0.30");
}
