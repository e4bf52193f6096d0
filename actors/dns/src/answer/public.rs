//! Answers questions for the cluster's base domain, including the zone of delegated ACME challenges below it.

use std::net::IpAddr;
use std::str;

use skein_model::edges::{EDGE_TTL, NameServer};
use skein_model::facts::{AddressKind, Facts};

use super::{Answer, Data, Kind, Question, Zone};

/// The first label of [`Facts::acme_zone`].
const ACME: &[u8] = b"_acme";
/// The TTL of an app's addresses, in seconds.
const ADDRESS_TTL: u32 = 60;
/// The TTL of ACME challenges, in seconds. It is short because the next order has another challenge.
const CHALLENGE_TTL: u32 = 1;
/// The TTL of the zone's NS and SOA records and of the name servers' addresses, in seconds.
const SERVER_TTL: u32 = 3_600;
/// The TTL of negative answers outside the zone of challenges, in seconds.
const NEGATIVE_TTL: u32 = 5;

/// What the zone has beside the facts of the cluster store.
#[derive(Clone, Copy, Default)]
pub struct PublicZone<'a> {
    pub serial: u32,
    /// The first is the primary name server.
    pub servers: &'a [NameServer],
    /// The CAs in the CAA records.
    pub authorities: &'a [String],
    /// Chooses among the servers' IPv4 or else IPv6 addresses for the client. Without it, an answer has all.
    pub edges: Option<&'a dyn Fn(bool) -> Vec<IpAddr>>,
}

impl std::fmt::Debug for PublicZone<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PublicZone").field("servers", &self.servers).finish_non_exhaustive()
    }
}

/// Answers a question for the base domain.
pub fn answer_public(question: &Question<'_>, facts: &Facts, public: PublicZone<'_>) -> Answer {
    let PublicZone { serial, servers, authorities, edges } = public;
    let Some(settings) = facts.settings() else { return Answer::NotInZone };
    let base = super::labels(&settings.base_domain);
    if !question.name.ends_with(&base) {
        return Answer::NotInZone;
    }
    let primary = servers.first().map_or_else(|| settings.base_domain.clone(), |server| server.name.clone());
    let zone = Zone { label_count: base.len(), primary, serial, ttl: NEGATIVE_TTL };
    let below = &question.name[..question.name.len() - base.len()];
    let asks_for = |kind: Kind| question.kind == kind || question.kind == Kind::Any;
    if below.is_empty() {
        let mut records = Vec::new();
        if asks_for(Kind::Soa) {
            records.push(Data::Soa);
        }
        if asks_for(Kind::Ns) {
            records.extend(servers.iter().map(|server| Data::Ns(server.name.clone())));
        }
        if asks_for(Kind::Caa) {
            records.extend(authorities.iter().cloned().map(Data::Caa));
        }
        return Answer::of(records, SERVER_TTL, zone);
    }
    let address_records = |addresses: &mut dyn Iterator<Item = IpAddr>| -> Vec<Data> {
        let record = |ip| match ip {
            IpAddr::V4(ip) if asks_for(Kind::A) => Some(Data::A(ip)),
            IpAddr::V6(ip) if asks_for(Kind::Aaaa) => Some(Data::Aaaa(ip)),
            IpAddr::V4(_) | IpAddr::V6(_) => None,
        };
        addresses.filter_map(record).collect()
    };
    let is_asked =
        |server: &&NameServer| server.name.split('.').map(str::as_bytes).eq(question.name.iter().copied());
    if let Some(server) = servers.iter().find(is_asked) {
        return Answer::of(address_records(&mut server.addresses.iter().copied()), SERVER_TTL, zone);
    }
    if let Some(texts) = wildcard_texts(below, facts) {
        let records =
            if asks_for(Kind::Txt) { texts.into_iter().map(Data::Txt).collect() } else { Vec::new() };
        return Answer::of(records, CHALLENGE_TTL, Zone { ttl: CHALLENGE_TTL, ..zone });
    }
    if let [.., ACME] = below {
        // A negative answer must expire quickly too: a client may have asked before the order began.
        let zone = Zone { ttl: CHALLENGE_TTL, ..zone };
        let name = question.name.join(&b'.');
        return match str::from_utf8(&name).ok().and_then(|name| facts.acme_txt(name)) {
            None => Answer::NxDomain(zone),
            Some(texts) if asks_for(Kind::Txt) => {
                let texts = texts.into_iter().map(|text| Data::Txt(text.to_owned()));
                Answer::of(texts.collect(), CHALLENGE_TTL, zone)
            }
            Some(_) => Answer::NoData(zone),
        };
    }
    let app = match below {
        [app] => str::from_utf8(app).ok().and_then(|name| facts.app_by_name(name)),
        _ => None,
    };
    let Some(app) = app else {
        let has_names_below =
            servers.iter().any(|server| super::labels(&server.name).ends_with(question.name));
        return if has_names_below { Answer::NoData(zone) } else { Answer::NxDomain(zone) };
    };
    let addresses = facts.dns_addresses(app.id);
    let mut ips = Vec::new();
    let mut ttl = ADDRESS_TTL;
    for (_, is_ipv4) in [(Kind::A, true), (Kind::Aaaa, false)].into_iter().filter(|(kind, _)| asks_for(*kind))
    {
        let of_version = || addresses.iter().filter(|(ip, _)| ip.is_ipv4() == is_ipv4);
        match edges {
            Some(edges)
                if of_version()
                    .any(|(ip, kind)| *kind == AddressKind::SharedV4 && facts.stands_for_shared(*ip)) =>
            {
                ips.extend(edges(is_ipv4));
                ttl = EDGE_TTL;
            }
            Some(_) | None => ips.extend(of_version().map(|(ip, _)| *ip)),
        }
    }
    Answer::of(address_records(&mut ips.into_iter()), ttl, zone)
}

/// The TXT records for the wildcard of the base domain at a name below it; `None` if that is not one of their names.
fn wildcard_texts(below: &[&[u8]], facts: &Facts) -> Option<Vec<String>> {
    let text = match below {
        [b"_acme-challenge"] => {
            facts.challenge(facts.wildcard()?.name.as_str()).map(|challenge| challenge.answer.clone())
        }
        [b"_fly-ownership"] => facts.delegation_mark(),
        _ => return None,
    };
    Some(text.into_iter().collect())
}
