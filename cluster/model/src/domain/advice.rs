//! The message and the remedy that a user sees for a missing certificate.

use super::ExpectedRecords;
use super::reason::{CertificateProblem, Reason};
use crate::facts::AddressKind;
use crate::id::quote_wildcard;

impl CertificateProblem {
    /// A description of the problem in one line.
    pub fn message(&self, expected: &ExpectedRecords) -> String {
        let host = &expected.bare;
        let detail = &self.detail;
        let with_detail =
            |text: &str| if detail.is_empty() { text.to_owned() } else { format!("{text}: {detail}") };
        match self.reason {
            Reason::NotConfigured => {
                "the node that checked the name has no certificate authority configured".to_owned()
            }
            Reason::DnsUnanswered => with_detail("DNS does not answer"),
            Reason::NoRecords => {
                format!("DNS has no addresses for {host}, and no record that proves who owns it")
            }
            Reason::NotOwned => {
                format!("{host} points to {detail}, which does not prove that the name belongs to this app")
            }
            Reason::OwnedElsewhere => {
                format!(
                    "_fly-ownership.{host} holds {detail:?}, neither this app's value nor its organization's"
                )
            }
            Reason::NotDelegated if expected.is_of_cluster => {
                format!("{host} is not delegated to the cluster's name servers")
            }
            Reason::NotDelegated => {
                format!("a wildcard needs the record _acme-challenge.{host}, which does not exist")
            }
            Reason::DelegatedElsewhere => format!("_acme-challenge.{host} points to {detail}"),
            Reason::NoAddress if detail.is_empty() => {
                format!("{host} has no addresses, so the certificate authority cannot reach it")
            }
            Reason::NoAddress => {
                format!(
                    "{host} also points to {detail}, so the certificate authority may reach a server that is not the app's"
                )
            }
            Reason::AuthorityUnreachable => with_detail("the certificate authority does not answer"),
            Reason::AccountRefused => with_detail("the certificate authority refuses this cluster's account"),
            Reason::RateLimited => with_detail("the certificate authority's rate limit is reached"),
            Reason::NameRefused => {
                with_detail("the certificate authority does not issue certificates for this name")
            }
            Reason::CaaForbids => with_detail("a CAA record forbids certificates from this CA"),
            Reason::AuthorityDns => with_detail("the certificate authority could not look the name up"),
            Reason::Unconnected => {
                with_detail("the certificate authority could not connect to the name's address")
            }
            Reason::WrongAnswer => {
                with_detail("the certificate authority received a response that is not from this cluster")
            }
            Reason::TlsFailed => with_detail("the certificate authority's TLS handshake failed"),
            Reason::EdgesBehind => with_detail("not every edge has received the challenge"),
            Reason::AuthorityFailed => with_detail("the certificate authority failed"),
            Reason::BadCertificate => with_detail("the certificate could not be requested, used or stored"),
        }
    }

    /// What the user has to do next, with the required DNS record if one is missing.
    pub fn remedy(&self, expected: &ExpectedRecords) -> String {
        let host = &expected.bare;
        let app = if expected.is_of_cluster { String::new() } else { format!(" -a {}", expected.app_name()) };
        let hostname = if expected.wildcard { format!("*.{host}") } else { host.clone() };
        let import = format!(
            "import a certificate with `skein certs import {}{app} --fullchain FILE --private-key FILE`",
            quote_wildcard(&hostname)
        );
        let text = format!("_fly-ownership.{host} TXT \"{}\"", expected.ownership[0]);
        let addresses: Vec<String> = expected.addresses.iter().map(|(ip, _)| ip.to_string()).collect();
        let addresses = if addresses.is_empty() {
            format!("addresses of the app (it has none: `skein ips allocate-v4 --shared{app}`)")
        } else {
            addresses.join(" and ")
        };
        let delegation = expected.acme_challenge.as_deref().map_or_else(
            || format!("a shorter host name: _acme-challenge.{host} cannot be delegated"),
            |target| format!("_acme-challenge.{host} CNAME {target}"),
        );
        match self.reason {
            Reason::NotConfigured => {
                format!("set `directory` in the table `acme` of node.toml on all nodes, or {import}")
            }
            Reason::DnsUnanswered => {
                "check that the name servers of the zone answer, and that the node can reach them (`resolvers` in the table `acme` of node.toml)"
                    .to_owned()
            }
            Reason::NotDelegated | Reason::DelegatedElsewhere if !expected.has_name_server => {
                format!("{import}: only a cluster with a name server can order a wildcard")
            }
            Reason::NotDelegated | Reason::DelegatedElsewhere | Reason::WrongAnswer if expected.is_of_cluster => {
                format!("give {host} NS records with the cluster's name servers and no others, or {import}")
            }
            Reason::NoRecords if expected.wildcard && !expected.has_name_server => format!("add {text}"),
            Reason::NoRecords if expected.wildcard => format!("add {delegation}"),
            Reason::NoAddress if !self.detail.is_empty() => format!(
                "remove the records with {}, or, if a proxy in front of the app has this address, add {text}",
                self.detail
            ),
            Reason::NoRecords | Reason::NoAddress if *host == expected.cname || !expected.can_be_alias() => {
                format!("give {host} A and AAAA records with {addresses}")
            }
            Reason::NoRecords | Reason::NoAddress => {
                format!("add {host} CNAME {}, or A and AAAA records with {addresses}", expected.cname)
            }
            Reason::NotOwned if !expected.has_address(AddressKind::V6) => format!("add {text}"),
            Reason::NotOwned => format!("add {text}, or AAAA records with an IPv6 address of the app"),
            Reason::OwnedElsewhere => format!(
                "change it to {text}, or \"{}\"; several values are separated by semicolons",
                expected.ownership[1]
            ),
            Reason::NotDelegated => format!("add {delegation}"),
            Reason::DelegatedElsewhere => format!("change it to {delegation}"),
            Reason::AuthorityUnreachable => {
                "check that the node can reach the `directory` in the table `acme` of its node.toml; the order is retried"
                    .to_owned()
            }
            Reason::AccountRefused => {
                "see `contact`, `eab_kid` and `eab_hmac_key` in the table `acme` of node.toml, and the CA's message"
                    .to_owned()
            }
            Reason::RateLimited => "no action is needed: the order is retried when the CA permits it".to_owned(),
            Reason::NameRefused => format!("use a name that the CA certifies, or {import}"),
            Reason::CaaForbids => format!("allow the CA in the CAA records of {host}, or remove them"),
            Reason::AuthorityDns => {
                format!(
                    "check that all name servers of {host} answer queries from the internet, and that its DNSSEC, \
                     if enabled, is valid"
                )
            }
            Reason::Unconnected => format!(
                "check that ports 80 and 443 of {addresses} are open to the internet, and that {host} has no \
                 other AAAA records"
            ),
            Reason::WrongAnswer | Reason::TlsFailed => {
                let or_delegation =
                    if expected.has_name_server { format!(", or add {delegation}") } else { String::new() };
                // A redirected challenge reaches the edge by TLS, and the edge has no certificate for that handshake.
                format!(
                    "point {host} only to {addresses}; if a proxy or CDN is in front of the app, forward \
                     /.well-known/acme-challenge/ without a redirect{or_delegation}; if it redirects that path to \
                     HTTPS, {import}"
                )
            }
            Reason::EdgesBehind => "see `skein status` for nodes that do not respond; the order is retried".to_owned(),
            Reason::AuthorityFailed | Reason::BadCertificate => {
                "no action is needed: the order is retried. If the error persists, see the CA's status page".to_owned()
            }
        }
    }
}
