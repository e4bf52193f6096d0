//! Client CAs: root certificates for apps' host names, and the certificates that they sign.
//!
//! A cluster has one app CA for names below its base domain and one for names below `.flycast`. Both
//! are separate from the CA of nodes, so a client that trusts them does not trust any node. The name
//! constraints of an app CA limit it to names below its domain, even if its key is stolen.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, PublicKeyData, SanType,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use skein_model::facts::AppAuthority;
use time::{Duration, OffsetDateTime};

use crate::identity::{DataKey, OpenError, certificate_pem};
use crate::key_pair::new_key;
use skein_clock as clock;

/// The file with the key of a saved root, as PKCS#8.
const KEY_FILE: &str = "key.der";
/// The lifetime of the root certificate.
const ROOT_YEARS: i64 = 30;
/// The lifetime of a server certificate.
const SERVER_DAYS: i64 = 30;
/// The encryption context of the root's key. It prevents another encrypted secret from being
/// accepted in its place.
pub(crate) const CONTEXT: &str = "skein client authority key";

/// Why a root, a certificate or a certificate request could not be made or used. Input from clients never
/// causes it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RootError {
    /// The root's key in the cluster store cannot be decrypted with this node's data key.
    #[error("the app CA's key cannot be decrypted with this node's data key")]
    Sealed(#[from] OpenError),
    /// The root's key or certificate in the cluster store cannot be used.
    #[error("the app CA cannot be used: {0}")]
    Unusable(String),
    /// A key, certificate or certificate request cannot be made.
    #[error("a certificate cannot be made: {0}")]
    NotMade(String),
}

fn unusable(error: impl std::fmt::Display) -> RootError {
    RootError::Unusable(error.to_string())
}

pub(super) fn not_made(error: impl std::fmt::Display) -> RootError {
    RootError::NotMade(error.to_string())
}

/// The root certificate and its key. Only nodes that hold the data key can decrypt the key.
pub struct RootCa {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl std::fmt::Debug for RootCa {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RootCa(…)")
    }
}

impl RootCa {
    /// The file with the certificate, as PEM, in the directory of a saved root.
    pub const CERTIFICATE_FILE: &str = "ca.pem";

    /// Generates a root (ECDSA P-256) for names below `domain`.
    ///
    /// # Errors
    /// [`RootError::NotMade`] if the key or certificate cannot be generated.
    pub fn generate(domain: &str) -> Result<Self, RootError> {
        let key = new_key().map_err(not_made)?;
        let mut params = params(&format!("Skein local authority ({domain})"))?;
        params.not_after += Duration::days(365 * ROOT_YEARS);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let all_v4 = GeneralSubtree::IpAddress(CidrSubnet::V4([0; 4], [0; 4]));
        let all_v6 = GeneralSubtree::IpAddress(CidrSubnet::V6([0; 16], [0; 16]));
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName(domain.to_owned())],
            // Name constraints do not restrict names of types that they do not mention (RFC 5280
            // section 4.2.1.10), so IP addresses must be excluded explicitly.
            excluded_subtrees: vec![all_v4, all_v6],
        });
        let certificate = params.self_signed(&key).map_err(not_made)?.der().clone();
        Ok(Self { certificate, issuer: Issuer::new(params, key) })
    }

    /// Reads the CA from the cluster store, and decrypts its key.
    ///
    /// # Errors
    /// [`RootError`] if the key cannot be decrypted or does not belong to the certificate.
    pub fn decrypt(authority: &AppAuthority, data_key: &DataKey) -> Result<Self, RootError> {
        Self::from_der(authority.certificate.clone().into(), data_key.open(CONTEXT, &authority.key)?)
    }

    /// Reads the root that [`Self::save`] has written to a directory.
    ///
    /// # Errors
    /// [`RootError::Unusable`] if a file is missing or damaged.
    pub fn load(directory: &Path) -> Result<Self, RootError> {
        let certificate =
            CertificateDer::from_pem_file(directory.join(Self::CERTIFICATE_FILE)).map_err(unusable)?;
        Self::from_der(certificate, std::fs::read(directory.join(KEY_FILE)).map_err(unusable)?)
    }

    /// Writes the certificate and the key, which only the owner can read, to an empty directory.
    pub fn save(&self, directory: &Path) -> std::io::Result<()> {
        let pem = certificate_pem(&self.certificate);
        let files = [
            (Self::CERTIFICATE_FILE, 0o644, pem.as_bytes()),
            (KEY_FILE, 0o600, self.issuer.key().serialized_der()),
        ];
        files.into_iter().try_for_each(|(name, mode, bytes)| {
            let mut file = std::fs::OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(mode)
                .open(directory.join(name))?;
            file.write_all(bytes).and_then(|()| file.sync_all())
        })
    }

    fn from_der(certificate: CertificateDer<'static>, key: Vec<u8>) -> Result<Self, RootError> {
        let key = KeyPair::try_from(key).map_err(unusable)?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).map_err(unusable)?;
        if parsed.tbs_certificate.subject_pki.raw != key.subject_public_key_info() {
            return Err(RootError::Unusable("the key does not belong to the certificate".into()));
        }
        let issuer = Issuer::from_ca_cert_der(&certificate, key).map_err(unusable)?;
        Ok(Self { certificate, issuer })
    }

    /// Returns the certificate and the encrypted key, as the cluster store stores them.
    pub fn seal(&self, data_key: &DataKey) -> AppAuthority {
        AppAuthority {
            certificate: self.certificate.to_vec(),
            key: data_key.seal(CONTEXT, self.issuer.key().serialized_der()),
        }
    }

    /// Returns the private scalar of the root's key. Tests check that it is stored nowhere in plain
    /// text.
    #[cfg(test)]
    pub(crate) fn secret(&self) -> [u8; 32] {
        // ring writes 36 bytes of PKCS#8 header before the scalar (RFC 5915, RFC 5958).
        *self.issuer.key().serialized_der()[36..].first_chunk().expect("invariant: a key of P-256")
    }

    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// Issues a certificate for a host name, with a new key (ECDSA P-256). It is valid for 30 days.
    ///
    /// # Errors
    /// [`RootError::NotMade`] if `name` is not a DNS name or signing fails.
    pub fn certify(&self, name: &str) -> Result<ServerCertificate, RootError> {
        self.certify_at_age(name, Duration::ZERO)
    }

    /// Issues a certificate for a host name that expired a day ago.
    ///
    /// # Errors
    /// As [`Self::certify`].
    pub fn certify_expired(&self, name: &str) -> Result<ServerCertificate, RootError> {
        self.certify_at_age(name, Duration::days(SERVER_DAYS + 1))
    }

    fn certify_at_age(&self, name: &str, age: Duration) -> Result<ServerCertificate, RootError> {
        let mut params = server_params(name)?;
        params.not_before -= age;
        params.not_after -= age;
        params.subject_alt_names = vec![SanType::DnsName(name.try_into().map_err(not_made)?)];
        params.use_authority_key_identifier_extension = true;
        ServerCertificate::make(&params, |key| params.signed_by(key, &self.issuer))
    }
}

/// Returns the root certificate as PEM (RFC 7468), for use as a trust anchor by clients.
pub fn root_pem(authority: &AppAuthority) -> String {
    certificate_pem(&authority.certificate)
}

/// A server certificate and its key.
pub struct ServerCertificate {
    pub certificate: CertificateDer<'static>,
    /// The private key (PKCS#8).
    pub key: PrivateKeyDer<'static>,
    /// The expiry time in milliseconds since 1970.
    pub not_after_ms: u64,
}

impl std::fmt::Debug for ServerCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerCertificate").field("not_after_ms", &self.not_after_ms).finish_non_exhaustive()
    }
}

impl ServerCertificate {
    /// Generates a self-signed certificate without a host name. It is valid for 30 days.
    pub fn self_signed() -> Result<Self, RootError> {
        let params = server_params("Skein self-signed")?;
        Self::make(&params, |key| params.self_signed(key))
    }

    fn make(
        params: &CertificateParams,
        sign: impl FnOnce(&KeyPair) -> Result<rcgen::Certificate, rcgen::Error>,
    ) -> Result<Self, RootError> {
        let key = new_key().map_err(not_made)?;
        let certificate = sign(&key).map_err(not_made)?.der().clone();
        let not_after_ms = u64::try_from(params.not_after.unix_timestamp()).unwrap_or_default() * 1000;
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialized_der().to_vec()));
        Ok(Self { certificate, key, not_after_ms })
    }
}

fn server_params(name: &str) -> Result<CertificateParams, RootError> {
    let mut params = params(name)?;
    params.not_after += Duration::days(SERVER_DAYS);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    Ok(params)
}

/// Returns parameters that are valid from yesterday until now; the caller adds the lifetime.
/// Clients whose clocks are up to a day behind must accept the certificate too.
fn params(name: &str) -> Result<CertificateParams, RootError> {
    let now = OffsetDateTime::from_unix_timestamp((clock::unix_ms() / 1000) as i64).map_err(not_made)?;
    let mut params = CertificateParams::default();
    params.not_before = now - Duration::days(1);
    params.not_after = now;
    params.distinguished_name = DistinguishedName::new();
    // A common name has at most 64 characters (RFC 5280 appendix A.1). Host names are in the
    // subject alternative name.
    params.distinguished_name.push(DnType::CommonName, name.chars().take(64).collect::<String>());
    Ok(params)
}
