//! Converts host names and certificates to the JSON types of the Machines API.

use std::net::IpAddr;

use skein_api_types::certificates::{
    AcmeChallenge, CertificateDetail, CertificateEntry, CertificateSummary, DnsRecords, DnsRequirements,
    Issued, Ownership, Validation, ValidationError,
};
use skein_clock as clock;
use skein_cluster::certificates::{KeyKind, describe, missing_issuer};
use skein_model::domain::{Configured, ExpectedRecords, Records};
use skein_model::facts::{AddressKind, Certificate, Facts, HostnameEntry, Issuance, Source};
use skein_model::tls::Coverage;

/// The status of a host name. `certificates` may include some that must not be served.
pub(super) fn status(facts: &Facts, certificates: &[&Certificate], now_ms: u64) -> &'static str {
    let served = || certificates.iter().filter(|certificate| facts.is_served(certificate));
    if served().any(|certificate| now_ms < certificate.not_after_ms) {
        "active"
    } else if served().next().is_some() {
        "expired"
    } else if certificates.is_empty() {
        "pending_validation"
    } else {
        "pending_ownership"
    }
}

/// The certificates of a host name. The own name of an app also has those of the wildcard, if all its ports
/// can use them.
fn certificates_of<'f>(
    facts: &'f Facts,
    hostname: &HostnameEntry,
    coverage: Coverage,
) -> Vec<&'f Certificate> {
    let name = hostname.name.as_str();
    let own = [Source::Custom, Source::Acme].into_iter().filter_map(|source| facts.certificate(name, source));
    let uses_wildcard = coverage == Coverage::Any && facts.is_own_name(hostname.app, name);
    let of_wildcard = uses_wildcard.then(|| facts.wildcard_certificates());
    own.chain(of_wildcard.into_iter().flatten()).map(|certificate| &**certificate).collect()
}

/// The entry of a host name in a list.
pub(super) fn summary(
    facts: &Facts,
    hostname: &HostnameEntry,
    coverage: Coverage,
    now_ms: u64,
) -> CertificateSummary {
    let certificates = certificates_of(facts, hostname, coverage);
    let status = status(facts, &certificates, now_ms);
    let updated =
        certificates.iter().map(|certificate| certificate.created_ms).max().unwrap_or(hostname.created_ms);
    let has = |source| certificates.iter().any(|certificate| certificate.source == source);
    let configured = facts
        .issuance(hostname.name.as_str())
        .map_or_else(Configured::default, |issuance| issuance.configured);
    CertificateSummary {
        hostname: hostname.name.to_string(),
        status: status.to_owned(),
        configured: status == "active",
        acme_requested: hostname.acme,
        acme_alpn_configured: configured.alpn,
        acme_dns_configured: configured.dns,
        acme_http_configured: configured.http,
        ownership_txt_configured: configured.text,
        has_custom_certificate: has(Source::Custom),
        has_fly_certificate: has(Source::Acme),
        dns_provider: String::new(),
        created_at: clock::rfc3339(hostname.created_ms),
        updated_at: clock::rfc3339(updated),
    }
}

/// The detailed view of a single host name.
pub(super) fn detail(
    facts: &Facts,
    hostname: &HostnameEntry,
    coverage: Coverage,
    now_ms: u64,
) -> CertificateDetail {
    let certificates = certificates_of(facts, hostname, coverage);
    let status = status(facts, &certificates, now_ms);
    let addresses = facts.dns_addresses(hostname.app);
    let (a, aaaa) = addresses.iter().map(|(ip, _)| *ip).partition(IpAddr::is_ipv4);
    let is_proven = facts.needs_no_proof(hostname.name.as_str())
        || addresses.iter().any(|(_, kind)| *kind == AddressKind::V6);
    let bare = hostname.name.as_str().trim_start_matches("*.");
    let issuance = facts.issuance(hostname.name.as_str());
    let Configured { alpn, dns, http, text } =
        issuance.map_or_else(Configured::default, |issuance| issuance.configured);
    let limited_ms = issuance.and_then(|issuance| issuance.limited_ms).filter(|until| *until > now_ms);
    let expected = ExpectedRecords::of(facts, hostname).unwrap_or_default();
    CertificateDetail {
        hostname: hostname.name.to_string(),
        status: status.to_owned(),
        configured: status == "active",
        acme_requested: hostname.acme,
        certificates: certificates.into_iter().map(|certificate| entry(facts, certificate, now_ms)).collect(),
        dns_provider: String::new(),
        dns_requirements: DnsRequirements {
            a,
            aaaa,
            shared: !is_proven && !expected.accepts_shared_addresses && !addresses.is_empty(),
            cname: expected.cname.clone(),
            no_alias: !expected.can_be_alias(),
            acme_challenge: AcmeChallenge {
                name: format!("_acme-challenge.{bare}"),
                target: expected.acme_challenge.clone().unwrap_or_default(),
            },
            ownership: Ownership {
                name: format!("_fly-ownership.{bare}"),
                app_value: expected.ownership[0].clone(),
                org_value: expected.ownership[1].clone(),
            },
        },
        rate_limited_until: limited_ms.map(clock::rfc3339),
        validation: Validation {
            alpn_configured: alpn,
            dns_configured: dns,
            http_configured: http,
            ownership_txt_configured: text,
        },
        validation_errors: issuance
            .and_then(|issuance| validation_error(issuance, &expected))
            .into_iter()
            .collect(),
        warning: None,
    }
}

fn validation_error(issuance: &Issuance, expected: &ExpectedRecords) -> Option<ValidationError> {
    let trouble = issuance.trouble.as_ref()?;
    Some(ValidationError {
        code: trouble.reason.code().to_owned(),
        message: trouble.message(expected),
        remediation: trouble.remedy(expected),
        timestamp: clock::rfc3339(issuance.at_ms),
    })
}

fn entry(facts: &Facts, certificate: &Certificate, now_ms: u64) -> CertificateEntry {
    let described = certificate.chain.first().and_then(|leaf| describe(leaf));
    let (issuer, kind) = described.map_or((String::new(), ""), |described| {
        (described.issuer, if described.kind == KeyKind::Rsa { "rsa" } else { "ecdsa" })
    });
    let expires_at = clock::rfc3339(certificate.not_after_ms);
    CertificateEntry {
        source: if certificate.source == Source::Custom { "custom" } else { "fly" }.to_owned(),
        status: status(facts, &[certificate], now_ms).to_owned(),
        issuer: issuer.clone(),
        created_at: clock::rfc3339(certificate.created_ms),
        expires_at: expires_at.clone(),
        issued: vec![Issued { kind: kind.to_owned(), certificate_authority: issuer, expires_at }],
    }
}

/// The DNS records that were found for a host name.
pub(super) fn dns_records(records: Records) -> DnsRecords {
    let (a, aaaa) = records.addresses.iter().copied().partition(IpAddr::is_ipv4);
    DnsRecords {
        a,
        aaaa,
        cname: records.cname,
        resolved_addresses: records.addresses,
        soa: records.soa.unwrap_or_default(),
        acme_challenge_cname: records.acme_challenge.unwrap_or_default(),
        ownership_txt: records.ownership.join("; "),
    }
}

/// Describes the problems that a custom certificate has although it is accepted.
pub(super) fn warning(certificate: &Certificate, now_ms: u64) -> Option<String> {
    let kind = certificate.chain.first().and_then(|leaf| describe(leaf)).map(|described| described.kind);
    let rsa = (kind == Some(KeyKind::Rsa)).then_some(
        "its key is RSA, which is served over TLS 1.3 only: clients of TLS 1.2 are refused; ECDSA serves both",
    );
    let missing = missing_issuer(&certificate.chain).map(|issuer| {
        format!("the certificate of its issuer ({issuer}) is missing from fullchain: clients that do not know it refuse the chain")
    });
    let expiry = certificate
        .expires_soon(now_ms)
        .then(|| format!("it ends on {}", clock::rfc3339(certificate.not_after_ms)));
    let warnings: Vec<String> = rsa.map(str::to_owned).into_iter().chain(missing).chain(expiry).collect();
    (!warnings.is_empty()).then(|| warnings.join("; "))
}
