//! A parsed question, and the answers that it can get.

use std::net::{Ipv4Addr, Ipv6Addr};

/// The TTL of answers of the private network, in seconds.
pub const PRIVATE_TTL: u32 = 5;

/// The maximum length of the text of one answer, in bytes. It fits into a DNS message together with its name
/// and length bytes. If the text of a list would be longer, the list ends with the last entry that fits, and
/// the answer is marked as truncated.
pub const MAX_TEXT: usize = 64_000;

/// The longest string of a TXT record, in bytes (RFC 1035 section 3.3).
const MAX_STRING: usize = 255;

/// The type of record that a question asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// IPv4 addresses.
    A,
    /// IPv6 addresses.
    Aaaa,
    Txt,
    /// The SOA record of the zone.
    Soa,
    /// The NS records of the zone.
    Ns,
    /// The certificate authorities of the zone (RFC 8659).
    Caa,
    /// Records of any type.
    Any,
    /// A type that no name of this server has.
    Other,
}

#[derive(Debug, Clone, Copy)]
pub struct Question<'a> {
    /// The labels of the name in lower case, without the empty root label. Labels can contain any bytes.
    pub name: &'a [&'a [u8]],
    /// The requested type.
    pub kind: Kind,
    /// By how many places a list of equivalent addresses is rotated. Many clients use the first address, so the
    /// caller should pass a different value with each question.
    pub rotation: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Data {
    /// An IPv4 address.
    A(Ipv4Addr),
    /// An IPv6 address.
    Aaaa(Ipv6Addr),
    /// A string, which is sent as the character strings that [`strings`] returns.
    Txt(String),
    /// The name of a name server of the zone, without the final dot.
    Ns(String),
    /// The domain of a CA that may issue certificates for the zone.
    Caa(String),
    /// The SOA record of the zone.
    Soa,
}

/// The zone of an answer, with the contents of its SOA record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Zone {
    /// The number of labels at the end of the question's name that form the zone's name.
    pub label_count: usize,
    /// The primary name server, without the final dot.
    pub primary: String,
    /// The serial number. It grows with each change of the data from which the zone's names are answered.
    pub serial: u32,
    /// The TTL of negative answers, in seconds.
    pub ttl: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The name has records of the requested type.
    Records {
        /// The records; at least one.
        records: Vec<Data>,
        /// The TTL, in seconds.
        ttl: u32,
        /// Whether the list was truncated because it does not fit into a DNS message.
        truncated: bool,
        zone: Zone,
    },
    /// The name exists but has no record of this type (NODATA).
    NoData(Zone),
    /// The name does not exist (NXDOMAIN).
    NxDomain(Zone),
    /// The name does not belong to a zone of this server.
    NotInZone,
}

impl Answer {
    /// An answer with these records, or NODATA if there are none.
    pub(super) fn of(records: Vec<Data>, ttl: u32, zone: Zone) -> Self {
        match records.is_empty() {
            true => Self::NoData(zone),
            false => Self::Records { records, ttl, truncated: false, zone },
        }
    }
}

/// Splits a string into the character strings of a TXT record. Joined without a separator, they give the text
/// again.
pub fn strings(text: &str) -> impl Iterator<Item = &[u8]> {
    text.as_bytes().chunks(MAX_STRING)
}

/// The labels of a name. The name has to be in lower case already.
pub fn labels(name: &str) -> Vec<&[u8]> {
    name.split('.').filter(|label| !label.is_empty()).map(str::as_bytes).collect()
}
