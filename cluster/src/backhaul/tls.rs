//! TLS 1.3 for backhaul. Both ends authenticate with certificates signed by the cluster's
//! CA.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, VerifierBuilderError, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, DistinguishedName, Error, RootCertStore, ServerConfig, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use skein_model::wire::{ALPN, CREDITS_ALPN, JOIN_ALPNS, ZSTD_ALPN};

use crate::certificate_time;
use crate::identity::{Identity, PeerIdentity};

/// The error if the node's key and certificates cannot be used for TLS.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the node's identity does not work for TLS: {0}")]
pub struct TlsError(String);

pub(crate) fn unusable(error: impl std::fmt::Display) -> TlsError {
    TlsError(error.to_string())
}

/// Returns the crypto provider. It is passed explicitly, so that this library installs no
/// process-wide default.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(skein_tls::KeyExchange::Usual.provider())
}

/// Gives rustls the time of [`clock`], which includes injected faults.
#[derive(Debug)]
struct NodeTime;

impl TimeProvider for NodeTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis(certificate_time::node_certificate_time_ms())))
    }
}

/// The hashes of the keys of the nodes that the cluster store has or had.
pub(super) type KnownNodes = Arc<ArcSwap<BTreeSet<[u8; 32]>>>;

/// Presents the node's current certificate, and verifies those of peers.
///
/// A peer's certificate must be valid and signed by the CA that it presents. That has to be the cluster's
/// current CA, unless the cluster store knows the peer's key: nodes do not switch to a new CA at the same
/// moment.
#[derive(Debug)]
struct Trust {
    identity: Arc<Identity>,
    known_nodes: KnownNodes,
}

impl Trust {
    fn roots(
        &self,
        peer: &CertificateDer<'_>,
        presented: &[CertificateDer<'_>],
    ) -> Result<Arc<RootCertStore>, Error> {
        let is_known = || {
            PeerIdentity::of_verified(peer).is_ok_and(|peer| self.known_nodes.load().contains(&peer.key_hash))
        };
        let authority = presented.first().filter(|authority| self.identity.trusts(authority) || is_known());
        let mut roots = RootCertStore::empty();
        roots.add(authority.cloned().unwrap_or_else(|| self.identity.authority_certificate()))?;
        Ok(Arc::new(roots))
    }
}

impl ResolvesServerCert for Trust {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.identity.certified_key())
    }
}

impl ResolvesClientCert for Trust {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.identity.certified_key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Defines the methods with which a verifier checks the signatures of a handshake in TLS 1.3.
macro_rules! verifies_tls13_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &rustls_pki_types::CertificateDer<'_>,
            _: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            Err(rustls::Error::General("QUIC has no TLS 1.2".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &rustls_pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, certificate, signature, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            provider().signature_verification_algorithms.supported_schemes()
        }
    };
}
pub(crate) use verifies_tls13_signatures;

fn no_verifier(error: VerifierBuilderError) -> Error {
    Error::General(error.to_string())
}

impl ClientCertVerifier for Trust {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        peer: &CertificateDer<'_>,
        presented: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots(peer, presented)?, provider());
        verifier.build().map_err(no_verifier)?.verify_client_cert(peer, &[], now)
    }

    verifies_tls13_signatures!();
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        peer: &CertificateDer<'_>,
        presented: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verifier = WebPkiServerVerifier::builder_with_provider(self.roots(peer, presented)?, provider());
        verifier.build().map_err(no_verifier)?.verify_server_cert(peer, &[], name, ocsp, now)
    }

    verifies_tls13_signatures!();
}

/// The protocol that ALPN has selected.
pub(super) fn protocol(connection: &quinn::Connection) -> Option<Vec<u8>> {
    connection.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol
}

/// Makes the server configuration. Joining nodes have no certificate yet, so clients without a
/// certificate are accepted too, but only for the join protocol (`serve::admit`).
pub(super) fn server(
    identity: &Arc<Identity>,
    known_nodes: &KnownNodes,
) -> Result<Arc<QuicServerConfig>, TlsError> {
    let trust = Arc::new(Trust { identity: Arc::clone(identity), known_nodes: Arc::clone(known_nodes) });
    let mut config = ServerConfig::builder_with_details(provider(), Arc::new(NodeTime))
        .with_protocol_versions(&[&TLS13])
        .map_err(unusable)?
        .with_client_cert_verifier(Arc::clone(&trust) as Arc<_>)
        .with_cert_resolver(trust);
    config.alpn_protocols = [ZSTD_ALPN, CREDITS_ALPN, ALPN]
        .into_iter()
        .chain(JOIN_ALPNS.map(|(_, name)| name))
        .map(<[u8]>::to_vec)
        .collect();
    config.send_tls13_tickets = 0;
    Ok(Arc::new(QuicServerConfig::try_from(config).map_err(unusable)?))
}

/// Makes the client configuration. The requested server name contains the node's number, so another
/// member cannot impersonate the node.
pub(super) fn client(
    identity: &Arc<Identity>,
    known_nodes: &KnownNodes,
) -> Result<Arc<QuicClientConfig>, TlsError> {
    let trust = Arc::new(Trust { identity: Arc::clone(identity), known_nodes: Arc::clone(known_nodes) });
    let mut config = ClientConfig::builder_with_details(provider(), Arc::new(NodeTime))
        .with_protocol_versions(&[&TLS13])
        .map_err(unusable)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::clone(&trust) as Arc<_>)
        .with_client_cert_resolver(trust);
    config.alpn_protocols = vec![ZSTD_ALPN.to_vec(), CREDITS_ALPN.to_vec(), ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(QuicClientConfig::try_from(config).map_err(unusable)?))
}
