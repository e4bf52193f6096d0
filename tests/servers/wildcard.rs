//! How many certificates the apps of one server need, with and without a wildcard.

use crate::support::rig::BASE_DOMAIN;
use crate::world::{ACME, World};

/// A resolver for which the base domain is delegated to the server.
const UNBOUND: &str = "server:\ninterface: 0.0.0.0\naccess-control: 0.0.0.0/0 allow\nusername: ''\nchroot: ''\n\
    pidfile: ''\nmodule-config: iterator\ncache-max-ttl: 0\ninfra-host-ttl: 0\n\
    forward-zone:\nname: .\nforward-addr: 10.66.0.10\n";

fn init(world: &World, options: &str) {
    world.run(&format!(
        "skein server init root@10.66.0.10 --region iad --domain {BASE_DOMAIN} {ACME} {options}"
    ));
    world.write_shop("");
}

fn issued(world: &World) -> usize {
    world.internet.sh("cat /var/log/pebble").expect_success().matches("Issued certificate").count()
}

fn get(app: &str, authority: &str) -> String {
    format!(
        "curl -sSf --cacert /root/{authority}.pem --connect-to ::10.66.0.10: https://{app}.{BASE_DOMAIN}/"
    )
}

#[test]
fn name_server_orders_one_certificate_for_all_apps() {
    require!(root);
    require!("sshd", "ssh", "sudo", "pebble", "unbound", "busybox");
    let world = World::new();
    let _server = world.server(10);
    world.internet.write("/root/unbound.conf", UNBOUND);
    world.start_authority_with("unbound -dc /root/unbound.conf");
    init(&world, "--name-server");
    world.laptop.until("skein certs check '*.apps.example.net' | grep active");
    for app in ["shop", "blog"] {
        world.run(&format!("skein deploy -a {app}; {}", get(app, "ca")));
        world.prints(&format!("skein certs list -a {app}"), &["active"]);
    }
    assert_eq!(issued(&world), 1);
}

#[test]
fn app_orders_its_certificate_once_until_a_wildcard_is_imported() {
    require!(root);
    require!("sshd", "ssh", "sudo", "pebble", "openssl", "busybox");
    let world = World::new();
    let _server = world.server(10);
    world.start_authority();
    init(&world, "");
    for app in ["shop", "blog"] {
        world.set_dns(&format!("{app}.{BASE_DOMAIN}"), &["10.66.0.10"]);
    }
    world.run("skein apps create shop; skein ips allocate-v4 --shared; skein machines run --image skein/hello --port 443:8080/tcp:tls:http");
    world.laptop.until(&get("shop", "ca"));
    world.run(&format!("skein apps destroy shop --yes; skein deploy; {}", get("shop", "ca")));
    assert_eq!(issued(&world), 1);

    world.refused("skein certs add '*.example.org'", &["name server", "skein certs import"]);
    assert!(
        !world
            .run("skein certs add www.example.org; skein certs setup www.example.org")
            .contains("_acme-challenge")
    );
    world.run(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=all -keyout /root/all.key \
         -out /root/all.pem -addext 'subjectAltName=DNS:*.apps.example.net' -addext basicConstraints=CA:FALSE",
    );
    world.run("cd /root; skein certs import '*.Apps.example.net' --fullchain all.pem --private-key all.key");
    world.run(&format!("skein deploy -a blog; {}", get("blog", "all")));
    assert_eq!(issued(&world), 1);

    world.run("skein certs remove '*.apps.example.net'");
    world.laptop.until(&get("blog", "ca"));
}
