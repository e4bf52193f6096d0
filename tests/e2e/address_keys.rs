//! Each form of each address in `node.toml` gives a node that deploys and serves.

use crate::support::rig::{BASE_DOMAIN, Rig};

const APP: &str = "app = 'shop'\nbuild.image = 'skein/hello'\nhttp_service.internal_port = 8080
[[services]]\nprotocol = 'tcp'\ninternal_port = 8080\nports = [{ port = 7000 }]
[[services]]\nprotocol = 'udp'\ninternal_port = 5000\nports = [{ port = 5000 }]";

/// Deploys on a server with these keys, and asks the app at `public`. The server has 10.66.0.10 and fd66::10.
fn deploys_with(keys: &str, public: &str) {
    require!(root);
    let rig = Rig::new();
    let server = rig.host("iad", 10);
    let config = format!(
        "name = 'iad-1'\nregion = 'iad'\ndata_dir = '/var/lib/skein'\nbootstrap = true\nbase_domain = '{BASE_DOMAIN}'
        dns.upstreams = ['127.0.0.1', '[::1]:9']\nacme.resolvers = ['127.0.0.1:9']\n{}",
        keys.replace("; ", "\n")
    );
    server.write("/root/node.toml", config);
    server.write("/srv/fly.toml", APP);
    server.daemon("skein", "skein node run --config /root/node.toml");
    let api = server.until(
        "cat /var/log/skein >&2; grep -o 'http://[^/\"]*' /var/lib/skein/bound.json | head -n 1 | grep .",
    );
    let token = server
        .until(&format!("curl -gsSf -o /dev/null {}/ready; cat /var/lib/skein/operator.token", api.trim()));
    server.write("/root/profile", format!("SKEIN_API_URL={api}SKEIN_API_TOKEN={token}"));

    server.sh("cd /srv; skein deploy; skein endpoint shop; skein node check").expect_success();

    server.until(&format!("curl -gsSf -H 'host: shop.{BASE_DOMAIN}' {public} | grep shop"));
    // A node on loopback has no public address at which a port could be claimed.
    if public != "127.0.0.1" {
        server.sh("cd /srv; skein ips allocate-v4; skein deploy").expect_success();
        server.until(&format!("curl -gsSf {public}:7000 | grep shop"));
        server.until("ss -lun | grep ':5000 '");
    }
}

/// All keys with one address.
fn bound_to(host: &str) -> String {
    let ip = host.trim_matches(['[', ']']);
    format!(
        "public_bind = '{ip}'; api_bind = '{host}:4280'; api_tls_bind = '{host}:4443'; backhaul_bind = '{host}:4281'
        wireguard_bind = '{host}:0'; dns.bind = '{host}:5353'; dns.public_bind = '{host}:53'"
    )
}

#[test]
fn node_with_one_address_deploys() {
    for host in ["10.66.0.10", "[fd66::10]", "127.0.0.1"] {
        deploys_with(&bound_to(host), host);
    }
}

#[test]
fn node_with_all_addresses_deploys() {
    deploys_with(&format!("{}; advertise = '10.66.0.10'", bound_to("0.0.0.0")), "10.66.0.10");
    deploys_with(&format!("{}; advertise = 'fd66::10'", bound_to("[::]")), "[fd66::10]");
}

#[test]
fn node_whose_public_addresses_are_named_deploys() {
    deploys_with("public_bind = '::'; public_addresses = ['10.66.0.10', 'fd66::10']", "[fd66::10]");
    deploys_with(&format!("{}; advertise = '10.66.0.99'", bound_to("10.66.0.10")), "10.66.0.10");
    deploys_with("public_bind = '10.66.0.10'; public_addresses = ['10.66.0.99']", "10.66.0.10");
}
