//! The reasons for a missing certificate, and their codes.

use serde::{Deserialize, Serialize};

/// The longest stored detail, in characters. CAs can return long messages.
const MAX_DETAIL: usize = 400;

/// Why there is no certificate. New variants are added at the end, because stored values of older builds must
/// stay readable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Reason {
    /// The node that checked the name has no certificate authority configured.
    NotConfigured,
    /// The DNS servers did not answer.
    DnsUnanswered,
    /// The host name has no addresses, and no record proves that it belongs to the app.
    NoRecords,
    /// The name's addresses do not prove that it belongs to the app, and no other record does.
    NotOwned,
    /// `_fly-ownership` names another app or organization.
    OwnedElsewhere,
    /// A wildcard name has no delegation for DNS-01.
    NotDelegated,
    /// `_acme-challenge` is delegated to another name.
    DelegatedElsewhere,
    /// The name belongs to the app, but it has no address, or also addresses that are not the app's. The detail
    /// lists these.
    NoAddress,
    /// The CA does not respond.
    AuthorityUnreachable,
    /// The CA rejected the cluster's account.
    AccountRefused,
    /// The CA's rate limit was reached, or would be by another attempt.
    RateLimited,
    /// The CA does not issue certificates for this name.
    NameRefused,
    /// A CAA record forbids this CA to issue certificates for the name.
    CaaForbids,
    /// The CA could not resolve the name.
    AuthorityDns,
    /// The CA could not connect to the name's address.
    Unconnected,
    /// The CA received a wrong response to the challenge.
    WrongAnswer,
    /// The TLS handshake of the CA failed.
    TlsFailed,
    /// A live edge has not received the challenge yet, or the challenge could not be stored.
    EdgesBehind,
    /// The CA reported an internal error.
    AuthorityFailed,
    /// The certificate could not be requested, or the one that the CA returned could not be used or stored.
    BadCertificate,
}

/// Why there is no certificate, with details.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateProblem {
    pub reason: Reason,
    /// What was found, or the CA's error text. May be empty; at most 400 characters.
    pub detail: String,
}

impl CertificateProblem {
    /// Removes control characters from the detail, and truncates it if it is too long.
    pub fn new(reason: Reason, detail: &str) -> Self {
        let detail = detail.chars().filter(|c| !c.is_control()).take(MAX_DETAIL).collect();
        Self { reason, detail }
    }

    /// Maps the problem document of a certificate authority (RFC 8555 section 6.7). `kind` is its type,
    /// `detail` its text.
    pub fn of_problem(kind: &str, detail: &str) -> Self {
        let reason = match kind.strip_prefix("urn:ietf:params:acme:error:").unwrap_or_default() {
            "accountDoesNotExist"
            | "externalAccountRequired"
            | "invalidContact"
            | "unsupportedContact"
            | "userActionRequired" => Reason::AccountRefused,
            "rateLimited" => Reason::RateLimited,
            "rejectedIdentifier" | "unsupportedIdentifier" => Reason::NameRefused,
            "caa" => Reason::CaaForbids,
            "dns" => Reason::AuthorityDns,
            "connection" => Reason::Unconnected,
            "incorrectResponse" | "unauthorized" => Reason::WrongAnswer,
            "tls" => Reason::TlsFailed,
            _ => Reason::AuthorityFailed,
        };
        Self::new(reason, detail)
    }
}

impl Reason {
    /// The code of the reason in API responses.
    pub fn code(self) -> &'static str {
        match self {
            Self::NotConfigured => "acme_not_configured",
            Self::DnsUnanswered => "dns_unanswered",
            Self::NoRecords => "no_dns_records",
            Self::NotOwned => "ownership_missing",
            Self::OwnedElsewhere => "ownership_mismatch",
            Self::NotDelegated => "acme_challenge_missing",
            Self::DelegatedElsewhere => "acme_challenge_mismatch",
            Self::NoAddress => "no_address",
            Self::AuthorityUnreachable => "authority_unreachable",
            Self::AccountRefused => "account_refused",
            Self::RateLimited => "rate_limited",
            Self::NameRefused => "name_refused",
            Self::CaaForbids => "caa_forbids",
            Self::AuthorityDns => "authority_dns",
            Self::Unconnected => "connection_failed",
            Self::WrongAnswer => "wrong_answer",
            Self::TlsFailed => "tls_failed",
            Self::EdgesBehind => "edges_behind",
            Self::AuthorityFailed => "authority_failed",
            Self::BadCertificate => "bad_certificate",
        }
    }

    /// Whether a DNS lookup can detect the problem.
    pub(super) fn is_dns_problem(self) -> bool {
        matches!(
            self,
            Self::DnsUnanswered
                | Self::NoRecords
                | Self::NotOwned
                | Self::OwnedElsewhere
                | Self::NotDelegated
                | Self::DelegatedElsewhere
                | Self::NoAddress
        )
    }

    /// Whether a quick retry is harmless, because the failure does not count against the CA's rate limit.
    pub(super) fn allows_quick_retry(self) -> bool {
        let is_unrelated_to_host = matches!(
            self,
            Self::NotConfigured | Self::AuthorityUnreachable | Self::EdgesBehind | Self::AuthorityFailed
        );
        is_unrelated_to_host || self.is_dns_problem()
    }
}
