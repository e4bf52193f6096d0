//! Custom host names: which DNS records a host name needs, whether its records prove that it belongs to an
//! app, which ACME challenges can succeed, and why there is no certificate ([`Reason`]).
//!
//! The functions here judge DNS records that the caller has looked up. They do not look up records or order
//! certificates.
//!
//! Source: `networking/custom-domain` and `machines/api/certificates-resource` of `superfly/docs`.

mod advice;
pub mod due;
mod proof;
pub mod reason;

use std::net::IpAddr;

pub use proof::{Configured, Proof};
pub use reason::{CertificateProblem, Reason};

use crate::facts::{AddressKind, ChallengeKind, Facts, HostnameEntry, WILDCARD_OWNER};
use crate::tls::is_local;

/// The DNS records of a host name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Records {
    /// The addresses, after following CNAME records.
    pub addresses: Vec<IpAddr>,
    /// The targets of the CNAME records that were followed.
    pub cname: Vec<String>,
    /// The CNAME target of `_acme-challenge.<host>`.
    pub acme_challenge: Option<String>,
    /// The TXT records at `_fly-ownership.<host>`, one element for each record.
    pub ownership: Vec<String>,
    /// The primary name server of the host name's zone.
    pub soa: Option<String>,
    /// The first lookup that failed, with its error. Other fields may then be incomplete.
    pub unanswered: Option<String>,
}

/// The DNS records that a host name of an app needs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ExpectedRecords {
    /// The host name without its `*.`.
    pub bare: String,
    /// Whether the host name is a wildcard.
    pub wildcard: bool,
    /// The app's public addresses. Of these, only its own IPv6 addresses name the app.
    pub addresses: Vec<(IpAddr, AddressKind)>,
    /// `<app>.<base domain>`.
    pub cname: String,
    /// The required CNAME target of `_acme-challenge.<host>`; `None` when the target would be too long for
    /// DNS, or the cluster has no name server.
    pub acme_challenge: Option<String>,
    /// The accepted TXT values at `_fly-ownership.<host>`: one for the app and one for its organization.
    pub ownership: [String; 2],
    /// Whether the name belongs to the app without any DNS record: it is the app's own name, or the operator
    /// confirmed it.
    pub needs_no_proof: bool,
    /// Whether loopback addresses count as the app's own, because a testbed maps its public addresses to
    /// loopback.
    pub local: bool,
    /// Whether the cluster answers DNS queries for its base domain, which DNS-01 needs.
    pub has_name_server: bool,
    /// Whether the name is `*.<base domain>`, which belongs to no app.
    pub is_of_cluster: bool,
    /// Whether the servers' addresses prove ownership, although all apps share them.
    pub accepts_shared_addresses: bool,
}

impl ExpectedRecords {
    /// The records for a host name; `None` when its app no longer exists.
    pub fn of(facts: &Facts, hostname: &HostnameEntry) -> Option<Self> {
        if hostname.app == WILDCARD_OWNER {
            return Self::of_cluster(facts);
        }
        let app = facts.app(hostname.app)?;
        let settings = facts.settings()?;
        let name = hostname.name.as_str();
        let bare = name.strip_prefix("*.");
        // An earlier proof counts, so that a certificate is still renewed after a second organization was created.
        let is_trusted = facts.orgs().nth(1).is_none()
            || !facts.is_tenant(app.org)
            || facts.proof(name) == Some(Proof::Address);
        Some(Self {
            bare: bare.unwrap_or(name).to_owned(),
            wildcard: bare.is_some(),
            addresses: facts.public_addresses(app.id),
            cname: format!("{}.{}", app.name, settings.base_domain),
            acme_challenge: if facts.has_name_server() { facts.acme_target(hostname) } else { None },
            ownership: [format!("app-{}", app.id), format!("org-{}", app.org)],
            needs_no_proof: facts.needs_no_proof(name),
            local: is_local(&settings.base_domain),
            has_name_server: facts.has_name_server(),
            is_of_cluster: false,
            accepts_shared_addresses: is_trusted && can_use_shared_addresses(facts, hostname),
        })
    }

    /// The records for a host name that the operator adds, to an app of any organization.
    pub fn for_operator(facts: &Facts, hostname: &HostnameEntry) -> Option<Self> {
        let accepts_shared_addresses = can_use_shared_addresses(facts, hostname);
        Some(Self { accepts_shared_addresses, ..Self::of(facts, hostname)? })
    }

    fn of_cluster(facts: &Facts) -> Option<Self> {
        let mark = facts.delegation_mark()?;
        Some(Self {
            bare: facts.settings()?.base_domain.clone(),
            wildcard: true,
            addresses: Vec::new(),
            cname: String::new(),
            acme_challenge: None,
            ownership: [mark.clone(), mark],
            needs_no_proof: true,
            local: false,
            has_name_server: facts.has_name_server(),
            is_of_cluster: true,
            accepts_shared_addresses: false,
        })
    }

    fn has_address(&self, kind: AddressKind) -> bool {
        self.addresses.iter().any(|(_, own)| *own == kind)
    }

    /// Whether a CNAME record of the app's own name leads to the app. Without a name server of the cluster, that name
    /// usually has the shared addresses.
    pub fn can_be_alias(&self) -> bool {
        self.has_name_server || self.has_address(AddressKind::SharedV4)
    }

    /// The app's name, which is the first label of `cname`.
    fn app_name(&self) -> &str {
        self.cname.split('.').next().unwrap_or_default()
    }

    fn is_app_address(&self, ip: &IpAddr) -> bool {
        self.addresses.iter().any(|(own, _)| own == ip) || (self.local && ip.is_loopback())
    }

    /// Whether the address proves that the name belongs to this app. Of the public addresses, only IPv6 addresses do,
    /// because each is assigned to one app and never reused.
    fn proves_ownership(&self, ip: &IpAddr) -> bool {
        let is_own_v6 = |(own, kind): &(IpAddr, AddressKind)| own == ip && *kind == AddressKind::V6;
        self.addresses.iter().any(is_own_v6) || (self.local && ip.is_loopback())
    }

    /// Whether the name has addresses and all of them are the app's, so that no other proxy is in between.
    fn is_direct(&self, records: &Records) -> bool {
        !records.addresses.is_empty() && records.addresses.iter().all(|ip| self.is_app_address(ip))
    }

    fn is_delegated(&self, records: &Records) -> bool {
        if self.is_of_cluster {
            return self.has_ownership_text(records);
        }
        let targets = records.acme_challenge.as_deref().zip(self.acme_challenge.as_deref());
        targets.is_some_and(|(found, expected)| same_name(found, expected))
    }

    fn has_ownership_text(&self, records: &Records) -> bool {
        let values = records.ownership.iter().flat_map(|text| text.split(';')).map(str::trim);
        values.into_iter().any(|value| self.ownership.iter().any(|own| own.eq_ignore_ascii_case(value)))
    }

    /// Checks which DNS settings are correct.
    pub fn configured(&self, records: &Records) -> Configured {
        let direct = self.is_direct(records) && !self.wildcard;
        let text = self.has_ownership_text(records);
        let via_proxy = (text || self.needs_no_proof) && !self.wildcard && !records.addresses.is_empty();
        Configured { alpn: direct, dns: self.is_delegated(records), http: direct || via_proxy, text }
    }

    /// The strongest proof that the name belongs to this app, if any.
    pub fn proof(&self, records: &Records) -> Option<Proof> {
        let proof = self.proof_naming_the_app(records);
        let by_shared_addresses =
            self.accepts_shared_addresses && self.is_direct(records) && !self.may_name_another_app(records);
        if by_shared_addresses && proof != Some(Proof::Text) { Some(Proof::Address) } else { proof }
    }

    fn may_name_another_app(&self, records: &Records) -> bool {
        let below_base = self.cname[self.app_name().len()..].to_ascii_lowercase();
        let is_own =
            |target: &str| self.acme_challenge.iter().chain([&self.cname]).any(|own| same_name(own, target));
        let is_foreign = |target: &String| {
            target.trim_end_matches('.').to_ascii_lowercase().ends_with(&below_base) && !is_own(target)
        };
        records.unanswered.is_some()
            || (!records.ownership.is_empty() && !self.has_ownership_text(records))
            || records.cname.iter().chain(&records.acme_challenge).any(is_foreign)
    }

    /// The strongest proof that does not rest on shared addresses. Only such a proof decides between two apps.
    pub fn proof_naming_the_app(&self, records: &Records) -> Option<Proof> {
        if self.has_ownership_text(records) {
            return Some(Proof::Text);
        }
        // Without an IPv6 address of its own in DNS, the app is known only by its name.
        let has_own_v6 = self.has_address(AddressKind::V6) && self.has_name_server;
        let is_alias = !self.wildcard
            && !has_own_v6
            && records.cname.iter().any(|target| same_name(target, &self.cname));
        if is_alias || records.addresses.iter().any(|ip| self.proves_ownership(ip)) {
            return Some(Proof::Address);
        }
        self.is_delegated(records).then_some(Proof::Delegation)
    }

    /// The ACME challenges that can succeed, the most promising first. TLS-ALPN-01 comes first because it
    /// needs no port but 443. It is left out behind a proxy, because the handshake would end at the proxy.
    pub fn possible_challenges(&self, records: &Records) -> Vec<ChallengeKind> {
        let Configured { alpn, dns, http, .. } = self.configured(records);
        let mut challenges = Vec::new();
        if alpn {
            challenges.push(ChallengeKind::TlsAlpn01);
        } else if dns {
            challenges.push(ChallengeKind::Dns01);
        }
        if http {
            challenges.push(ChallengeKind::Http01);
        }
        if dns && alpn {
            challenges.push(ChallengeKind::Dns01);
        }
        challenges
    }

    /// Why no certificate can be ordered with these records; `None` when one can be ordered.
    pub fn trouble(&self, records: &Records) -> Option<CertificateProblem> {
        let proven = self.needs_no_proof || self.proof(records).is_some();
        if (!proven || self.possible_challenges(records).is_empty())
            && let Some(unanswered) = &records.unanswered
        {
            return Some(CertificateProblem::new(Reason::DnsUnanswered, unanswered));
        }
        if self.wildcard && !self.is_delegated(records) {
            return Some(match &records.acme_challenge {
                Some(found) => CertificateProblem::new(Reason::DelegatedElsewhere, found),
                None => CertificateProblem::new(Reason::NotDelegated, ""),
            });
        }
        if !proven {
            return Some(self.ownership_trouble(records));
        }
        if !self.possible_challenges(records).is_empty() {
            return None;
        }
        let foreign = records.addresses.iter().filter(|ip| !self.is_app_address(ip));
        let foreign: Vec<String> = foreign.map(ToString::to_string).collect();
        Some(CertificateProblem::new(Reason::NoAddress, &foreign.join(", ")))
    }

    /// Why the records do not prove that the name belongs to this app.
    pub fn ownership_trouble(&self, records: &Records) -> CertificateProblem {
        if let Some(unanswered) = &records.unanswered {
            return CertificateProblem::new(Reason::DnsUnanswered, unanswered);
        }
        if !records.ownership.is_empty() {
            return CertificateProblem::new(Reason::OwnedElsewhere, &records.ownership.join("; "));
        }
        if records.addresses.is_empty() {
            return CertificateProblem::new(Reason::NoRecords, "");
        }
        let addresses: Vec<String> = records.addresses.iter().map(ToString::to_string).collect();
        CertificateProblem::new(Reason::NotOwned, &addresses.join(", "))
    }
}

/// Whether the app has only the servers' addresses, and the host name is a single one that leads to no other app.
fn can_use_shared_addresses(facts: &Facts, hostname: &HostnameEntry) -> bool {
    let name = hostname.name.as_str();
    let addresses = facts.public_addresses(hostname.app);
    !name.starts_with("*.")
        && !addresses.is_empty()
        && addresses.iter().all(|(ip, _)| facts.stands_for_shared(*ip))
        && !facts.covers_other_app(hostname.app, name)
}

fn same_name(a: &str, b: &str) -> bool {
    a.trim_end_matches('.').eq_ignore_ascii_case(b.trim_end_matches('.'))
}

#[cfg(test)]
mod tests;
