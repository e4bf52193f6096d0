//! The cluster's certificate authority, the node keys that it certifies, and the reader of node
//! certificates.

use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SanType,
};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use skein_model::NodeNumber;
use time::{Duration, OffsetDateTime};
use ulid::Ulid;
use x509_parser::extensions::GeneralName;

use super::{AUTHORITY_CONTEXT, DataKey, IdentityError, KEY_FILE, certificate_name, files, sha256};
use crate::key_pair::new_key;
use skein_clock as clock;

/// The lifetime of the CA's certificate.
const AUTHORITY_YEARS: i64 = 30;
/// The lifetime of a node's certificate.
const NODE_YEARS: i64 = 10;
/// The lifetime of a certificate of the API. Apple's systems refuse more than 825 days.
const API_YEARS: i64 = 1;

/// Why an operation of the CA or of a node's key failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthorityError {
    /// The certificate request is malformed, or its signature is wrong: the requester does not hold
    /// the key.
    #[error("the certificate request is not valid: {0}")]
    Request(String),
    #[error("the CA's key cannot be decrypted with this node's data key")]
    Decrypt(#[from] super::OpenError),
    /// The CA's key or certificate in the cluster store cannot be used.
    #[error("the CA's key or certificate cannot be used: {0}")]
    Unusable(String),
    #[error("a key or certificate cannot be made: {0}")]
    NotMade(String),
}

fn unusable(error: rcgen::Error) -> AuthorityError {
    AuthorityError::Unusable(error.to_string())
}

fn not_made(error: impl std::fmt::Display) -> AuthorityError {
    AuthorityError::NotMade(error.to_string())
}

/// Signs the certificates of nodes. Only nodes that hold the data key can decrypt the CA's
/// private key.
pub struct Authority {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Authority(…)")
    }
}

impl Authority {
    /// Generates a new CA.
    ///
    /// # Errors
    /// [`AuthorityError::NotMade`] if the key or certificate cannot be generated.
    pub fn generate() -> Result<Self, AuthorityError> {
        Self::from_params(params(AUTHORITY_YEARS, "Skein authority")?)
    }

    /// Generates the CA that replaces the one with this certificate. It has the same [`cluster_id`].
    ///
    /// # Errors
    /// As [`Self::generate`].
    pub fn succeed(previous: &[u8]) -> Result<Self, AuthorityError> {
        let mut params = params(AUTHORITY_YEARS, "Skein authority")?;
        params.distinguished_name.push(DnType::OrganizationalUnitName, cluster_id(previous).to_string());
        Self::from_params(params)
    }

    fn from_params(mut params: CertificateParams) -> Result<Self, AuthorityError> {
        let key = new_key().map_err(not_made)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(not_made)?.der().clone();
        Ok(Self { certificate, issuer: Issuer::new(params, key) })
    }

    /// Opens the CA from the cluster store: `facts::Settings::authority` and `authority_key`.
    ///
    /// # Errors
    /// [`AuthorityError`] if the key cannot be decrypted or does not belong to the certificate.
    pub fn open(certificate: &[u8], sealed_key: &[u8], data_key: &DataKey) -> Result<Self, AuthorityError> {
        let pkcs8 = data_key.open(AUTHORITY_CONTEXT, sealed_key)?;
        let key = key_pair(&pkcs8).map_err(unusable)?;
        let certificate = CertificateDer::from(certificate.to_vec());
        let (_, certified) =
            parse(&certificate).map_err(|error| AuthorityError::Unusable(error.to_string()))?;
        if certified != sha256(&key.subject_public_key_info()) {
            return Err(AuthorityError::Unusable("the key does not belong to the certificate".into()));
        }
        let issuer = Issuer::from_ca_cert_der(&certificate, key).map_err(unusable)?;
        Ok(Self { certificate, issuer })
    }

    /// Returns the CA's private key (PKCS#8), encrypted with the data key, as the cluster store
    /// stores it.
    pub fn seal(&self, data_key: &DataKey) -> Vec<u8> {
        data_key.seal(AUTHORITY_CONTEXT, self.issuer.key().serialized_der())
    }

    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// Signs a certificate (DER) for node `number`. Only the key is taken from the request; the
    /// signature of the request proves that the requester holds that key.
    ///
    /// # Errors
    /// [`AuthorityError::Request`] if the request is invalid.
    pub fn sign(&self, request: &[u8], number: NodeNumber) -> Result<Vec<u8>, AuthorityError> {
        let invalid = |error: rcgen::Error| AuthorityError::Request(error.to_string());
        let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(request))
            .map_err(invalid)?;
        let name = certificate_name(number);
        let mut params = params(NODE_YEARS, &name)?;
        // A node that renews its certificate with a clock that is ahead must not get one that begins in the future.
        if let Ok((_, authority)) = x509_parser::parse_x509_certificate(&self.certificate) {
            params.not_before = params.not_before.min(authority.validity().not_before.to_datetime());
        }
        params.subject_alt_names = vec![SanType::DnsName(name.try_into().map_err(not_made)?)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&request.public_key, &self.issuer).map_err(not_made)?;
        Ok(certificate.der().to_vec())
    }

    /// Issues a key and a certificate for the API at these addresses and host names. The certificate names no node, so
    /// the backhaul refuses it.
    ///
    /// # Errors
    /// [`AuthorityError::NotMade`] for a name that certificates can't have.
    pub fn certify_api(&self, names: Vec<String>) -> Result<CertifiedKey, AuthorityError> {
        let key = NodeKey::generate()?;
        let mut params = params(API_YEARS, "Skein API")?;
        params.subject_alt_names = CertificateParams::new(names).map_err(not_made)?.subject_alt_names;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key.0, &self.issuer).map_err(not_made)?;
        key.with_chain(certificate.der(), &self.certificate)
    }

    /// Returns the SHA-256 of the public key in a certificate request. The cluster store stores it for
    /// each node.
    ///
    /// # Errors
    /// [`AuthorityError::Request`] if the request is malformed or its signature is wrong.
    pub fn request_key_hash(request: &[u8]) -> Result<[u8; 32], AuthorityError> {
        let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(request))
            .map_err(|error| AuthorityError::Request(error.to_string()))?;
        Ok(sha256(&request.public_key.subject_public_key_info()))
    }
}

/// The id of the cluster that has the CA with this certificate. It is a part of the hash of the cluster's first
/// CA, which later CAs have in their names.
pub fn cluster_id(authority: &[u8]) -> Ulid {
    let inherited = x509_parser::parse_x509_certificate(authority).ok().and_then(|(_, authority)| {
        authority.subject().iter_organizational_unit().next()?.as_str().ok()?.parse().ok()
    });
    inherited
        .unwrap_or_else(|| Ulid::from_bytes(sha256(authority).first_chunk().copied().unwrap_or_default()))
}

fn params(years: i64, name: &str) -> Result<CertificateParams, AuthorityError> {
    let now = OffsetDateTime::from_unix_timestamp((clock::unix_ms() / 1000) as i64).map_err(not_made)?;
    let mut params = CertificateParams::default();
    // Nodes whose clocks are up to a day behind must accept the certificate too.
    params.not_before = now - Duration::days(1);
    params.not_after = now + Duration::days(365 * years);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}

fn key_pair(pkcs8: &[u8]) -> Result<KeyPair, rcgen::Error> {
    KeyPair::try_from(pkcs8)
}

/// A node's private key.
pub struct NodeKey(KeyPair);

impl std::fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NodeKey(…)")
    }
}

impl NodeKey {
    /// Generates a new key without storing it.
    pub fn generate() -> Result<Self, AuthorityError> {
        Ok(Self(new_key().map_err(not_made)?))
    }

    /// Loads the key from `data_dir`, or generates one and stores it there. A join that is repeated
    /// after a crash therefore uses the same key.
    ///
    /// # Errors
    /// [`IdentityError`] if the file is damaged or cannot be written.
    pub fn load_or_create(data_dir: &Path) -> Result<Self, IdentityError> {
        if let Some(key) = Self::load(data_dir)? {
            return Ok(key);
        }
        let key = Self::generate()?;
        key.save(data_dir)?;
        Ok(key)
    }

    pub(super) fn load(data_dir: &Path) -> Result<Option<Self>, IdentityError> {
        let Some(pem) = files::read(data_dir, KEY_FILE)? else { return Ok(None) };
        let damaged = |reason: String| IdentityError::Damaged { file: KEY_FILE, reason };
        let der = PrivatePkcs8KeyDer::from_pem_slice(&pem).map_err(|error| damaged(error.to_string()))?;
        let key = key_pair(der.secret_pkcs8_der()).map_err(|error| damaged(error.to_string()))?;
        Ok(Some(Self(key)))
    }

    pub(super) fn save(&self, data_dir: &Path) -> Result<(), IdentityError> {
        let pem = files::pem("PRIVATE KEY", self.0.serialized_der());
        Ok(files::write(data_dir, KEY_FILE, pem.as_bytes())?)
    }

    /// Returns a certificate request (DER) for this key.
    ///
    /// # Errors
    /// [`AuthorityError::NotMade`] if the key cannot sign.
    pub fn certificate_request(&self) -> Result<Vec<u8>, AuthorityError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        Ok(params.serialize_request(&self.0).map_err(not_made)?.der().to_vec())
    }

    /// Returns the SHA-256 of the public key.
    pub fn hash(&self) -> [u8; 32] {
        sha256(&self.0.subject_public_key_info())
    }

    /// The key for TLS, with its certificate and that of the CA. A client that knows only the hash of the
    /// CA's certificate needs the certificate itself.
    pub(super) fn with_chain(
        &self,
        certificate: &[u8],
        authority: &[u8],
    ) -> Result<CertifiedKey, AuthorityError> {
        let chain = [certificate, authority].map(|der| CertificateDer::from(der.to_vec()));
        CertifiedKey::from_der(chain.into(), self.private(), &skein_tls::provider()).map_err(not_made)
    }

    pub(crate) fn private(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.0.serialized_der().to_vec()))
    }

    /// Derives a secret for one purpose (HMAC-SHA256). Only the holder of this key can derive it.
    pub(crate) fn derive(&self, purpose: &str) -> [u8; 32] {
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, self.0.serialized_der());
        let mut bytes = [0; 32];
        bytes.copy_from_slice(ring::hmac::sign(&key, purpose.as_bytes()).as_ref());
        bytes
    }
}

/// The node that a certificate identifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerIdentity {
    pub number: NodeNumber,
    /// The SHA-256 of its public key.
    pub key_hash: [u8; 32],
}

/// Why a certificate does not identify a node of this cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnreadableCertificate {
    /// The peer presented no certificate.
    #[error("it has no certificate")]
    Missing,
    /// The certificate is not valid X.509.
    #[error("it is not a certificate")]
    NotX509,
    /// The certificate names no node, or more than one.
    #[error("it does not name a node")]
    NoNumber,
    /// Another CA signed it.
    #[error("it was not signed by this cluster's CA")]
    OtherAuthority,
}

/// Returns the node that a certificate names, if it names exactly one, and the SHA-256 of its key.
fn parse(certificate: &[u8]) -> Result<(Option<NodeNumber>, [u8; 32]), UnreadableCertificate> {
    let (trailing, x509) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| UnreadableCertificate::NotX509)?;
    if !trailing.is_empty() {
        return Err(UnreadableCertificate::NotX509);
    }
    let alternatives = x509.subject_alternative_name().map_err(|_| UnreadableCertificate::NotX509)?;
    let names = alternatives.iter().flat_map(|alternatives| &alternatives.value.general_names);
    let mut numbers = names.filter_map(|name| {
        let GeneralName::DNSName(name) = name else { return None };
        number_of(name)
    });
    let number = numbers.next().filter(|_| numbers.next().is_none());
    Ok((number, sha256(x509.tbs_certificate.subject_pki.raw)))
}

/// Returns the expiry time of a certificate (DER) in milliseconds since 1970, or `None` if it
/// cannot be parsed.
pub fn expires_at_ms(certificate: &[u8]) -> Option<u64> {
    let (_, x509) = x509_parser::parse_x509_certificate(certificate).ok()?;
    u64::try_from(x509.validity().not_after.timestamp()).ok()?.checked_mul(1000)
}

/// Whether less than a third of the lifetime of a certificate for a node or for the API is left.
pub fn is_due_for_renewal(certificate: &[u8], now_ms: u64) -> bool {
    let is_of_node = PeerIdentity::of_verified(certificate).is_ok();
    let third_ms = (if is_of_node { NODE_YEARS } else { API_YEARS }) as u64 * 365 * 24 * 3_600_000 / 3;
    expires_at_ms(certificate).is_none_or(|end_ms| end_ms.saturating_sub(now_ms) < third_ms)
}

fn number_of(name: &str) -> Option<NodeNumber> {
    let number = NodeNumber(name.strip_prefix('n')?.strip_suffix(".skein")?.parse().ok()?);
    (certificate_name(number) == name).then_some(number)
}

impl PeerIdentity {
    /// Reads a certificate whose chain and signature TLS has already verified.
    pub fn of_verified(certificate: &[u8]) -> Result<Self, UnreadableCertificate> {
        let (number, key_hash) = parse(certificate)?;
        Ok(Self { number: number.ok_or(UnreadableCertificate::NoNumber)?, key_hash })
    }

    /// Verifies that `authority` (DER) signed the certificate, and reads it.
    pub fn verify(certificate: &[u8], authority: &[u8]) -> Result<Self, UnreadableCertificate> {
        let identity = Self::of_verified(certificate)?;
        let (_, leaf) =
            x509_parser::parse_x509_certificate(certificate).map_err(|_| UnreadableCertificate::NotX509)?;
        let (_, root) = x509_parser::parse_x509_certificate(authority)
            .map_err(|_| UnreadableCertificate::OtherAuthority)?;
        leaf.verify_signature(Some(root.public_key())).map_err(|_| UnreadableCertificate::OtherAuthority)?;
        Ok(identity)
    }
}
