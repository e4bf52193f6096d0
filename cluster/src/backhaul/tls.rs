//! TLS 1.3 for backhaul. Both ends authenticate with certificates signed by the cluster's
//! authority.

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::server::WebPkiClientVerifier;
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, UnixTime};
use skein_model::wire::{ALPN, JOIN_ALPNS};

use crate::clock;
use crate::identity::Identity;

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
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Gives rustls the time of [`clock`], which includes injected faults.
#[derive(Debug)]
struct NodeTime;

impl TimeProvider for NodeTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis(clock::node_certificate_time_ms())))
    }
}

fn roots(identity: &Identity) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(identity.authority_certificate().to_vec())).map_err(unusable)?;
    Ok(Arc::new(roots))
}

/// Returns the node's certificate and the authority's. A joining node knows only the hash of the
/// authority's certificate, so it needs the certificate itself.
fn chain(identity: &Identity) -> Vec<CertificateDer<'static>> {
    vec![identity.certificate(), CertificateDer::from(identity.authority_certificate().to_vec())]
}

/// Makes the server configuration. Joining nodes have no certificate yet, so clients without a
/// certificate are accepted too, but only for the join protocol (`serve::admit`).
pub(super) fn server(identity: &Identity) -> Result<Arc<QuicServerConfig>, TlsError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(identity)?, provider())
        .allow_unauthenticated()
        .build()
        .map_err(unusable)?;
    let mut config = ServerConfig::builder_with_details(provider(), Arc::new(NodeTime))
        .with_protocol_versions(&[&TLS13])
        .map_err(unusable)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain(identity), identity.key().private())
        .map_err(unusable)?;
    config.alpn_protocols =
        [ALPN].into_iter().chain(JOIN_ALPNS.map(|(_, name)| name)).map(<[u8]>::to_vec).collect();
    config.send_tls13_tickets = 0;
    Ok(Arc::new(QuicServerConfig::try_from(config).map_err(unusable)?))
}

/// Makes the client configuration. The requested server name contains the node's number, so another
/// member cannot impersonate the node.
pub(super) fn client(identity: &Identity) -> Result<Arc<QuicClientConfig>, TlsError> {
    let mut config = ClientConfig::builder_with_details(provider(), Arc::new(NodeTime))
        .with_protocol_versions(&[&TLS13])
        .map_err(unusable)?
        .with_root_certificates(roots(identity)?)
        .with_client_auth_cert(chain(identity), identity.key().private())
        .map_err(unusable)?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(QuicClientConfig::try_from(config).map_err(unusable)?))
}
