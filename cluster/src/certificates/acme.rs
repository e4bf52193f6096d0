//! Requests for certificates from an ACME CA, and the certificate that answers the
//! TLS-ALPN-01 challenge. The ACME protocol itself is not part of this module.

use std::sync::Arc;

use data_encoding::BASE64URL_NOPAD;
use rcgen::{CertificateParams, CustomExtension, DistinguishedName, KeyPair, SanType};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use skein_model::HostName;
use skein_model::facts::{Certificate, Source};

use super::authority::{RootError, not_made};
use super::import::{ImportError, import};
use crate::backhaul::tls::provider;
use crate::identity::DataKey;
use crate::key_pair::new_key;

/// The ALPN protocol of the TLS-ALPN-01 challenge (RFC 8737 section 6.2).
pub const ACME_ALPN: &str = "acme-tls/1";

/// A certificate request together with its new private key (ECDSA P-256).
pub struct CertificateRequest {
    /// The request in PKCS#10 format (DER, RFC 2986).
    pub csr: Vec<u8>,
    key: KeyPair,
}

impl std::fmt::Debug for CertificateRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertificateRequest").finish_non_exhaustive()
    }
}

fn params(host: &str) -> Result<CertificateParams, RootError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.subject_alt_names = vec![SanType::DnsName(host.try_into().map_err(not_made)?)];
    Ok(params)
}

impl CertificateRequest {
    /// Creates a request for one host name.
    pub fn new(host: &HostName) -> Result<Self, RootError> {
        let key = new_key().map_err(not_made)?;
        let request = params(host.as_str())?.serialize_request(&key).map_err(not_made)?;
        Ok(Self { csr: request.der().to_vec(), key })
    }

    /// Makes the certificate for the cluster store from the chain (PEM) that the CA issued. The
    /// chain passes the same checks as a certificate from a user.
    ///
    /// # Errors
    /// [`ImportError`] for the first problem found.
    pub fn import_issued(
        &self,
        host: &HostName,
        chain: &str,
        data_key: &DataKey,
        now_ms: u64,
    ) -> Result<Certificate, ImportError> {
        let certificate = import(host, chain, &self.key.serialize_pem(), data_key, now_ms)?;
        Ok(Certificate { source: Source::Acme, ..certificate })
    }
}

/// Makes the certificate that answers the TLS-ALPN-01 challenge for a host name (RFC 8737 section
/// 3). `digest` is the SHA-256 of the key authorization, encoded as base64url.
///
/// # Errors
/// [`RootError::NotMade`] if `digest` is not valid or signing fails.
pub fn challenge_certificate(host: &HostName, digest: &str) -> Result<Arc<CertifiedKey>, RootError> {
    let digest = BASE64URL_NOPAD.decode(digest.as_bytes()).map_err(not_made)?;
    if digest.len() != 32 {
        return Err(RootError::NotMade("a digest has 32 bytes".into()));
    }
    let mut params = params(host.as_str())?;
    params.custom_extensions = vec![CustomExtension::new_acme_identifier(&digest)];
    let key = new_key().map_err(not_made)?;
    let certificate = params.self_signed(&key).map_err(not_made)?.der().clone();
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialized_der().to_vec()));
    // `CertifiedKey::from_der` would reject the unknown critical extension. Its check is not
    // needed, since the certificate was just made for this key.
    let key = provider().key_provider.load_private_key(key).map_err(not_made)?;
    Ok(Arc::new(CertifiedKey::new(vec![certificate], key)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_clock as clock;

    #[test]
    fn issued_certificate_is_accepted_only_for_its_key_and_host() {
        let host: HostName = "www.example.org".parse().unwrap();
        let data_key = DataKey::generate();
        let now_ms = clock::unix_ms();
        let request = CertificateRequest::new(&host).unwrap();
        // The request contains the key and the name, which is all that a CA needs.
        let mut csr = rcgen::CertificateSigningRequestParams::from_der(&request.csr.clone().into()).unwrap();
        let issuer = rcgen::Issuer::new(CertificateParams::default(), KeyPair::generate().unwrap());
        csr.params.not_before = time::OffsetDateTime::now_utc() - time::Duration::hours(1);
        csr.params.not_after = time::OffsetDateTime::now_utc() + time::Duration::days(90);
        let chain = csr.signed_by(&issuer).unwrap().pem();
        let issued = request.import_issued(&host, &chain, &data_key, now_ms).unwrap();
        assert_eq!((issued.source, &issued.host), (Source::Acme, &host));
        let other = CertificateRequest::new(&host).unwrap().import_issued(&host, &chain, &data_key, now_ms);
        assert_eq!(other, Err(ImportError::KeyMismatch));
        let other_host = "other.example.org".parse().unwrap();
        assert!(matches!(
            request.import_issued(&other_host, &chain, &data_key, now_ms),
            Err(ImportError::Host { .. })
        ));
        assert!(!format!("{request:?}").contains("key"));
    }

    #[test]
    fn challenge_certificate_has_the_host_and_a_critical_digest_extension() {
        let host: HostName = "www.example.org".parse().unwrap();
        let digest = BASE64URL_NOPAD.encode(&[7; 32]);
        let key = challenge_certificate(&host, &digest).unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(key.end_entity_cert().unwrap()).unwrap();
        let names = parsed.subject_alternative_name().unwrap().unwrap();
        assert_eq!(names.value.general_names.len(), 1);
        // RFC 8737 section 3: id-pe-acmeIdentifier, critical, an octet string of 32 bytes.
        let found =
            parsed.extensions().iter().find(|extension| extension.oid.to_id_string() == "1.3.6.1.5.5.7.1.31");
        let found = found.unwrap();
        assert!(found.critical && found.value == [&[4, 32][..], &[7; 32]].concat());
        for invalid_digest in ["", "AAAA", "not base64!"] {
            let error = challenge_certificate(&host, invalid_digest).unwrap_err().to_string();
            assert!(error.starts_with("a certificate cannot be made: "), "{invalid_digest}: {error}");
        }
    }
}
