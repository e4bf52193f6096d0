//! Tests of TLS with the cluster's own certificate authority and with imported certificates.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use rustls::{ClientConfig, HandshakeKind};

use crate::support::Cluster;
use crate::support::cluster::json_string;
use crate::support::tls::{client_trusting, send_over_tls, shared_endpoint};

/// Returns the address that is mapped to port 443 of the shared address at a node.
#[track_caller]
fn edge(cluster: &Cluster, node: &str) -> SocketAddr {
    shared_endpoint(cluster, "hello", "443", node)
}

/// Sends `GET /` for a host. Returns the answer and the kind of the TLS handshake.
fn get(edge: SocketAddr, host: &str, config: &Arc<ClientConfig>) -> std::io::Result<(String, HandshakeKind)> {
    send_over_tls(edge, host, &format!("GET / HTTP/1.1\r\nhost: {host}\r\n"), config)
}

#[test]
fn every_edge_has_a_trusted_certificate_and_resumes_sessions() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let config = client_trusting(Path::new(&json_string(&cluster.up_output["ca"])));
    for (node, kind) in [("iad-1", HandshakeKind::Full), ("lhr-1", HandshakeKind::Resumed)] {
        let (answer, handshake) = get(edge(&cluster, node), "hello.localhost", &config).unwrap();
        assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
        assert!(answer.contains(&format!("\"edge_region\":\"{}\"", &node[..3])), "{answer}");
        assert_eq!(handshake, kind, "at {node}");
    }
    let refused = get(edge(&cluster, "iad-1"), "nobody.localhost", &config).unwrap_err().to_string();
    assert!(refused.contains("UnrecognisedName"), "{refused}");

    // The node that created the cluster and leads its cluster store is stopped. The other edge needs no other node
    // for a handshake.
    let far = edge(&cluster, "lhr-1");
    cluster.kill("iad-1");
    let new_client = client_trusting(Path::new(&json_string(&cluster.up_output["ca"])));
    let (answer, handshake) = get(far, "hello.localhost", &new_client).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
    assert_eq!(handshake, HandshakeKind::Full);
}

#[test]
fn imported_certificate_is_served_at_every_edge_until_removed() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/src/certificates/import/testdata");
    let file = |name: &str| format!("{directory}/{name}");
    let import = |host: &str, fullchain: &str, key: &str| {
        let fullchain = file(fullchain);
        let key = file(key);
        cluster.skein(&[
            "certs",
            "import",
            host,
            "-a",
            "hello",
            "--fullchain",
            &fullchain,
            "--private-key",
            &key,
        ])
    };
    for (host, fullchain, key, error) in [
        ("rsa.example.org", "rsa.pem", "ec.key", "does not belong to the certificate"),
        (
            "www.example.org",
            "rsa.pem",
            "rsa.key",
            "is not for www.example.org: its names are rsa.example.org",
        ),
        ("ec.example.org", "ec.pem", "encrypted-pkcs8.key", "is encrypted"),
        ("ec.example.org", "ec.key", "ec.key", "holds no certificate"),
        ("other.localhost", "rsa.pem", "rsa.key", "is not for other.localhost"),
    ] {
        let refused = import(host, fullchain, key).refused();
        assert!(refused.contains(error), "{refused}");
    }
    let imported = import("RSA.example.org", "rsa.pem", "rsa.key");
    assert!(imported.stderr.contains("TLS 1.3 only"), "{imported:?}");
    let listed = cluster.skein_json(&["certs", "list", "-a", "hello", "--json"]);
    assert_eq!((&listed[0]["hostname"], &listed[0]["status"]), (&"rsa.example.org".into(), &"active".into()));
    let details = cluster.skein_json(&["certs", "show", "rsa.example.org", "-a", "hello", "--json"]);
    assert_eq!(details["certificates"][0]["issued"][0]["type"], "rsa");
    assert_eq!(details["dns_requirements"]["cname"], "hello.localhost");

    let config = client_trusting(Path::new(&file("rsa.pem")));
    for node in ["iad-1", "lhr-1"] {
        let (answer, _) = get(edge(&cluster, node), "rsa.example.org", &config).unwrap();
        assert!(answer.starts_with("HTTP/1.1 200 OK"), "{node}: {answer}");
    }
    cluster.skein(&["certs", "remove", "rsa.example.org", "-a", "hello"]).expect_success();
    for node in ["iad-1", "lhr-1"] {
        assert!(
            get(edge(&cluster, node), "rsa.example.org", &config).is_err(),
            "{node} has no certificate for the name"
        );
    }
}

#[test]
fn import_after_a_failed_order_says_that_it_is_served_and_how_to_end_the_order() {
    let cluster = Cluster::up(&["--regions", "iad"]);
    let certs = |command: &str, options: &[&str]| {
        let result =
            cluster.skein(&[&["certs", command, "rsa.example.org", "-a", "hello"], options].concat());
        assert!(result.status.success(), "{result:?}");
        result
    };
    certs("add", &[]);
    let failed = certs("check", &[]);
    assert!(failed.stderr.contains("next: "), "{failed:?}");

    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/src/certificates/import/testdata");
    let fullchain = format!("{directory}/rsa.pem");
    let key = format!("{directory}/rsa.key");
    let files = ["--fullchain", &fullchain, "--private-key", &key];
    let imported = certs("import", &files);
    assert!(!imported.stderr.contains("next: "), "{imported:?}");
    assert!(imported.stderr.contains("the imported certificate is served"), "{imported:?}");
    assert!(imported.stderr.contains("`skein certs remove rsa.example.org -a hello --acme`"), "{imported:?}");

    // Someone who still wants the ordered certificate needs the reason.
    let shown = certs("show", &[]);
    assert!(shown.stderr.contains("next: "), "{shown:?}");
    let as_json = certs("import", &[&files[..], &["--json"]].concat());
    assert!(as_json.stdout.contains("remediation"), "{as_json:?}");

    certs("remove", &["--acme"]);
    let shown = certs("show", &[]);
    assert!(shown.stdout.contains("active") && !shown.stderr.contains("next: "), "{shown:?}");
}

#[test]
fn international_host_name_gets_the_form_that_browsers_send() {
    let cluster = Cluster::shared(&["--regions", "iad,lhr"]);
    cluster.skein(&["apps", "create", "books"]).expect_success();
    let certs =
        |command: &str, name: &str| cluster.skein_json(&["certs", command, name, "-a", "books", "--json"]);
    assert_eq!(certs("add", "Bücher.example.")["hostname"], "xn--bcher-kva.example");
    assert_eq!(certs("show", "bu\u{308}cher。example")["hostname"], "xn--bcher-kva.example");
    let refused = cluster.skein(&["certs", "add", "bü cher.example", "-a", "books"]).refused();
    assert!(refused.contains("host name"), "{refused}");
}
