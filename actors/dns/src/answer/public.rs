//! Answers questions for the cluster's base domain, including the zone of delegated ACME challenges below it.

use std::net::IpAddr;
use std::str;

use skein_model::facts::Facts;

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

/// A name server of the zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameServer {
    /// The name, in lower case and without the final dot.
    pub name: String,
    /// The addresses, which are served when the name is in the zone itself.
    pub addresses: Vec<IpAddr>,
}

/// Answers a question for the base domain. The first of `servers` is the zone's primary name server.
pub fn answer_public(question: &Question<'_>, facts: &Facts, serial: u32, servers: &[NameServer]) -> Answer {
    let Some(settings) = facts.settings() else { return Answer::NotInZone };
    let base = settings.base_domain.to_ascii_lowercase();
    let base = super::labels(&base);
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
    if let Some(server) = servers.iter().find(|server| super::labels(&server.name) == question.name) {
        return Answer::of(address_records(&mut server.addresses.iter().copied()), SERVER_TTL, zone);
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
    let Some(app) = app else { return Answer::NxDomain(zone) };
    let addresses = facts.addresses_of(app.id);
    Answer::of(address_records(&mut addresses.iter().map(|address| address.ip)), ADDRESS_TTL, zone)
}
