//! The CAs that clients trust.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};

/// The CAs that browsers trust.
pub fn public_roots() -> RootCertStore {
    RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() }
}

/// Adds the CAs that this host trusts, if it has a file of them.
///
/// # Errors
/// Why that file can't be read.
pub fn add_system_roots(roots: &mut RootCertStore) -> Result<(), String> {
    if let Some(file) = openssl_probe::probe().cert_file {
        let unreadable = |error| format!("the certificates in {} can't be read: {error}", file.display());
        roots.add_parsable_certificates(CertificateDer::pem_file_iter(&file).map_err(unreadable)?.flatten());
    }
    Ok(())
}

/// The configuration of a client that trusts `roots`, and has no certificate of its own.
pub fn trusting(roots: RootCertStore) -> ClientConfig {
    ClientConfig::builder_with_provider(Arc::new(skein_tls::provider()))
        .with_safe_default_protocol_versions()
        .expect("invariant: ring supports the default versions of TLS")
        .with_root_certificates(roots)
        .with_no_client_auth()
}
