//! How many certificates the apps of one server need, with and without a wildcard, and which ports may use that.

use serde_json::json;

use crate::support::images::{Layer, Layout};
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
    require!("sshd", "ssh", "sudo", "pebble", "unbound", "busybox", "nginx");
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

    write_http2_app(&world);
    world.run("cd /srv/rpc; skein deploy; skein ips allocate-v4 --shared");
    assert!(world.laptop.until(&get("rpc", "ca")).contains("answered by rpc"));
    assert_eq!(issued(&world), 2, "an app that gets HTTP/2 itself has its own");
}

/// Writes the app `rpc`, whose port 443 passes HTTP/2 to nginx. Its first page sends a browser on to the shop.
fn write_http2_app(world: &World) {
    let nginx = format!(
        r#"daemon off; master_process off; user root root; pid /nginx.pid; events {{}}
        http {{
          log_format seen "got $host $http_cookie"; access_log /dev/stdout seen; default_type text/html;
          client_body_temp_path /t; proxy_temp_path /t; fastcgi_temp_path /t; uwsgi_temp_path /t; scgi_temp_path /t;
          server {{ listen 8080 http2; return 200 'answered by rpc <script>
            if (location.host.startsWith("rpc")) location = "https://shop.{BASE_DOMAIN}/"</script>'; }}
        }}"#
    );
    let layer = Layer::busybox().installed(&["/usr/sbin/nginx"]).file("nginx.conf", nginx).bytes();
    let start = "echo root:x:0:0::/:/bin/sh >> /etc/passwd; echo root:x:0: >> /etc/group; \
        exec /usr/sbin/nginx -e stderr -c /nginx.conf";
    Layout::new(world.laptop.path("/srv/rpc/image")).add("1", json!({"Cmd": ["sh", "-c", start]}), &[&layer]);
    world.laptop.write(
        "/srv/rpc/fly.toml",
        "app = 'rpc'\nprimary_region = 'iad'\nbuild.image = 'oci:/srv/rpc/image:1'\n[[services]]\ninternal_port = 8080\n\
         protocol = 'tcp'\nports = [{port = 443, handlers = ['tls'], tls_options = {alpn = ['h2']}}]\n",
    );
}

#[test]
fn chromium_sends_no_request_for_one_app_over_its_connection_to_another() {
    require!(root);
    require!("sshd", "ssh", "sudo", "openssl", "busybox", "nginx", "chromium");
    let world = World::new();
    let server = world.server(10);
    world.init(&server);
    world.write_shop("");
    write_http2_app(&world);
    let key = world.run(
        "cd /root; openssl genpkey -quiet -algorithm ec -pkeyopt ec_paramgen_curve:P-256 -out key.pem
        openssl pkey -in key.pem -pubout -outform der | openssl dgst -sha256 -binary | base64",
    );
    let import = |name: &str, app: &str| {
        world.run(&format!(
            "cd /root; openssl req -x509 -key key.pem -subj /CN=apps -out cert.pem -addext 'subjectAltName=DNS:{name}' \
             -addext basicConstraints=CA:FALSE; skein certs import '{name}' {app} --fullchain cert.pem --private-key key.pem"
        ))
    };
    let browse = || {
        let command = format!(
            "chromium --headless --no-sandbox --disable-gpu --disable-dev-shm-usage --disable-background-networking \
             --password-store=basic --user-data-dir=$(mktemp -d) --ignore-certificate-errors-spki-list={} \
             --host-resolver-rules='MAP *.{BASE_DOMAIN} 10.66.0.10, MAP * ~NOTFOUND' --virtual-time-budget=5000 \
             --dump-dom https://rpc.{BASE_DOMAIN}/",
            key.trim()
        );
        world.laptop.sh(&command).stdout
    };
    import(&format!("*.{BASE_DOMAIN}"), "");
    world.run("skein deploy --env GREETING=from-the-shop");
    world.run("skein orgs create acme; skein apps create rpc -o acme; cd /srv/rpc; skein deploy");

    world.prints("skein ips allocate-v4 --shared -a rpc", &["passes HTTP/2", "skein certs import"]);
    let page = browse();
    assert!(!page.contains("answered by rpc") && !page.contains("from-the-shop"), "{page}");

    import(&format!("rpc.{BASE_DOMAIN}"), "-a rpc");
    let page = browse();
    assert!(page.contains("from-the-shop"), "{page}");
    let log = world.laptop.until("skein logs -a rpc --no-tail | grep 'got '");
    assert!(log.contains("got rpc.") && !log.contains("got shop."), "{log}");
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

#[test]
fn address_records_suffice_except_for_a_tenant_beside_others_and_a_name_of_another_app() {
    require!(root);
    require!("sshd", "ssh", "sudo", "pebble", "openssl", "busybox", "jq");
    let world = World::new();
    let _server = world.server(10);
    world.start_authority();
    init(&world, "");
    for host in ["example.org", "example.com", &format!("shop.{BASE_DOMAIN}")] {
        world.set_dns(host, &["10.66.0.10"]);
    }
    world.run("skein deploy; skein machines list | grep $(skein machines list -a shop --json | jq -er '.[0].private_ip')");
    let token = world.laptop.sh("skein tokens create org").expect_success();
    let as_tenant = |command: &str| {
        let login = format!("SKEIN_API_URL=http://127.0.0.1:4280 SKEIN_API_TOKEN={}", token.trim());
        format!("ssh root@10.66.0.10 {login} skein {command} -a shop")
    };
    world.prints(&as_tenant("certs add example.org"), &["set these DNS records", "10.66.0.10"]);
    world.laptop.until("curl -sSf --cacert /root/ca.pem https://example.org/");

    world.run("skein orgs create other; skein apps create blog; skein ips allocate-v4 --shared -a blog");
    world.refused("skein certs add example.org -a blog", &["belongs to another app"]);
    world.run(&as_tenant("certs add example.com"));
    world.prints(&as_tenant("certs check example.com"), &["ownership_missing"]);
    world.run("skein certs add example.com; skein certs check example.com");
    world.laptop.until("curl -sSf --cacert /root/ca.pem https://example.com/");
}
