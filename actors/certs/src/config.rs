//! The settings for ordering certificates.

use std::net::SocketAddr;

use rustls::pki_types::CertificateDer;

/// The certificate authority, and the name servers for host names.
#[derive(Debug, Clone, Default)]
pub struct AcmeConfig {
    /// The URL of the CA's directory. Without it, this node orders no certificates.
    pub directory: Option<String>,
    /// Contact addresses for the CA, as URLs such as `mailto:ops@example.com`.
    pub contact: Vec<String>,
    /// The external account, if the CA requires one.
    pub external_account: Option<ExternalAccount>,
    /// Additional root certificates for the CA's own server.
    pub roots: Vec<CertificateDer<'static>>,
    /// The name servers. Each must be able to resolve every name. If empty, the host's name servers are
    /// used.
    pub resolvers: Vec<SocketAddr>,
}

/// An existing account at the CA to which the cluster's ACME account is bound (RFC 8555, section
/// 7.3.4).
#[derive(Clone, PartialEq, Eq)]
pub struct ExternalAccount {
    /// The id of the key.
    pub kid: String,
    pub key: Vec<u8>,
}

impl std::fmt::Debug for ExternalAccount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ExternalAccount").field("kid", &self.kid).finish_non_exhaustive()
    }
}
