//! Host names, their certificates, and the state of orders for certificates.

use serde::{Deserialize, Serialize};

use crate::domain::{CertificateProblem, Configured, Proof};
use crate::id::{AppId, HostName, NodeNumber, OrgId, quote_wildcard};

/// A certificate authority whose certificates clients trust: the one for the apps' own names, or the one for private
/// names. Each is created once and never replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppAuthority {
    /// The certificate, DER.
    pub certificate: Vec<u8>,
    /// The private key, PKCS#8, encrypted with the cluster's data key.
    pub key: Vec<u8>,
}

/// How long before the expiry of a certificate users are warned, in milliseconds: two weeks.
pub const EXPIRY_WARNING_MS: u64 = 14 * 24 * 3600 * 1000;

/// The maximum number of host names of one app.
pub const MAX_HOSTNAMES: usize = 1_000;

/// A host name that belongs to an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostnameEntry {
    /// The name. A leading `*.` matches exactly one label.
    pub name: HostName,
    pub app: AppId,
    /// Whether the cluster has to order a certificate for the name (ACME).
    pub acme: bool,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

/// The origin of a certificate. The first variant takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// A user imported the certificate.
    Custom,
    /// The cluster ordered the certificate from a CA (ACME, RFC 8555).
    Acme,
}

impl Source {
    /// What the user can do about a certificate of an app's host name that expires soon.
    pub fn remedy(self, hostname: &str, app: &str) -> String {
        let hostname = quote_wildcard(hostname);
        // The wildcard of the base domain has no app.
        let app = if app.is_empty() { String::new() } else { format!(" -a {app}") };
        match self {
            Self::Custom => format!(
                "import a new one with `skein certs import {hostname}{app} --fullchain FILE --private-key FILE`"
            ),
            Self::Acme => {
                format!("`skein certs check {hostname}{app}` says why the cluster has no new one yet")
            }
        }
    }
}

/// A certificate of a host name. It is validated before it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub host: HostName,
    pub source: Source,
    /// The certificate chain, DER, the host's own certificate first.
    pub chain: Vec<Vec<u8>>,
    /// The private key, encrypted with the cluster's data key.
    pub key: Vec<u8>,
    /// The start of the validity, in milliseconds since 1970.
    pub not_before_ms: u64,
    /// The end of the validity, in milliseconds since 1970.
    pub not_after_ms: u64,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

impl Certificate {
    /// Whether the certificate has expired, or expires within [`EXPIRY_WARNING_MS`] of `now_ms`.
    pub fn expires_soon(&self, now_ms: u64) -> bool {
        self.not_after_ms <= now_ms.saturating_add(EXPIRY_WARNING_MS)
    }
}

/// The ordered certificate for the own name of a destroyed app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptCertificate {
    /// The only organization whose next app of that name gets it.
    pub org: OrgId,
    pub certificate: Certificate,
}

/// The type of an ACME challenge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChallengeKind {
    /// A TLS handshake on port 443 (RFC 8737).
    TlsAlpn01,
    /// An HTTP request on port 80 (RFC 8555 section 8.3).
    Http01,
    /// A TXT record (RFC 8555 section 8.4). The only type that works for wildcards.
    Dns01,
}

/// A pending challenge. A host name has at most one at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    /// The host name of the certificate, including a leading `*.`.
    pub host: HostName,
    pub kind: ChallengeKind,
    pub token: String,
    /// The expected response: for HTTP-01 the key authorization, otherwise its SHA-256 hash in base64url
    /// without padding.
    pub answer: String,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

crate::formats! { Challenge: "challenge", }

/// The proof that a host name belongs to its app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    pub host: HostName,
    pub proof: Proof,
    /// When ownership was proven, in milliseconds since 1970.
    pub proven_ms: u64,
}

/// The result of the last attempt to get a certificate for a host name, and the time of the next one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issuance {
    pub host: HostName,
    pub failures: u32,
    /// When the next attempt is due, in milliseconds since 1970.
    pub next_ms: u64,
    /// Why there is no new certificate; `None` when there is no problem.
    pub trouble: Option<CertificateProblem>,
    /// The earliest time at which the CA allows another order, in milliseconds since 1970, if it named
    /// one.
    pub limited_ms: Option<u64>,
    /// Which DNS settings were correct.
    pub configured: Configured,
    /// When this result was found, in milliseconds since 1970.
    pub at_ms: u64,
}

/// A duty that one node at a time performs for the whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Duty {
    /// Checking host names and ordering their certificates.
    Certificates,
}

/// The longest duration of a lease, in milliseconds. If a lease ends later, the clock of the node that took it was
/// ahead. Without this limit, such a lease would keep every other node from the duty until then.
const LONGEST_LEASE_MS: u64 = 300_000;

/// The assignment of a duty to a node, for a limited time. Two nodes can perform a duty at the same time when
/// their clocks differ, so every duty has to tolerate that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub duty: Duty,
    pub node: NodeNumber,
    /// When the lease ends, in milliseconds since 1970.
    pub until_ms: u64,
}

impl Lease {
    pub fn holds_at(&self, now_ms: u64) -> bool {
        (now_ms + 1..=now_ms.saturating_add(LONGEST_LEASE_MS)).contains(&self.until_ms)
    }
}

/// The cluster's account at a certificate authority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeAccount {
    /// The directory URL of the CA (RFC 8555 section 7.1.1).
    pub directory: String,
    /// The account's credentials, encrypted with the cluster's data key.
    pub credentials: Vec<u8>,
}
