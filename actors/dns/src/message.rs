//! Parses DNS queries and writes responses.

use hickory_proto::ProtoError;
use hickory_proto::op::{
    Edns, Header, LowerQuery, Message, Metadata, OpCode, ResponseCode, emit_message_parts,
};
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsCode, EdnsOption};
use hickory_proto::rr::rdata::{CAA, NS, SOA, TXT};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder, BinEncoder};
use ipnet::IpNet;

use crate::answer::{Answer, Data, Kind, Zone};
use crate::{Transport, answer as dns};

/// The maximum length of a response over UDP, in bytes. It avoids fragmentation on IPv6 links (DNS Flag Day
/// 2020).
pub(crate) const MAX_UDP: u16 = 1_232;
/// A response of this length fits every client.
pub(crate) const MIN_UDP: u16 = 512;
/// The length of a message header (RFC 1035, section 4.1.1).
const HEADER: usize = 12;
/// Bits of the header's third byte.
const RESPONSE: u8 = 0x80;
const OPCODE: u8 = 0x78;

/// A message with one question.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) metadata: Metadata,
    pub(crate) query: LowerQuery,
    /// The bytes of `query`, as the client sent them.
    pub(crate) question: Box<[u8]>,
    pub(crate) edns: Option<Edns>,
}

/// The reason why bytes are not a valid query.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum InvalidQuery {
    /// The message is shorter than a header, or it is a response. It must not be answered: two servers
    /// could otherwise answer each other for ever.
    Ignore,
    /// The query is answered with this code and message.
    Respond(ResponseCode, Vec<u8>),
}

/// Parses a query. The record counts in the header are checked first, so that a wrong count cannot cause a
/// large allocation.
pub(crate) fn read(bytes: &[u8]) -> Result<Request, InvalidQuery> {
    let Some((header, _)) = bytes.split_first_chunk::<HEADER>() else { return Err(InvalidQuery::Ignore) };
    if header[2] & RESPONSE != 0 {
        return Err(InvalidQuery::Ignore);
    }
    if header[2] & OPCODE != 0 {
        return Err(InvalidQuery::Respond(ResponseCode::NotImp, header_only(header, ResponseCode::NotImp)));
    }
    let malformed =
        || InvalidQuery::Respond(ResponseCode::FormErr, header_only(header, ResponseCode::FormErr));
    let count = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
    // A query has one question. The only other records are those for EDNS and a signature.
    if count(4) != 1 || count(6) != 0 || count(8) != 0 || count(10) > 2 {
        return Err(malformed());
    }
    decode(&mut BinDecoder::new(bytes)).map_err(|_| malformed())
}

fn decode(decoder: &mut BinDecoder<'_>) -> Result<Request, ProtoError> {
    let Header { metadata, counts } = Header::read(decoder)?;
    let query = LowerQuery::read(decoder)?;
    let question = decoder.slice_from(HEADER)?.into();
    let (_, edns, _) = Message::read_records(decoder, counts.additionals.into(), true, OpCode::Query)?;
    Ok(Request { metadata, query, question, edns })
}

/// Returns a response that consists only of a header, for the query with this header.
fn header_only(header: &[u8; HEADER], code: ResponseCode) -> Vec<u8> {
    let mut answer = vec![0; HEADER];
    answer[..2].copy_from_slice(&header[..2]);
    // The response repeats the operation code and the "recursion desired" bit.
    answer[2] = RESPONSE | (header[2] & (OPCODE | 1));
    answer[3] = code.low();
    answer
}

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

/// The content of a response.
#[derive(Debug, Default)]
pub(crate) struct Reply {
    pub(crate) code: ResponseCode,
    pub(crate) answers: Vec<Record>,
    pub(crate) authority: Vec<Record>,
    /// Whether this server is authoritative for the name.
    pub(crate) authoritative: bool,
    /// Whether records were left out because no message could hold all of them.
    pub(crate) truncated: bool,
    /// The subnet that the query has named, and how many of its bits the answer depends on.
    pub(crate) subnet: Option<(IpNet, u8)>,
}

impl Reply {
    /// Returns a response that has only a code.
    pub(crate) fn code(code: ResponseCode) -> Self {
        Self { code, ..Self::default() }
    }

    /// Converts a decided answer for `name`. Returns `None` if the name is outside the cluster.
    pub(crate) fn decided(name: &Name, answer: Answer) -> Result<Option<Self>, ProtoError> {
        let base = Self { authoritative: true, ..Self::default() };
        Ok(Some(match answer {
            Answer::Records { records, ttl, truncated, zone } => {
                let record = |data| -> Result<Record, ProtoError> {
                    Ok(Record::from_rdata(name.clone(), ttl, rdata(data, &zone)?))
                };
                Self {
                    answers: records.into_iter().map(record).collect::<Result<_, ProtoError>>()?,
                    truncated,
                    ..base
                }
            }
            Answer::NoData(zone) => Self { authority: vec![soa(name, &zone)?], ..base },
            Answer::NxDomain(zone) => {
                Self { code: ResponseCode::NXDomain, authority: vec![soa(name, &zone)?], ..base }
            }
            Answer::NotInZone => return Ok(None),
        }))
    }
}

fn rdata(data: Data, zone: &Zone) -> Result<RData, ProtoError> {
    Ok(match data {
        Data::A(ip) => RData::A(ip.into()),
        Data::Aaaa(ip) => RData::AAAA(ip.into()),
        Data::Txt(text) => {
            let text = TXT::try_new(dns::strings(&text));
            RData::TXT(text.map_err(|error| ProtoError::from(error.to_string()))?)
        }
        Data::Ns(name) => RData::NS(NS(absolute(&name)?)),
        Data::Caa(name) => RData::CAA(CAA::new_issue(false, Some(Name::from_ascii(name)?), Vec::new())),
        Data::Soa => RData::SOA(soa_of(zone)?),
    })
}

/// Returns the SOA record of the zone. It determines how long clients may cache a negative answer (RFC
/// 2308, section 5).
fn soa(name: &Name, zone: &Zone) -> Result<Record, ProtoError> {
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

/// Writes a response that the client can receive. Over UDP, records that do not fit are left out, and the
/// truncation bit tells the client to repeat the query over TCP.
pub(crate) fn write(
    request: &Request,
    reply: &Reply,
    transport: Transport,
    recursive: bool,
) -> Result<Vec<u8>, ProtoError> {
    let limit = match transport {
        Transport::Udp => request.edns.as_ref().map_or(0, Edns::max_payload).clamp(MIN_UDP, MAX_UDP),
        Transport::Tcp => u16::MAX,
    };
    let edns = request.edns.as_ref().map(|request_edns| {
        let mut edns = Edns::new();
        edns.set_max_payload(MAX_UDP).set_version(0).set_dnssec_ok(request_edns.flags().dnssec_ok);
        if let Some((subnet, scope)) = reply.subnet {
            edns.options_mut().insert(EdnsOption::Subnet(ClientSubnet::new(
                subnet.addr(),
                subnet.prefix_len(),
                scope,
            )));
        }
        edns
    });
    let mut metadata = Metadata::response_from_request(&request.metadata);
    metadata.response_code = reply.code;
    metadata.authoritative = reply.authoritative;
    metadata.recursion_available = recursive;
    metadata.truncation = reply.truncated;
    let mut bytes = Vec::with_capacity(MIN_UDP.into());
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(limit);
    // It keeps room for the EDNS record, which a truncated response must contain too (RFC 6891, section 7).
    emit_message_parts(
        &metadata,
        &mut std::iter::once(request.query.original()),
        &mut reply.answers.iter(),
        &mut reply.authority.iter(),
        &mut std::iter::empty::<&Record>(),
        edns.as_ref(),
        None,
        &mut encoder,
    )?;
    Ok(bytes)
}

/// The subnet of the resolver's client, if the query names one.
///
/// # Errors
/// The code for an address that is longer than its prefix (RFC 7871, section 6).
pub(crate) fn client_subnet(request: &Request) -> Result<Option<IpNet>, ResponseCode> {
    let Some(EdnsOption::Subnet(option)) =
        request.edns.as_ref().and_then(|edns| edns.option(EdnsCode::Subnet))
    else {
        return Ok(None);
    };
    let subnet = IpNet::new(option.addr(), option.source_prefix()).ok();
    subnet.filter(|subnet| subnet.trunc() == *subnet).map(Some).ok_or(ResponseCode::FormErr)
}

pub(crate) fn supports_edns_version(request: &Request) -> bool {
    request.edns.as_ref().is_none_or(|edns| edns.version() == 0)
}

/// Whether the query has the internet class and asks for records, not for a zone transfer or the
/// pseudo-record OPT.
pub(crate) fn is_ordinary(query: &LowerQuery) -> bool {
    let is_special = matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR | RecordType::OPT);
    query.query_class() == DNSClass::IN && !is_special
}
