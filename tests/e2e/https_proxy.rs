//! A server that reaches the outside only through a proxy.

use std::fs;

use crate::support::rig::Rig;
use crate::support::{TIMEOUT, eventually};

/// Logs each request, and refuses it.
const PROXY: &str = "import socket
server = socket.create_server(('', 3128))
print('listening', flush=True)
while True:
    with server.accept()[0] as client:
        print(client.recv(9999).decode(), flush=True)
        client.send(b'HTTP/1.1 403 Forbidden\\r\\n\\r\\n')";

#[test]
fn stores_registries_acme_and_collectors_take_the_proxy_and_an_organization_is_checked_first() {
    require!(root);
    require!("python3");
    let rig = Rig::new();
    let gateway = rig.host("gateway", 1);
    gateway.write("/root/proxy.py", PROXY);
    gateway.daemon("proxy", "python3 /root/proxy.py");
    gateway.until("grep listening /var/log/proxy");
    let server = rig.host("iad", 10);
    server.write(
        "/root/profile",
        "HTTPS_PROXY=http://10.66.0.1:3128 NO_PROXY=10.66.0.1 OTEL_EXPORTER_OTLP_ENDPOINT=https://collector.example\n\
         OTEL_TRACES_SAMPLER=always_on AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY=secret\n\
         SKEIN_API_URL=http://127.0.0.1:4280 SKEIN_API_TOKEN=$(cat /var/lib/skein/operator.token 2>/dev/null || :)",
    );
    server.configure(
        "bootstrap = true\nbase_domain = 'apps.example.net'",
        "acme.directory = 'https://acme.example/dir'\nacme.app_certificates = true\n\
         dns.public_bind = '127.0.0.1:9'\npublic_addresses = ['OWN_IP']",
    );
    server.start_node();
    server.sh("skein orgs create acme; skein apps create shop -o acme").expect_success();
    let pull = |host: &str| format!("skein machines run -a shop --image {host}/shop:1");
    let as_organization = |host| format!("SKEIN_API_TOKEN=$(skein tokens create -o acme) {}", pull(host));
    let store = |host: &str| format!("AWS_ENDPOINT_URL=https://{host} skein backup setup --to s3://bucket");

    for script in [pull("registry.example"), store("bucket.example"), as_organization("10.66.0.77")] {
        let error = server.sh(&script).refused();
        assert!(error.contains("HTTPS_PROXY"), "{error}");
    }
    let error = server.sh(&as_organization("10.66.0.10:5000")).refused();
    assert!(error.contains("an organization can't pull"), "{error}");
    server.sh(&store("10.66.0.1:9")).refused();
    server.write(
        "/root/fly.toml",
        "app = 'shop'\nbuild.image = 'skein/hello'\nhttp_service.internal_port = 8080",
    );
    server.daemon("deploy", "skein deploy -c /root/fly.toml");
    server.until("curl -f -H 'host: shop.apps.example.net' http://10.66.0.10/");

    eventually("the proxy was asked for these and no others", TIMEOUT * 2, || {
        let log = fs::read_to_string(gateway.path("/var/log/proxy")).unwrap();
        let mut hosts =
            Vec::from_iter(log.lines().filter_map(|line| line.strip_prefix("CONNECT ")?.split(':').next()));
        hosts.sort_unstable();
        hosts.dedup();
        let expected =
            ["10.66.0.77", "acme.example", "bucket.example", "collector.example", "registry.example"];
        if hosts == expected { Ok(()) } else { Err(hosts.join(" ")) }
    });
}
