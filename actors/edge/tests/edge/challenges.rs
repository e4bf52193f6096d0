//! ACME challenges, by which a certificate authority verifies that a host name belongs to the
//! cluster.

use std::net::SocketAddr;
use std::sync::Arc;

use data_encoding::BASE64URL_NOPAD;
use http::Request;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use skein_model::domain::Proof;
use skein_model::facts::{Challenge, ChallengeKind, Command, Duty, Lease};
use skein_model::{AppId, NodeNumber};
use tokio::io::AsyncReadExt;

use crate::backend::{Server, full, send, text};
use crate::cluster::TestCluster;
use crate::tls::{TLS_1_2_AND_1_3, cluster_with_certificates, connect_tls};

const SERVICE: &str = r#"{"internal_port":8080,"concurrency":{"type":"requests"},"ports":[
    {"port":80,"handlers":["http"],"force_https":true},{"port":443,"handlers":["tls","http"]}]}"#;

const HOST: &str = "www.example.org";

struct ChallengeSetup {
    cluster: TestCluster,
    server: Server,
    app: AppId,
}

fn challenge(kind: ChallengeKind, answer: &str) -> Challenge {
    let host = HOST.parse().unwrap();
    let token = "token".to_owned();
    let answer = answer.to_owned();
    Challenge { host, kind, token, answer, created_ms: 0 }
}

impl ChallengeSetup {
    /// Two edges, and an app with an unverified host name. The second node orders the certificate.
    async fn new() -> Self {
        let server = Server::with_handler(|_| text(200, "the app")).await;
        let (mut cluster, _) = cluster_with_certificates(&["iad", "lhr"], |_| {});
        let app = cluster.app("hello");
        cluster.machine(0, app, server.address, SERVICE);
        let name = HOST.parse().unwrap();
        cluster.apply(Command::ClaimHostname { app, name, acme: true, proof: None, from: None });
        let lease = Lease { duty: Duty::Certificates, node: NodeNumber(2), until_ms: u64::MAX };
        cluster.apply(Command::TakeLease { lease });
        cluster.publish();
        Self { cluster, server, app }
    }

    fn add_challenge(&mut self, challenge: Challenge) {
        self.cluster.apply(Command::PutChallenge { challenge });
        self.cluster.publish();
    }
}

async fn fetch_challenge(edge: SocketAddr, token: &str) -> (u16, String) {
    let request = Request::get(format!("/.well-known/acme-challenge/{token}"));
    // A proxy in front of the cluster adds this header.
    let request = request.header("host", HOST).header("x-forwarded-for", "192.0.2.7").body(full("")).unwrap();
    let response = send(edge, request).await;
    (response.status, response.text().to_owned())
}

#[tokio::test]
async fn http01_challenge_is_answered_at_every_edge_before_https_redirects() {
    let mut setup = ChallengeSetup::new().await;
    setup.add_challenge(challenge(ChallengeKind::Http01, "token.thumbprint"));
    for node in [0, 1] {
        let edge = setup.cluster.map_shared(node, 80).await;
        assert_eq!(fetch_challenge(edge, "token").await, (200, "token.thumbprint".into()), "{node}");
        assert_eq!(
            fetch_challenge(edge, "other").await.0,
            404,
            "no app has a verified claim to the host name yet"
        );
    }
    let app = setup.app;
    let name = HOST.parse().unwrap();
    let proof = Proof::Text;
    setup.cluster.apply(Command::ProveHostname { app, name, proof });
    setup.cluster.publish();
    let edge = setup.cluster.map_shared(0, 80).await;
    assert_eq!(fetch_challenge(edge, "token").await.0, 200);
    assert_eq!(
        fetch_challenge(edge, "other").await.0,
        301,
        "the app handles tokens that the cluster does not know"
    );
    assert!(setup.server.requests().is_empty());
}

#[tokio::test]
async fn edge_asks_the_ordering_node_for_an_unknown_challenge_token() {
    let setup = ChallengeSetup::new().await;
    let edges = [setup.cluster.map_shared(0, 80).await, setup.cluster.map_shared(1, 80).await];
    assert_eq!(fetch_challenge(edges[0], "token").await.0, 404);
    let ordered = &setup.cluster.ordered_challenges;
    ordered.lock().unwrap().push(challenge(ChallengeKind::Http01, "token.thumbprint"));
    assert_eq!(fetch_challenge(edges[0], "token").await, (200, "token.thumbprint".into()));
    assert_eq!(fetch_challenge(edges[0], "other").await.0, 404, "the ordering node has another token");
    assert_eq!(fetch_challenge(edges[1], "token").await.0, 404, "the ordering node asks no other node");
}

/// Accepts every certificate. The test inspects the certificate afterwards.
#[derive(Debug)]
struct AcceptAnyCertificate;

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

fn validation_client() -> ClientConfig {
    let provider = Arc::new(skein_tls::provider());
    let builder =
        ClientConfig::builder_with_provider(provider).with_protocol_versions(TLS_1_2_AND_1_3).unwrap();
    let mut config = builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"acme-tls/1".to_vec()];
    config
}

#[tokio::test]
async fn tls_alpn01_challenge_is_answered_at_every_edge_and_then_closed() {
    let mut setup = ChallengeSetup::new().await;
    let edge = setup.cluster.map_shared(0, 443).await;
    let refused = connect_tls(edge, HOST, validation_client()).await.unwrap_err().to_string();
    assert!(refused.contains("UnrecognisedName"), "{refused}");
    setup.add_challenge(challenge(ChallengeKind::TlsAlpn01, &BASE64URL_NOPAD.encode(&[7; 32])));
    for node in [0, 1] {
        let edge = setup.cluster.map_shared(node, 443).await;
        let mut stream = connect_tls(edge, HOST, validation_client()).await.unwrap();
        let connection = stream.get_ref().1;
        assert_eq!(connection.alpn_protocol(), Some(&b"acme-tls/1"[..]));
        let certificate = connection.peer_certificates().unwrap()[0].to_vec();
        assert!(certificate.windows(34).any(|part| part == [&[4, 32][..], &[7; 32]].concat()), "{node}");
        assert_eq!(stream.read(&mut [0; 9]).await.unwrap(), 0, "closed");
    }
    let mut two_protocols = validation_client();
    two_protocols.alpn_protocols.push(b"http/1.1".to_vec());
    assert!(
        connect_tls(edge, HOST, two_protocols).await.is_err(),
        "a certificate authority offers no other protocol"
    );
}
