//! Databases, DNS and SSH on three servers with one address each, one of them behind NAT.

use std::fs;

use serde_json::json;

use crate::support::images::{Layer, Layout};
use crate::support::postgres::add_postgres;
use crate::support::rig::BASE_DOMAIN;
use crate::world::{ACME, Server, World};

const ALL: &str = "10.66.0.10, 10.66.0.20, 10.66.0.30";
const UNBOUND: &str = "server:\ninterface: 0.0.0.0\naccess-control: 0.0.0.0/0 allow\nusername: ''\nchroot: ''\n\
    directory: /\npidfile: ''\nmodule-config: iterator\nlocal-zone: . static\nlocal-data: 'zone.example. A 192.0.2.7'\n";
const SSHD: &str = "mkdir -p /run/sshd; echo sshd:x:9:9::/:/bin/false >> /etc/passwd; chmod 600 /id; \
    exec /usr/sbin/sshd -De -f /dev/null -h /id -p 2222 -o AuthorizedKeysFile=/id.pub -o StrictModes=no";
const HEADERS: &str = "#!/bin/sh\necho; echo $HTTP_X_FORWARDED_FOR";

#[test]
fn every_kind_of_service_is_reached_through_every_server() {
    require!(root);
    require!("sshd", "ssh", "sudo", "nft", "dig", "psql", "unbound", "pebble", "busybox");
    let world = World::new();
    let servers = set_up(&world);
    databases_share_a_port(&world, &servers);
    claimed_ports_open_only_on_request(&world, &servers);
    some_ports_are_refused(&world, &servers);
    machines_reach_apps_and_no_service_of_their_server(&world);
    pool_gives_a_dedicated_address(&world, &servers);
    claims_follow_a_new_address(&world, &servers[1]);
}

pub(crate) fn set_up(world: &World) -> [Server; 3] {
    let servers = [world.server(10), world.server(20), world.server_behind_nat(30)];
    world.start_authority();
    world.run(&format!("skein server init root@10.66.0.10 --region iad --domain {BASE_DOMAIN} {ACME}"));
    world.run("skein server add root@10.66.0.20 --region lhr");
    world.run("skein server add root@10.66.0.30 --region syd");
    add_postgres(&world.laptop, "1");
    let key = |name: &str| fs::read(world.laptop.path("/root/.ssh").join(name)).unwrap();
    let layer = Layer::busybox()
        .installed(&["/usr/sbin/unbound", "/usr/sbin/sshd", "/usr/lib/openssh"])
        .file("unbound.conf", UNBOUND)
        .file("id", key("id"))
        .file("id.pub", key("id.pub"))
        .directory("www")
        .directory("www/cgi-bin")
        .program("www/cgi-bin/from", HEADERS)
        .bytes();
    let mut images = Layout::new(world.laptop.path("/root/tools"));
    for (tag, script) in [
        ("dns", "exec /usr/sbin/unbound -dc /unbound.conf"),
        ("ssh", SSHD),
        ("web", "exec httpd -f -p 8080 -h /www"),
    ] {
        images.add(tag, json!({"Cmd": ["sh", "-c", script]}), &[&layer]);
    }
    servers
}

fn service(protocol: &str, port: u16, internal: u16, handlers: &[&str]) -> String {
    format!(
        "[[services]]\nprotocol = '{protocol}'\ninternal_port = {internal}\nports = [{{port = {port}, handlers = {handlers:?}}}]\n"
    )
}

/// Writes the `fly.toml` of an app, and returns the command that deploys it.
fn deploy(world: &World, app: &str, image: &str, services: &str) -> String {
    let file = format!("/srv/{app}/fly.toml");
    world.laptop.write(&file, format!("app = '{app}'\nprimary_region = 'syd'\nkill_signal = 'SIGKILL'\nbuild.image = 'oci:/root/{image}'\n{services}"));
    world.set_dns(&format!("{app}.{BASE_DOMAIN}"), &Vec::from_iter(ALL.split(", ")));
    format!("skein deploy -c {file}")
}

fn databases_share_a_port(world: &World, servers: &[Server; 3]) {
    let psql = |app: &str, ip: &str, sql: &str| {
        format!(
            "psql 'host={app}.{BASE_DOMAIN} hostaddr={ip} user=postgres sslmode=verify-full sslrootcert=/root/ca.pem' -Atc \"{sql}\""
        )
    };
    for app in ["orders", "users"] {
        let allocate = format!("skein ips allocate-v4 --shared -a {app}");
        world.prints(
            &deploy(world, app, "postgres:1", &service("tcp", 5432, 5432, &["pg_tls"])),
            &["warning", &allocate],
        );
        world.refused(&psql(app, "10.66.0.10", "select 1"), &["connection to server"]);
        world.prints(&allocate, &[&format!("clients reach 5432/tcp at {ALL}, as {app}.")]);
        world.laptop.until(&psql(app, "10.66.0.10", &format!("create table own as select '{app}'")));
    }
    for server in servers {
        for app in ["orders", "users"] {
            assert_eq!(world.run(&psql(app, &server.ip, "table own")).trim(), app);
        }
    }
}

fn claimed_ports_open_only_on_request(world: &World, servers: &[Server; 3]) {
    // A local resolver has the port on loopback, as on Ubuntu.
    servers[0].host.write("/root/unbound.conf", UNBOUND.replace("0.0.0.0\n", "127.0.0.53\n"));
    servers[0].host.daemon("resolver", "unbound -dc /root/unbound.conf");
    servers[0].host.until("dig @127.0.0.53 zone.example");
    let dns = service("udp", 53, 53, &[]) + &service("tcp", 53, 53, &[]);
    world.prints(
        &deploy(world, "names", "tools:dns", &dns),
        &["no client reaches the port 53/udp", "skein ips allocate-v4 -a names"],
    );
    world.refused("dig +tries=1 @10.66.0.10 zone.example", &["refused"]);
    world.prints(
        "skein ips allocate-v4 -a names",
        &["53/tcp,53/udp", &format!("clients reach 53/udp at {ALL}")],
    );
    world.run(&deploy(world, "shell", "tools:ssh", &service("tcp", 2222, 2222, &[])));
    world.run("skein ips allocate-v4 -a shell");
    for Server { ip, .. } in servers {
        for transport in ["+notcp", "+tcp"] {
            assert_eq!(
                world.run(&format!("dig +short +tries=1 {transport} @{ip} zone.example")),
                "192.0.2.7\n"
            );
        }
        world.prints(&format!("ssh -p 2222 root@{ip} ls /"), &["unbound.conf"]);
    }
    world.prints("skein ips release 10.66.0.20 -a shell", &["no longer reach 2222/tcp of shell"]);
    world.laptop.until("ssh -p 2222 root@10.66.0.30 true 2>&1 | grep refused");
}

fn some_ports_are_refused(world: &World, servers: &[Server; 3]) {
    servers[2].host.daemon("other", "busybox httpd -f -p 2200");
    let deploy_rival = |port| {
        world.run(&format!(
            "{} --strategy immediate",
            deploy(world, "rival", "tools:web", &service("tcp", port, 8080, &[]))
        ))
    };
    for (port, reason) in [
        (53, "another app has the port 53/tcp"),
        (5432, "apps share the port 5432/tcp by host name"),
        (22, "kept for SSH"),
        (443, "kept for the TLS of all apps"),
        (4443, "kept for the API"),
        (2200, "syd-1 can't open the port 2200/tcp: another program has it"),
    ] {
        deploy_rival(port);
        world.refused("skein ips allocate-v4 -a rival", &[reason, "skein ips pool add"]);
    }
    deploy_rival(2222);
    let race = r#"skein context ca > /root/api.pem; token=$(skein tokens create --operator 2>/dev/null)
        claim() { curl -s --cacert /root/api.pem -H "authorization: Bearer $token" --json '{"type": "v4"}' \
            -o /dev/null -w '%{http_code}\n' https://$1:4443/v1/apps/$2/ip_assignments; }
        { claim 10.66.0.20 shell & claim 10.66.0.30 rival & wait; } | sort"#;
    assert_eq!(world.run(race), "200\n409\n");
}

fn machines_reach_apps_and_no_service_of_their_server(world: &World) {
    let deployed = world.run(&deploy(world, "web", "tools:web", "http_service.internal_port = 8080"));
    let listed = world.run("skein ips allocate-v6 -a web; skein ips list -a web --json; skein certs setup web.apps.example.net -a web");
    for text in [deployed, listed] {
        assert!(
            text.contains("10.66.0.30") && !text.contains("203.0.113") && !text.contains("2001:db8"),
            "{text}"
        );
    }
    assert_eq!(world.run(&get("10.66.0.30")), "10.66.0.100, 10.66.0.30\n");
    let inside = |command: &str| format!("skein ssh console -a names -C \"{command}\"");
    world.prints(&inside("wget -qO- http://web.apps.example.net/cgi-bin/from"), &["fdaa:", ", 10.66.0.30"]);
    world.prints(&inside("nslookup -type=a zone.example 10.66.0.30"), &["192.0.2.7"]);
    for service in ["10.66.0.30:22", "10.66.0.30:2200", "172.31.30.5:2200"] {
        world.refused(&inside(&format!("wget -qO- http://{service}/")), &["can't connect"]);
    }
    let address = world.laptop.json("skein machines list -a web --json")[0]["private_ip"].clone();
    let other = format!("[{}beef]", address.as_str().unwrap().trim_end_matches('2'));
    world.run(&inside(&format!("wget -qO- http://{other}:8080/cgi-bin/from")));
}

fn get(ip: &str) -> String {
    format!("curl -sSf -m 10 -H 'host: web.{BASE_DOMAIN}' http://{ip}/cgi-bin/from")
}

fn pool_gives_a_dedicated_address(world: &World, servers: &[Server; 3]) {
    world.run("skein ips allocate-v4 -a web; skein ips release 10.66.0.10 -a web");
    world.run(&get("10.66.0.10"));

    let add = "skein ips pool add 10.77.0.8";
    world.refused(add, &["no server accepts", "ip route add local 10.77.0.8/32 dev lo"]);
    servers[1].host.sh("ip route add local 10.77.0.8 dev lo").expect_success();
    world.prints(add, &["lhr-1", "this host does not reach 10.77.0.8"]);
    assert!(!world.run(&format!("ip route add 10.77.0.8 via 10.66.0.20; {add}")).contains("warning"));
    world.refused("skein ips pool add 10.77.0.0/24", &["overlaps with the pool 10.77.0.8/32"]);
    world.refused("skein ips pool add 10.66.0.0/24", &["10.66.0.10, which a server uses"]);
    world.prints("skein ips allocate-v4 -a web", &["DNS record with 10.77.0.8"]);
    world.refused("skein ips allocate-v4 -a names", &["--claim"]);
    world.refused("skein ips pool remove 10.77.0.8", &["app web has the address"]);
    world.prints("skein ips release 10.66.0.10 -a web", &[&format!("{ALL} no longer reach 443/tcp of web")]);
    assert_eq!(world.run(&get("10.77.0.8")), "10.66.0.100, 10.77.0.8\n");
    world.prints(
        "skein ips release 10.77.0.8 -a web; skein ips pool remove 10.77.0.8",
        &["web has no public address now"],
    );
    assert_eq!(world.laptop.json("skein ips pool list --json"), json!([]));
}

fn claims_follow_a_new_address(world: &World, lhr: &Server) {
    lhr.host.sh("printf '[addresses]\\nv4 = [\"10.77.1.0/28\"]\\n' >> /etc/skein/node.toml").expect_success();
    lhr.host.sh("ip addr flush dev eth0; ip addr add 10.66.0.25/24 dev eth0").expect_success();
    world.run("skein server add root@10.66.0.25 --region lhr");
    for transport in ["+notcp", "+tcp"] {
        world
            .laptop
            .until(&format!("dig +short +time=1 {transport} @10.66.0.25 zone.example | grep -x 192.0.2.7"));
    }
    assert!(!world.laptop.until("skein ips list -a names | grep -C 3 10.66.0.25").contains("10.66.0.20"));
    world.prints("skein node check", &["node.toml of lhr-1", "skein ips pool add 10.77.1.0/28"]);
}
