//! Converts between hickory's records and the types of [`crate::answer`].

use hickory_proto::ProtoError;
use hickory_proto::rr::rdata::{CAA, NS, SOA, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::answer::{Data, Kind, Zone, strings};

pub(crate) fn kind(record: RecordType) -> Kind {
    #[expect(clippy::wildcard_enum_match_arm, reason = "this server has no records of the other types")]
    match record {
        RecordType::A => Kind::A,
        RecordType::AAAA => Kind::Aaaa,
        RecordType::TXT => Kind::Txt,
        RecordType::SOA => Kind::Soa,
        RecordType::NS => Kind::Ns,
        RecordType::CAA => Kind::Caa,
        RecordType::ANY => Kind::Any,
        _ => Kind::Other,
    }
}

pub(crate) fn rdata(data: Data, zone: &Zone) -> Result<RData, ProtoError> {
    Ok(match data {
        Data::A(ip) => RData::A(ip.into()),
        Data::Aaaa(ip) => RData::AAAA(ip.into()),
        Data::Txt(text) => {
            let text = TXT::try_new(strings(&text));
            RData::TXT(text.map_err(|error| ProtoError::from(error.to_string()))?)
        }
        Data::Ns(name) => RData::NS(NS(absolute(&name)?)),
        Data::Caa(name) => RData::CAA(CAA::new_issue(false, Some(Name::from_ascii(name)?), Vec::new())),
        Data::Soa => RData::SOA(soa_of(zone)?),
    })
}

/// Returns the SOA record of the zone. It determines how long clients may cache a negative answer (RFC
/// 2308, section 5).
pub(crate) fn soa(name: &Name, zone: &Zone) -> Result<Record, ProtoError> {
    Ok(Record::from_rdata(name.trim_to(zone.label_count), zone.ttl, RData::SOA(soa_of(zone)?)))
}

fn soa_of(zone: &Zone) -> Result<SOA, ProtoError> {
    let primary = absolute(&zone.primary)?;
    let responsible = primary.prepend_label("hostmaster").unwrap_or_else(|_| primary.clone());
    Ok(SOA::new(primary, responsible, zone.serial, 3_600, 600, 86_400, zone.ttl))
}

fn absolute(name: &str) -> Result<Name, ProtoError> {
    let mut name = Name::from_ascii(name)?;
    name.set_fqdn(true);
    Ok(name)
}
