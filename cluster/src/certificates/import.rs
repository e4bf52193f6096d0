//! Checks certificates that users provide or that an ACME CA has issued, and prepares them for the
//! cluster store.

use std::collections::BTreeSet;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use skein_model::facts::{Certificate, Facts, Source};
use skein_model::{AppId, HostName};
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use crate::backhaul::tls::provider;
use crate::identity::DataKey;

mod chain;

pub use chain::missing_issuer;

/// The maximum number of certificates in a chain.
const MAX_CHAIN: usize = 10;
/// The maximum size in bytes of a chain (PEM), and of a private key (PEM).
const MAX_BYTES: usize = 64 << 10;

/// Why a certificate was rejected. The user's input caused it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImportError {
    #[error("{0} has more than {MAX_BYTES} bytes; is it the right file?")]
    TooLarge(&'static str),
    #[error("fullchain holds no certificate: a PEM file with BEGIN CERTIFICATE is needed")]
    NoCertificate,
    #[error(
        "fullchain holds more than {MAX_CHAIN} certificates; only those of the host's own chain are needed"
    )]
    TooMany,
    #[error("private_key holds no private key: a PEM file with BEGIN PRIVATE KEY is needed")]
    NoKey,
    #[error(
        "the private key is encrypted; decrypt it first, for example with `openssl pkey -in key.pem -out plain.pem`"
    )]
    EncryptedKey,
    #[error("{0} is truncated: the END line of its last part is missing")]
    Truncated(&'static str),
    #[error("{what} is damaged: {reason}")]
    Damaged { what: &'static str, reason: String },
    #[error("the certificate has expired: it ended on {0}")]
    Expired(String),
    #[error("the certificate is not valid yet: it begins on {0}")]
    NotYet(String),
    #[error("the private key does not belong to the certificate")]
    KeyMismatch,
    #[error("the certificate is not for {host}: {}", list_names(.names))]
    Host { host: HostName, names: Vec<String> },
    #[error(
        "the private key cannot be used: {0}; ECDSA P-256 and P-384, Ed25519 and RSA of 2048 to 4096 bits are supported"
    )]
    Key(String),
}

fn list_names(names: &[String]) -> String {
    if names.is_empty() {
        "it has no host names".to_owned()
    } else {
        format!("its names are {}", names.join(", "))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyKind {
    /// RSA. The certificate is served over TLS 1.3 only.
    Rsa,
    /// ECDSA or Ed25519.
    Curve,
}

/// Details of a certificate for display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateDetails {
    /// The organization or common name of the issuer.
    pub issuer: String,
    pub kind: KeyKind,
}

/// Checks a chain and its private key (both PEM) for `host` at the time `now_ms`. Returns the
/// certificate for the cluster store, with its key encrypted.
///
/// # Errors
/// [`ImportError`] for the first problem found.
pub fn import(
    host: &HostName,
    fullchain: &str,
    private_key: &str,
    data_key: &DataKey,
    now_ms: u64,
) -> Result<Certificate, ImportError> {
    for (what, text) in [("fullchain", fullchain), ("private_key", private_key)] {
        if text.len() > MAX_BYTES {
            return Err(ImportError::TooLarge(what));
        }
    }
    let chain = parse_chain(&normalize(fullchain))?;
    let key = parse_key(&normalize(private_key))?;
    let leaf_index = chain.iter().position(|certificate| check_key_match(certificate, &key).is_ok());
    let chain = chain::sort(chain, leaf_index.unwrap_or(0));
    let leaf = parse(&chain[0])?;
    let not_before_ms = unix_ms(leaf.validity().not_before.timestamp());
    let not_after_ms = unix_ms(leaf.validity().not_after.timestamp());
    if not_after_ms <= now_ms {
        return Err(ImportError::Expired(format_date(not_after_ms)));
    }
    if not_before_ms > now_ms {
        return Err(ImportError::NotYet(format_date(not_before_ms)));
    }
    let names = names(&leaf)?;
    if !names.iter().any(|name| matches_host(name, host)) {
        return Err(ImportError::Host { host: host.clone(), names });
    }
    check_key_match(&chain[0], &key)?;
    Ok(Certificate {
        host: host.clone(),
        source: Source::Custom,
        chain: chain.iter().map(|certificate| certificate.to_vec()).collect(),
        key: data_key.seal(key_context(host), key.secret_der()),
        not_before_ms,
        not_after_ms,
        created_ms: now_ms,
    })
}

/// Returns the encryption context of a host's private key. It prevents another encrypted secret
/// from being accepted in its place.
pub(crate) fn key_context(host: &HostName) -> String {
    format!("skein certificate key {host}")
}

/// Reads the details of a certificate (DER); `None` if it cannot be parsed.
pub fn describe(certificate: &[u8]) -> Option<CertificateDetails> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let issuer = parsed.issuer();
    let name = issuer.iter_organization().chain(issuer.iter_common_name()).next();
    let name = name.and_then(|name| name.as_str().ok()).map_or_else(|| issuer.to_string(), str::to_owned);
    let rsa = matches!(parsed.public_key().parsed(), Ok(x509_parser::public_key::PublicKey::RSA(_)));
    Some(CertificateDetails { issuer: name, kind: if rsa { KeyKind::Rsa } else { KeyKind::Curve } })
}

/// Whether a client would accept a certificate for a host name of another app than `app`. A certificate that can't be
/// read counts as one.
pub fn covers_other_apps(facts: &Facts, app: AppId, certificate: &Certificate) -> bool {
    let leaf = certificate.chain.first().and_then(|leaf| x509_parser::parse_x509_certificate(leaf).ok());
    let names = leaf.and_then(|(_, leaf)| names(&leaf).ok());
    names.is_none_or(|names| names.iter().any(|name| facts.covers_other_app(app, name.trim_end_matches('.'))))
}

/// Normalizes PEM text from editors, environment variables and JSON files: removes byte order
/// marks, indentation and quotes, turns carriage returns and a literal `\n` into line feeds, and adds the line
/// break that is missing between files that were joined without one.
fn normalize(text: &str) -> String {
    let text = text.replace("\\r", "").replace("\\n", "\n").replace('\r', "\n");
    let lines =
        text.lines().map(|line| line.trim_matches(|c: char| c.is_whitespace() || "\u{feff}\"'".contains(c)));
    let lines = lines.filter(|line| !line.is_empty());
    let parts = lines.flat_map(|line| match line.split_once("----------BEGIN ") {
        Some((end, begin)) if end.starts_with("-----END ") => [end, "-----\n-----BEGIN ", begin, "\n"],
        _ => [line, "\n", "", ""],
    });
    parts.collect()
}

/// Reads the certificates, each of them once.
fn parse_chain(text: &str) -> Result<Vec<CertificateDer<'static>>, ImportError> {
    const WHAT: &str = "fullchain";
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes());
    let all: Vec<_> = certificates.collect::<Result<_, _>>().map_err(|error| unreadable(WHAT, error))?;
    if all.len() > MAX_CHAIN {
        return Err(ImportError::TooMany);
    }
    let mut chain = Vec::with_capacity(all.len());
    for certificate in all {
        if !chain.contains(&certificate) {
            chain.push(certificate);
        }
    }
    if chain.is_empty() { Err(ImportError::NoCertificate) } else { Ok(chain) }
}

fn parse_key(text: &str) -> Result<PrivateKeyDer<'static>, ImportError> {
    const WHAT: &str = "private_key";
    // The markers of PKCS#8 (RFC 5958) and of OpenSSL's older format.
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(ImportError::EncryptedKey);
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        if matches!(error, pem::Error::NoItemsFound) { ImportError::NoKey } else { unreadable(WHAT, error) }
    })
}

/// Describes the error without quoting the input, which may be a private key.
fn unreadable(what: &'static str, error: pem::Error) -> ImportError {
    let reason = match error {
        pem::Error::MissingSectionEnd { .. } => return ImportError::Truncated(what),
        pem::Error::IllegalSectionStart { .. } => "a BEGIN line is not whole",
        pem::Error::Base64Decode(_) => "the text between BEGIN and END is not base64",
        pem::Error::Io(_) | pem::Error::NoItemsFound | pem::Error::SectionTooLarge | _ => "it is not PEM",
    };
    ImportError::Damaged { what, reason: reason.to_owned() }
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, ImportError> {
    let damaged = |reason: String| ImportError::Damaged { what: "the first certificate", reason };
    let (trailing, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|error| damaged(error.to_string()))?;
    if !trailing.is_empty() {
        return Err(damaged("something follows it".into()));
    }
    Ok(parsed)
}

/// Returns the DNS names of a certificate, followed by its common name, each of them once.
fn names(leaf: &X509Certificate<'_>) -> Result<Vec<String>, ImportError> {
    let alternatives = leaf
        .subject_alternative_name()
        .map_err(|error| ImportError::Damaged { what: "the first certificate", reason: error.to_string() })?;
    let alternatives = alternatives
        .iter()
        .flat_map(|extension| &extension.value.general_names)
        .filter_map(|name| if let GeneralName::DNSName(name) = name { Some(*name) } else { None });
    let common = leaf.subject().iter_common_name().filter_map(|name| name.as_str().ok());
    let mut seen = BTreeSet::new();
    let names = alternatives.chain(common).map(str::to_ascii_lowercase);
    Ok(names.filter(|name| seen.insert(name.clone())).collect())
}

/// Whether a name in a certificate matches the host (RFC 6125 section 6.4).
fn matches_host(name: &str, host: &HostName) -> bool {
    let host = host.as_str();
    let matches_wildcard = || Some(name.strip_prefix("*.")? == host.split_once('.')?.1);
    name == host || (!host.starts_with("*.") && matches_wildcard().unwrap_or(false))
}

fn check_key_match(
    certificate: &CertificateDer<'static>,
    key: &PrivateKeyDer<'static>,
) -> Result<(), ImportError> {
    match CertifiedKey::from_der(vec![certificate.clone()], key.clone_key(), &provider()) {
        Ok(_) => Ok(()),
        Err(rustls::Error::InconsistentKeys(_)) => Err(ImportError::KeyMismatch),
        Err(error) => Err(ImportError::Key(error.to_string())),
    }
}

fn unix_ms(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}

/// Formats the date for an error message.
fn format_date(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms / 1000)
        .ok()
        .and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok());
    time.map_or_else(|| "a date after the year 9999".to_owned(), |time| time.date().to_string())
}

#[cfg(test)]
mod tests;
