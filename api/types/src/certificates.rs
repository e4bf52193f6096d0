//! The JSON types of `/v1/apps/{app}/certificates`. The field names are those of the Machines API, except for
//! [`ExpiringJson`], which is a part of `/skein/v1/status`.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The body of `POST …/certificates/acme`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AcmeCertificate {
    pub hostname: String,
    /// See [`CustomCertificate::vouch`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub vouch: bool,
}

/// The body of `POST …/certificates/custom`.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CustomCertificate {
    pub hostname: String,
    /// The certificate chain in PEM format, the host's own certificate first.
    pub fullchain: String,
    /// The private key in PEM format.
    pub private_key: String,
    /// Whether the operator confirms that the host name belongs to the app, without a proof in DNS. This only
    /// has an effect with the operator's token, and only in clusters whose names are not in public DNS, such
    /// as a testbed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub vouch: bool,
}

impl std::fmt::Debug for CustomCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CustomCertificate").field("hostname", &self.hostname).finish_non_exhaustive()
    }
}

/// The response to `GET …/certificates`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateList {
    /// One page of host names, in alphabetical order.
    pub certificates: Vec<CertificateSummary>,
    /// The cursor of the next page; empty on the last page.
    pub next_cursor: String,
    /// The number of host names on all pages.
    pub total_count: usize,
}

/// A host name in the list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the reference of the Machines API describes the fields")]
pub struct CertificateSummary {
    pub hostname: String,
    pub status: String,
    pub configured: bool,
    pub acme_requested: bool,
    pub acme_alpn_configured: bool,
    pub acme_dns_configured: bool,
    pub acme_http_configured: bool,
    pub ownership_txt_configured: bool,
    pub has_custom_certificate: bool,
    pub has_fly_certificate: bool,
    pub dns_provider: String,
    pub created_at: String,
    pub updated_at: String,
}

/// A host name and its certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the reference of the Machines API describes the fields")]
pub struct CertificateDetail {
    pub hostname: String,
    /// `active`, `expired`, `pending_validation` (no certificate yet), or `pending_ownership` (there is a certificate,
    /// but it is not used without a proof that the name belongs to the app).
    pub status: String,
    /// Whether the host name has a valid certificate.
    pub configured: bool,
    pub acme_requested: bool,
    pub certificates: Vec<CertificateEntry>,
    pub dns_provider: String,
    pub dns_requirements: DnsRequirements,
    pub rate_limited_until: Option<String>,
    pub validation: Validation,
    pub validation_errors: Vec<ValidationError>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The response to `POST …/certificates/{hostname}/check`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateCheck {
    /// The host name and its certificates.
    #[serde(flatten)]
    pub detail: CertificateDetail,
    /// The records that DNS returns now.
    pub dns_records: DnsRecords,
}

/// The DNS records of a host name.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the reference of the Machines API describes the fields")]
pub struct DnsRecords {
    pub a: Vec<IpAddr>,
    pub aaaa: Vec<IpAddr>,
    pub cname: Vec<String>,
    pub resolved_addresses: Vec<IpAddr>,
    pub soa: String,
    pub acme_challenge_cname: String,
    pub ownership_txt: String,
}

/// One certificate of a host name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the reference of the Machines API describes the fields")]
pub struct CertificateEntry {
    /// `custom` or `fly`.
    pub source: String,
    pub status: String,
    pub issuer: String,
    pub created_at: String,
    pub expires_at: String,
    pub issued: Vec<Issued>,
}

/// An issued certificate, with the type of its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the reference of the Machines API describes the fields")]
pub struct Issued {
    /// `ecdsa` or `rsa`.
    #[serde(rename = "type")]
    pub kind: String,
    pub certificate_authority: String,
    pub expires_at: String,
}

/// The DNS records that the host name needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the reference of the Machines API describes the fields")]
pub struct DnsRequirements {
    pub a: Vec<IpAddr>,
    pub aaaa: Vec<IpAddr>,
    /// `<app>.<base domain>`.
    pub cname: String,
    pub acme_challenge: AcmeChallenge,
    pub ownership: Ownership,
    /// Whether the addresses do not prove ownership, because other apps share them. An extension of Skein.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// Whether `cname` leads to the app only if the operator gives it records of its own. An extension of Skein.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_alias: bool,
}

/// The delegation for DNS-01: `name` has to be a CNAME of `target`. `target` is empty if the host name is too
/// long for a delegation.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the reference of the Machines API describes the fields")]
pub struct AcmeChallenge {
    pub name: String,
    pub target: String,
}

/// The TXT record that proves ownership. Either value is accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the reference of the Machines API describes the fields")]
pub struct Ownership {
    pub name: String,
    pub app_value: String,
    pub org_value: String,
}

/// Which of the required DNS records were found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the reference of the Machines API describes the fields")]
pub struct Validation {
    pub alpn_configured: bool,
    pub dns_configured: bool,
    pub http_configured: bool,
    pub ownership_txt_configured: bool,
}

/// Why there is no certificate, and how to fix the problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the reference of the Machines API describes the fields")]
pub struct ValidationError {
    pub code: String,
    pub message: String,
    pub remediation: String,
    pub timestamp: String,
}

/// A certificate that has expired or expires soon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiringJson {
    pub hostname: String,
    /// The app of the host name.
    pub app: String,
    /// `custom` or `acme`.
    pub source: skein_model::facts::Source,
    /// When the certificate expires (RFC 3339).
    pub expires_at: String,
}
