//! Certificates from pebble, the test server of Let's Encrypt, which rejects about one nonce in twenty.
//! pebble resolves names with unbound, which forwards to pebble-challtestsrv for a customer's zone and to a
//! node for the cluster's own zone.
//!
//! pebble connects to the cluster through a proxy that distributes connections over the edges in turn, as
//! round-robin DNS would.

use std::fs::{self, File};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::{io, thread};

use serde_json::{Value, json};

use crate::support::cluster::json_string;
use crate::support::process::{ChildGuard, program, run};
use crate::support::{Cluster, Request, TIMEOUT, eventually, scale, skipped};

/// The HMAC key of the external account that pebble requires.
const EXTERNAL_ACCOUNT_KEY: &str = "c2tlaW4tcGViYmxlLWV4dGVybmFsLWFjY291bnQta2V5LTMyYnl0ZXM";
const NODES: [&str; 3] = ["iad-1", "lhr-1", "nrt-1"];

/// A TCP proxy that forwards each connection to the next edge in turn.
struct RoundRobinProxy {
    port: u16,
    connections: Arc<AtomicUsize>,
    /// Whether connections are closed at once, as a firewall would do.
    refusing: Arc<AtomicBool>,
}

impl RoundRobinProxy {
    fn start(edges: Vec<SocketAddr>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let connections = Arc::new(AtomicUsize::new(0));
        let refusing = Arc::new(AtomicBool::new(false));
        let counted = Arc::clone(&connections);
        let closed = Arc::clone(&refusing);
        thread::spawn(move || {
            for client in listener.incoming() {
                let edge = edges[counted.fetch_add(1, Ordering::SeqCst) % edges.len()];
                let Ok(client) = client else { return };
                if !closed.load(Ordering::SeqCst) {
                    thread::spawn(move || forward(client, edge));
                }
            }
        });
        Self { port, connections, refusing }
    }
}

/// Copies data in both directions until both are finished. A broken connection counts as finished.
fn forward(client: TcpStream, edge: SocketAddr) {
    let Ok(server) = TcpStream::connect(edge) else { return };
    let mut from = client.try_clone().unwrap();
    let mut to = server.try_clone().unwrap();
    let back = thread::spawn(move || {
        let mut from = server;
        let mut to = client;
        let _broken = io::copy(&mut from, &mut to);
        let _gone = to.shutdown(Shutdown::Write);
    });
    let _broken = io::copy(&mut from, &mut to);
    let _gone = to.shutdown(Shutdown::Write);
    let _ended = back.join();
}

/// Creates a self-signed certificate for pebble's own HTTPS server.
fn certify(dir: &Path) {
    let config = "[req]\ndistinguished_name = dn\nx509_extensions = ext\nprompt = no\n[dn]\nCN = pebble\n\
                  [ext]\nsubjectAltName = IP:127.0.0.1\nbasicConstraints = critical, CA:FALSE\n";
    fs::write(dir.join("openssl.cnf"), config).unwrap();
    let mut make = Command::new("openssl");
    make.current_dir(dir).args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]);
    make.args(["-nodes", "-days", "2", "-config", "openssl.cnf", "-keyout", "key.pem", "-out", "cert.pem"]);
    run(&mut make, TIMEOUT).expect_success();
}

/// Returns the configuration of unbound: the name servers of the customer's zone and of the cluster's zone,
/// and no cache.
fn unbound_config(dir: &Path, port: u16, customer_port: u16, cluster_port: u16) -> String {
    let zone = |name: &str, port: u16| {
        format!("forward-zone:\n  name: \"{name}\"\n  forward-addr: 127.0.0.1@{port}\n")
    };
    format!(
        "server:\n  directory: \"{0}\"\n  pidfile: \"{0}/unbound.pid\"\n  chroot: \"\"\n  username: \"\"\n  use-syslog: no\n  \
         interface: 127.0.0.1\n  port: {port}\n  do-ip6: no\n  do-not-query-localhost: no\n  module-config: \"iterator\"\n  \
         cache-max-ttl: 0\n  cache-max-negative-ttl: 0\n  local-zone: \"localhost.\" nodefault\n\
         remote-control:\n  control-enable: no\n{1}{2}",
        dir.display(),
        zone("example.org.", customer_port),
        zone("localhost.", cluster_port),
    )
}

struct AcmeSetup {
    cluster: Cluster,
    http: RoundRobinProxy,
    tls: RoundRobinProxy,
    /// The management address of pebble-challtestsrv.
    names: SocketAddr,
    servers: Vec<ChildGuard>,
    /// The directory with the servers' configurations.
    _directory: tempfile::TempDir,
}

impl AcmeSetup {
    fn new() -> Option<Self> {
        let programs = ["pebble", "pebble-challtestsrv", "unbound", "openssl"].map(program);
        let [Some(pebble), Some(names), Some(unbound), Some(_)] = programs else {
            skipped("Pebble", "pebble, pebble-challtestsrv, unbound or openssl is not installed");
            return None;
        };
        let dir = tempfile::tempdir().unwrap();
        certify(dir.path());
        let [directory, dns, customers, management] =
            [(); 4].map(|()| skein_testing::unused_address().port());
        let address = |port: u16| format!("127.0.0.1:{port}");
        let log = |name: &str| Stdio::from(File::create(dir.path().join(name)).unwrap());
        let mut server = Command::new(names);
        server.args(["-dns01", &address(customers), "-management", &address(management), "-defaultIPv6", ""]);
        server.args(["-http01", "", "-https01", "", "-tlsalpn01", ""]);
        let server = ChildGuard::start(server.stdout(log("names.log")).stderr(log("names.err")));

        let url = format!("https://{}/dir", address(directory));
        let root = dir.path().join("cert.pem");
        let root = root.to_str().unwrap();
        let cluster = Cluster::up(&[
            "--regions",
            "iad,lhr,nrt",
            "--acme-directory",
            &url,
            "--acme-eab-kid",
            "customer-7",
            "--acme-eab-hmac-key",
            EXTERNAL_ACCOUNT_KEY,
            "--acme-root",
            root,
            "--acme-resolver",
            &address(dns),
        ]);
        let cluster_dns: SocketAddr = json_string(&cluster.node("iad-1")["dns"]).parse().unwrap();
        fs::write(
            dir.path().join("unbound.conf"),
            unbound_config(dir.path(), dns, customers, cluster_dns.port()),
        )
        .unwrap();
        let mut resolver = Command::new(unbound);
        resolver.current_dir(dir.path()).args(["-d", "-c", "unbound.conf"]);
        let resolver = ChildGuard::start(resolver.stdout(log("unbound.log")).stderr(log("unbound.err")));
        eventually("unbound listens", TIMEOUT, || TcpStream::connect(address(dns)).map(drop));
        let edges = |port: &str| -> Vec<SocketAddr> {
            let edge = |node: &str| {
                let list =
                    cluster.skein_json(&["endpoint", "hello", "--port", port, "--node", node, "--json"]);
                json_string(&list[0]["connect"]).parse().unwrap()
            };
            NODES.iter().map(|node| edge(node)).collect()
        };
        let http = RoundRobinProxy::start(edges("80"));
        let tls = RoundRobinProxy::start(edges("443"));
        let config = json!({"pebble": {
            "listenAddress": address(directory), "managementListenAddress": null,
            "certificate": "cert.pem", "privateKey": "key.pem", "httpPort": http.port, "tlsPort": tls.port,
            "externalAccountBindingRequired": true, "externalAccountMACKeys": {"customer-7": EXTERNAL_ACCOUNT_KEY},
        }});
        fs::write(dir.path().join("pebble.json"), config.to_string()).unwrap();
        let mut authority = Command::new(pebble);
        authority.current_dir(dir.path()).args(["-config", "pebble.json", "-dnsserver", &address(dns)]);
        // Disable pebble's random delay before each validation. The rejected nonces stay enabled.
        authority.env("PEBBLE_VA_NOSLEEP", "1").env("PEBBLE_AUTHZREUSE", "0");
        let authority = ChildGuard::start(authority.stdout(log("pebble.log")).stderr(log("pebble.err")));
        eventually("pebble listens", TIMEOUT, || TcpStream::connect(address(directory)).map(drop));
        let names = address(management).parse().unwrap();
        Some(Self { cluster, http, tls, names, servers: vec![authority, resolver, server], _directory: dir })
    }

    /// Changes a record in the customer's zone.
    #[track_caller]
    fn record(&self, path: &str, body: &Value) {
        let reply = Request::new("POST", self.names, path).body(body.to_string()).reply();
        assert_eq!(reply.status, 200, "{path} {body}: {reply:?}");
    }

    #[track_caller]
    fn order(&self, host: &str) -> Value {
        let body = json!({ "hostname": host }).to_string();
        let reply = self.cluster.api("POST", "/v1/apps/hello/certificates/acme").body(body).reply();
        assert_eq!(reply.status, 201, "{reply:?}");
        reply.json()
    }

    /// Waits until all these names have a certificate.
    #[track_caller]
    fn await_active(&self, names: &[String]) {
        eventually("every name has a certificate", TIMEOUT * 4, || {
            let listed = self.cluster.skein_json(&["certs", "list", "-a", "hello", "--json"]);
            let is_missing = |name: &&String| {
                let mut listed = listed.as_array().unwrap().iter();
                !listed
                    .any(|certificate| certificate["hostname"] == **name && certificate["status"] == "active")
            };
            let missing: Vec<&String> = names.iter().filter(is_missing).collect();
            let Some(first) = missing.first() else { return Ok(()) };
            Err((missing.len(), self.cluster.skein_json(&["certs", "show", first, "-a", "hello", "--json"])))
        });
    }

    /// Returns the issuer of the certificate that an edge presents for a name, as openssl prints it.
    fn issuer(&self, node: &str, host: &str) -> String {
        let list = self.cluster.skein_json(&["endpoint", "hello", "--port", "443", "--node", node, "--json"]);
        let at = json_string(&list[0]["connect"]);
        let result =
            run(Command::new("openssl").args(["s_client", "-connect", &at, "-servername", host]), TIMEOUT);
        let issuer = result.stdout.lines().find(|line| line.starts_with("issuer="));
        issuer.unwrap_or_else(|| panic!("{node} {host}: {result:?}")).to_owned()
    }
}

#[test]
fn pebble_issues_certificates_by_tls_http_and_dns_challenge() {
    let Some(mut setup) = AcmeSetup::new() else { return };
    let count = if scale() > 1.0 { 100 } else { 10 };
    let names: Vec<String> = (0..count).map(|n| format!("n{n}.example.org")).collect();
    for name in &names {
        let certificate = setup.order(name);
        assert_eq!((&certificate["hostname"], &certificate["acme_requested"]), (&json!(name), &json!(true)));
    }
    setup.await_active(&names);
    eventually("each order has a trace", TIMEOUT, || {
        let traces = setup.cluster.skein(&["traces", "--kind", "certificate", "-n", "1000"]).expect_success();
        if names.iter().all(|name| traces.contains(name)) { Ok(()) } else { Err(traces) }
    });
    assert!(setup.tls.connections.load(Ordering::SeqCst) >= count, "each name was validated by a handshake");
    assert_eq!(setup.http.connections.load(Ordering::SeqCst), 0);

    // When the CA cannot connect to port 443, the challenge is answered on port 80, even if the app
    // redirects port 80 to HTTPS.
    setup.tls.refusing.store(true, Ordering::SeqCst);
    setup.order("plain.example.org");
    setup.await_active(&["plain.example.org".into()]);
    assert!(setup.http.connections.load(Ordering::SeqCst) > 0);

    // For a wildcard, the owner of the name delegates the DNS challenge to the cluster's name servers once.
    let wildcard = setup.order("*.wild.example.org");
    let delegation = &wildcard["dns_requirements"]["acme_challenge"];
    assert_eq!(delegation["name"], "_acme-challenge.wild.example.org");
    let target = format!("{}.", json_string(&delegation["target"]));
    setup.record("/set-cname", &json!({"host": "_acme-challenge.wild.example.org.", "target": target}));
    setup.cluster.skein_json(&["certs", "check", "*.wild.example.org", "-a", "hello", "--json"]);
    setup.await_active(&["*.wild.example.org".into()]);
    for node in NODES {
        for name in ["n0.example.org", "plain.example.org", "any.wild.example.org"] {
            let issuer = setup.issuer(node, name);
            assert!(issuer.contains("Pebble Intermediate CA"), "{node} {name}: {issuer}");
        }
    }

    // A missing DNS record is reported, with the record to add.
    setup.record("/add-a", &json!({"host": "away.example.org.", "addresses": ["192.0.2.1"]}));
    let id = json_string(&setup.order("away.example.org")["dns_requirements"]["ownership"]["app_value"]);
    let checked = setup.cluster.skein_json(&["certs", "check", "away.example.org", "-a", "hello", "--json"]);
    assert_eq!(checked["dns_records"]["a"], json!(["192.0.2.1"]));
    let error = &checked["validation_errors"][0];
    assert_eq!(error["code"], "ownership_missing", "{checked}");
    let expected_record = format!("_fly-ownership.away.example.org TXT \"{id}\"");
    assert!(json_string(&error["remediation"]).contains(&expected_record), "{error}");

    // Handshakes still succeed when the CA and the name server are stopped.
    setup.servers.clear();
    for turn in 0..10 {
        for node in NODES {
            let issuer = setup.issuer(node, &names[turn % names.len()]);
            assert!(issuer.contains("Pebble"), "{node}: {issuer}");
        }
    }
}
