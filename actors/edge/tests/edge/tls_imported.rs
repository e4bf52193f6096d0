//! Custom host names and imported certificates.

use std::net::SocketAddr;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::version::{TLS12, TLS13};
use skein_clock as clock;
use skein_cluster::certificates::{ClusterCertificates, RootCa, import};
use skein_cluster::identity::DataKey;
use skein_model::AppId;
use skein_model::domain::Proof;
use skein_model::facts::{Certificate, Command};

use crate::backend::{Server, send_raw, text};
use crate::cluster::{TestCluster, eventually, handshake_errors};
use crate::tls::{TLS_1_2_AND_1_3, client_trusting, connect_tls, get_response};

const SERVICE: &str = r#"{"internal_port":8080,"concurrency":{"type":"requests"},"ports":[
    {"port":80,"handlers":["http"]},{"port":443,"handlers":["tls","http"]}]}"#;

const KEY: [u8; 32] = [7; 32];

struct ImportSetup {
    cluster: TestCluster,
    /// The apps `hello` and `other`.
    apps: [AppId; 2],
    server: Server,
}

/// Creates a self-signed certificate for `names`: the chain, the key, and the certificate that a
/// client has to trust.
fn generate_certificate(names: &[&str]) -> (String, String, CertificateDer<'static>) {
    let key = rcgen::KeyPair::generate().unwrap();
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let certificate = rcgen::CertificateParams::new(names).unwrap().self_signed(&key).unwrap();
    (certificate.pem(), key.serialize_pem(), certificate.der().clone())
}

impl ImportSetup {
    async fn new() -> Self {
        let server = Server::with_handler(|_| text(200, "hello")).await;
        let mut cluster = TestCluster::with(&["iad"], |config| {
            config.certificates = Some(Arc::new(ClusterCertificates::new(DataKey::from_bytes(KEY))));
        });
        let authority = RootCa::generate("localhost").unwrap().seal(&DataKey::from_bytes(KEY));
        cluster.apply(Command::CreateAppAuthority { authority });
        let apps = ["hello", "other"].map(|name| {
            let app = cluster.app(name);
            cluster.machine(0, app, server.address, SERVICE);
            app
        });
        cluster.publish();
        Self { cluster, apps, server }
    }

    fn store_certificate(&mut self, app: usize, certificate: Certificate) {
        let app = self.apps[app];
        let name = certificate.host.clone();
        self.cluster.apply(Command::PutCertificate { app, certificate });
        self.cluster.apply(Command::ProveHostname { app, name, proof: Proof::Text });
        self.cluster.publish();
    }

    /// Imports a certificate for an app, and returns the certificate that a client has to trust.
    fn import(&mut self, app: usize, host: &str, names: &[&str]) -> CertificateDer<'static> {
        let (pem, key, der) = generate_certificate(names);
        let data_key = DataKey::from_bytes(KEY);
        let certificate = import(&host.parse().unwrap(), &pem, &key, &data_key, clock::unix_ms()).unwrap();
        self.store_certificate(app, certificate);
        der
    }

    async fn edge(&self) -> SocketAddr {
        self.cluster.map_shared(0, 443).await
    }
}

#[tokio::test]
async fn custom_host_name_is_served_only_while_its_certificate_is_imported() {
    let mut setup = ImportSetup::new().await;
    let edge = setup.edge().await;
    let plain = setup.cluster.map_shared(0, 80).await;
    let get = b"GET / HTTP/1.1\r\nhost: www.example.org\r\nconnection: close\r\n\r\n";
    let client = client_trusting(&generate_certificate(&["www.example.org"]).2, TLS_1_2_AND_1_3);
    let refused = connect_tls(edge, "www.example.org", client).await.unwrap_err().to_string();
    assert!(refused.contains("UnrecognisedName"), "{refused}");
    assert!(send_raw(plain, get).await.starts_with("HTTP/1.1 404 "));

    let root = setup.import(0, "www.example.org", &["www.example.org"]);
    let mut stream =
        connect_tls(edge, "www.example.org", client_trusting(&root, TLS_1_2_AND_1_3)).await.unwrap();
    assert!(get_response(&mut stream, "www.example.org").await.starts_with("HTTP/1.1 200 "));
    assert!(
        send_raw(plain, get).await.starts_with("HTTP/1.1 200 "),
        "the host name also works over plain HTTP"
    );
    for (host, status) in [("hello.localhost", "200"), ("other.localhost", "421")] {
        let mut stream =
            connect_tls(edge, "www.example.org", client_trusting(&root, TLS_1_2_AND_1_3)).await.unwrap();
        let answer = get_response(&mut stream, host).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{host}: {answer}");
    }
    let name = "www.example.org".parse().unwrap();
    setup.cluster.apply(Command::RemoveHostname { app: setup.apps[0], name });
    setup.cluster.publish();
    assert!(connect_tls(edge, "www.example.org", client_trusting(&root, TLS_1_2_AND_1_3)).await.is_err());
    assert!(send_raw(plain, get).await.starts_with("HTTP/1.1 404 "));
}

#[tokio::test]
async fn exact_certificate_is_preferred_to_a_wildcard_even_of_another_app() {
    let mut setup = ImportSetup::new().await;
    let edge = setup.edge().await;
    let exact = setup.import(0, "www.example.org", &["www.example.org"]);
    let wildcard = setup.import(1, "*.example.org", &["*.example.org"]);
    for (name, root, own, foreign) in [
        ("www.example.org", &exact, "hello.localhost", "other.localhost"),
        ("api.example.org", &wildcard, "other.localhost", "hello.localhost"),
    ] {
        for (host, status) in [(name, "200"), (own, "200"), (foreign, "421")] {
            let mut stream = connect_tls(edge, name, client_trusting(root, TLS_1_2_AND_1_3)).await.unwrap();
            let answer = get_response(&mut stream, host).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{name}, {host}: {answer}");
        }
    }
    assert!(
        connect_tls(edge, "a.b.example.org", client_trusting(&wildcard, TLS_1_2_AND_1_3)).await.is_err(),
        "a wildcard matches one label only"
    );
}

/// A browser would send its requests for the other app over the same connection (RFC 9113 section 9.1.1).
#[tokio::test]
async fn port_that_passes_http2_to_the_app_presents_no_certificate_that_covers_another_app() {
    let mut setup = ImportSetup::new().await;
    let ports = r#"{"internal_port":8080,"ports":[
        {"port":1001,"handlers":["tls"],"tls_options":{"alpn":["h2"]}},
        {"port":1002,"handlers":["tls","proxy_proto"],"tls_options":{"alpn":["http/1.1","h2"]}},
        {"port":1003,"handlers":["tls"],"tls_options":{"alpn":["http/1.1"]}},
        {"port":1004,"handlers":["tls"]},
        {"port":1005,"handlers":["tls","http"]}]}"#;
    setup.cluster.machine(0, setup.apps[0], setup.server.address, ports);
    setup.import(1, "other.example.org", &["other.example.org"]);
    let host = "www.example.org";
    for (further_name, open_ports) in [
        ("*.example.org", 1003..=1005),
        ("Other.example.org", 1003..=1005),
        ("*.localhost", 1003..=1005),
        ("other.localhost", 1003..=1005),
        ("*.example.net", 1001..=1005),
        ("hello.localhost", 1001..=1005),
    ] {
        let root = setup.import(0, host, &[host, further_name]);
        for port in 1001..=1005 {
            let edge = setup.cluster.map_shared(0, port).await;
            let connected = connect_tls(edge, host, client_trusting(&root, TLS_1_2_AND_1_3)).await;
            assert_eq!(connected.is_ok(), open_ports.contains(&port), "{further_name} at {port}");
        }
    }
}

/// Open connections keep their certificate. New handshakes get the new one.
#[tokio::test]
async fn certificate_replacement_interrupts_no_connection_or_handshake() {
    let mut setup = ImportSetup::new().await;
    let edge = setup.edge().await;
    let first = setup.import(0, "www.example.org", &["www.example.org"]);
    let mut open =
        connect_tls(edge, "www.example.org", client_trusting(&first, TLS_1_2_AND_1_3)).await.unwrap();
    let mut last = first.clone();
    for _ in 0..20 {
        last = setup.import(0, "www.example.org", &["www.example.org"]);
        let mut stream =
            connect_tls(edge, "www.example.org", client_trusting(&last, TLS_1_2_AND_1_3)).await.unwrap();
        assert!(get_response(&mut stream, "www.example.org").await.starts_with("HTTP/1.1 200 "));
    }
    assert!(get_response(&mut open, "www.example.org").await.starts_with("HTTP/1.1 200 "));
    let refused =
        connect_tls(edge, "www.example.org", client_trusting(&first, TLS_1_2_AND_1_3)).await.unwrap_err();
    assert!(refused.to_string().contains("certificate"), "{refused}");
    connect_tls(edge, "www.example.org", client_trusting(&last, TLS_1_2_AND_1_3)).await.unwrap();
}

/// All TLS 1.2 cipher suites that the edge offers need an ECDSA certificate.
#[tokio::test]
async fn rsa_certificate_is_served_over_tls_1_3_only() {
    let mut setup = ImportSetup::new().await;
    let edge = setup.edge().await;
    let directory =
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../cluster/src/certificates/import/testdata/rsa");
    let [pem, key] =
        ["pem", "key"].map(|kind| std::fs::read_to_string(format!("{directory}.{kind}")).unwrap());
    let host = "rsa.example.org".parse().unwrap();
    let certificate = import(&host, &pem, &key, &DataKey::from_bytes(KEY), clock::unix_ms()).unwrap();
    let root = CertificateDer::from(certificate.chain[0].clone());
    setup.store_certificate(0, certificate);
    let mut stream = connect_tls(edge, "rsa.example.org", client_trusting(&root, &[&TLS13])).await.unwrap();
    assert!(get_response(&mut stream, "rsa.example.org").await.starts_with("HTTP/1.1 200 "));
    let refused = connect_tls(edge, "rsa.example.org", client_trusting(&root, &[&TLS12]))
        .await
        .unwrap_err()
        .to_string();
    assert!(refused.contains("HandshakeFailure"), "{refused}");
}

#[tokio::test]
async fn expiring_certificate_is_in_the_metrics_and_an_unreadable_key_is_pt06() {
    let mut setup = ImportSetup::new().await;
    let edge = setup.edge().await;
    let root = setup.import(0, "www.example.org", &["www.example.org"]);
    let metrics = |setup: &ImportSetup| setup.cluster.nodes[0].edge.metrics().text();
    let none_expiring = "skein_certificates_expiring{region=\"iad\",host=\"iad-1\"} 0\n";
    assert!(metrics(&setup).contains(none_expiring));
    let certificate = setup.cluster.cluster_view(0).cluster_store.certificates().next().unwrap().clone();
    let soon = clock::unix_ms() + 24 * 3600 * 1000;
    setup.store_certificate(0, Certificate { not_after_ms: soon, ..Certificate::clone(&certificate) });
    let text = metrics(&setup);
    assert!(text.contains("skein_certificates_expiring{region=\"iad\",host=\"iad-1\"} 1\n"), "{text}");
    let expiry_metric =
        "skein_certificate_expires_seconds{app=\"hello\",hostname=\"www.example.org\",source=\"custom\",";
    assert!(text.contains(expiry_metric), "{text}");
    connect_tls(edge, "www.example.org", client_trusting(&root, TLS_1_2_AND_1_3)).await.unwrap();

    setup.store_certificate(0, Certificate { key: vec![0; 60], ..Certificate::clone(&certificate) });
    assert!(connect_tls(edge, "www.example.org", client_trusting(&root, TLS_1_2_AND_1_3)).await.is_err());
    eventually("the failure is counted", || handshake_errors(&metrics(&setup), "PT06") == 1).await;
    let failure_metric = "region=\"iad\",host=\"iad-1\",code=\"PT06\",servername=\"www.example.org\"} 1\n";
    assert!(metrics(&setup).contains(failure_metric), "{}", metrics(&setup));
}
