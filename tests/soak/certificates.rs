//! Replaces a certificate repeatedly while clients connect, and kills the node that leads the cluster store. No
//! handshake may fail, and every edge must present the newest certificate.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned};

use crate::scale;
use crate::support::cluster::json_string;
use crate::support::{Cluster, TIMEOUT, eventually, now};

/// The number of handshakes at scale 1.
const HANDSHAKES: f64 = 5_000.0;
/// The number of concurrent clients of each edge.
const CLIENTS: usize = 3;
/// The minimum number of replacements after the leader was killed.
const REPLACEMENTS_AFTER_KILL: usize = 5;
const HOST: &str = "www.example.org";

/// A certificate authority for the host's certificates. Each certificate has a new key.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    root: CertificateDer<'static>,
}

impl Authority {
    fn new() -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let root = params.self_signed(&key).unwrap().der().clone();
        Self { issuer: Issuer::new(params, key), root }
    }

    /// Replaces the host's certificate. The cluster may refuse this while it elects a leader.
    fn replace(&self, cluster: &Cluster) -> Result<CertificateDer<'static>, String> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate =
            CertificateParams::new([HOST.to_owned()]).unwrap().signed_by(&key, &self.issuer).unwrap();
        let [chain, private] = ["chain.pem", "key.pem"].map(|name| cluster.environment.path().join(name));
        fs::write(&chain, certificate.pem()).unwrap();
        fs::write(&private, key.serialize_pem()).unwrap();
        let [chain, private] = [&chain, &private].map(|path| path.to_str().unwrap());
        let import = ["certs", "import", HOST, "-a", "hello", "--fullchain", chain, "--private-key", private];
        let result = cluster.skein(&import);
        if result.status.success() {
            return Ok(certificate.der().clone());
        }
        eprintln!("certificates: refused: {}", result.stderr.trim());
        Err(result.stderr)
    }

    fn client(&self) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots.add(self.root.clone()).unwrap();
        ClientConfig::builder_with_provider(Arc::new(skein_tls::provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth()
    }
}

/// Opens and closes a TLS connection without sending a request. Returns the server's certificate, or `None`
/// if the session was resumed.
fn handshake(
    edge: SocketAddr,
    config: &Arc<ClientConfig>,
) -> std::io::Result<Option<CertificateDer<'static>>> {
    let client = ClientConnection::new(Arc::clone(config), ServerName::try_from(HOST).unwrap());
    let mut stream = StreamOwned::new(client.unwrap(), TcpStream::connect(edge)?);
    stream.sock.set_read_timeout(Some(TIMEOUT))?;
    while stream.conn.is_handshaking() {
        stream.conn.complete_io(&mut stream.sock)?;
    }
    stream.conn.send_close_notify();
    stream.conn.complete_io(&mut stream.sock)?;
    // The edge closes the connection after it has sent its session tickets.
    stream.read_to_end(&mut Vec::new())?;
    let full = stream.conn.handshake_kind() == Some(HandshakeKind::Full);
    Ok(full.then(|| stream.conn.peer_certificates().unwrap()[0].clone()))
}

#[derive(Default)]
struct HandshakeResults {
    done: AtomicUsize,
    resumed: AtomicUsize,
    failed: Mutex<Vec<String>>,
    presented: Mutex<BTreeSet<Vec<u8>>>,
    stop: AtomicBool,
}

impl HandshakeResults {
    fn done(&self) -> usize {
        self.done.load(Ordering::Relaxed)
    }

    /// Connects again and again until the test ends. Every second connection resumes the session of the
    /// previous one.
    fn connect_repeatedly(&self, edge: SocketAddr, config: &ClientConfig) {
        while !self.stop.load(Ordering::Relaxed) {
            let mut config = config.clone();
            config.resumption = Resumption::in_memory_sessions(4);
            let config = Arc::new(config);
            for _ in 0..2 {
                match handshake(edge, &config) {
                    Ok(Some(presented)) => drop(self.presented.lock().unwrap().insert(presented.to_vec())),
                    Ok(None) => drop(self.resumed.fetch_add(1, Ordering::Relaxed)),
                    Err(error) => self.failed.lock().unwrap().push(format!("after {}: {error}", self.done())),
                }
                self.done.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

#[test]
fn no_handshake_fails_while_certificates_change_and_the_leader_dies() {
    let min_handshakes = (HANDSHAKES * scale()).ceil() as usize;
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real", "--trace-sample", "0"]);
    let status = cluster.skein_json(&["status", "--json"]);
    let leader = status["nodes"].as_array().unwrap().iter().find(|node| node["registry"] == "leader");
    let leader = json_string(&leader.unwrap()["name"]);
    assert_eq!(leader, cluster.node_names()[0], "the node that created the cluster leads the cluster store");
    let others: Vec<String> = cluster.node_names().into_iter().filter(|node| *node != leader).collect();
    let edge = |node: &String| {
        let list = cluster.skein_json(&["endpoint", "hello", "--port", "443", "--node", node, "--json"]);
        json_string(&list[0]["connect"]).parse::<SocketAddr>().unwrap()
    };
    let edges: Vec<SocketAddr> = others.iter().map(edge).collect();
    let authority = Authority::new();
    let mut last = authority.replace(&cluster).expect("the first certificate is accepted");
    let mut before = 0;
    let mut after = 0;
    let began = now();
    let results = HandshakeResults::default();
    let client = authority.client();
    std::thread::scope(|scope| {
        for edge in edges.iter().flat_map(|edge| [edge; CLIENTS]) {
            scope.spawn(|| results.connect_repeatedly(*edge, &client));
        }
        // The clients must also stop if this code panics.
        let replacing = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let replace = || {
                eventually("the cluster accepts a certificate", TIMEOUT * 2, || authority.replace(&cluster))
            };
            while results.done() < min_handshakes / 2 {
                last = replace();
                before += 1;
            }
            cluster.kill(&leader);
            while results.done() < min_handshakes || after < REPLACEMENTS_AFTER_KILL {
                last = replace();
                after += 1;
            }
        }));
        results.stop.store(true, Ordering::Relaxed);
        replacing.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
    let took = now().saturating_duration_since(began);
    let failed = results.failed.into_inner().unwrap();
    let done = results.done.into_inner();
    let resumed = results.resumed.into_inner();
    let presented = results.presented.into_inner().unwrap().len();
    eprintln!(
        "certificates: {done} handshakes in {:.1} s, {resumed} of them resumed, {} failed; replaced {before} times \
         with its leader and {after} times after its death, {presented} certificates seen",
        took.as_secs_f64(),
        failed.len()
    );
    assert!(failed.is_empty(), "{:#?}", &failed[..failed.len().min(20)]);
    assert!(resumed >= done / 3, "sessions outlive certificates: {resumed} of {done}");
    assert!(presented > REPLACEMENTS_AFTER_KILL, "{presented} certificates were seen");
    for (node, edge) in others.iter().zip(edges) {
        let mut config = client.clone();
        // A resumed session would not present a certificate, even at another edge.
        config.resumption = Resumption::disabled();
        let config = Arc::new(config);
        assert_eq!(
            handshake(edge, &config).unwrap(),
            Some(last.clone()),
            "{node} presents the newest certificate"
        );
        assert_eq!(cluster.metric_sum(node, "fly_edge_tls_handshake_errors{"), 0.0, "{node}");
    }
}
