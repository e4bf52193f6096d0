//! PROXY protocol headers, which tell a server the two ends of a proxied connection.
//!
//! The crate `proxy-header` encodes and decodes the bytes. This module limits the length and rejects invalid
//! headers: the TLV fields of version 2 must fill their space exactly, and a checksum must be correct. Other
//! TLV fields are ignored.
//!
//! Source: `doc/proxy-protocol.txt` of HAProxy, sections 2.1 and 2.2.

use std::net::{IpAddr, SocketAddr};

use proxy_header::{Error, ParseConfig, Protocol, ProxiedAddress, ProxyHeader};

use crate::machine::ProxyProtoOptions;

/// The longest header of version 1 with its line end, in bytes: "a 108-byte buffer is always enough".
const MAX_V1: usize = 107;
/// The first bytes of a header of version 1.
const V1_PREFIX: &[u8] = b"PROXY ";
/// The first bytes of a header of version 2.
const V2_PREFIX: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Length of the fixed part of version 2, in bytes. Its last two bytes hold the length of the rest.
const V2_FIXED_LENGTH: usize = 16;
/// The TLV type of the checksum in version 2 (`PP2_TYPE_CRC32C`).
const CHECKSUM_TYPE: u8 = 3;
/// The longest accepted header, in bytes. It has room for the certificate names that load balancers add.
pub const MAX_HEADER: usize = 4096;

/// A version of the PROXY protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Version {
    /// One line of text.
    #[default]
    V1,
    /// A binary header.
    V2,
}

/// The configuration names an unknown version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("there is no version {0:?} of the PROXY protocol; the versions are \"v1\" and \"v2\"")]
pub struct UnknownVersion(String);

impl Version {
    /// The version in a port's options. Default: version 1.
    pub fn read(options: Option<&ProxyProtoOptions>) -> Result<Self, UnknownVersion> {
        match options.and_then(|options| options.version.as_deref()).unwrap_or_default() {
            "" | "v1" => Ok(Self::V1),
            "v2" => Ok(Self::V2),
            other => Err(UnknownVersion(other.chars().take(40).collect())),
        }
    }
}

/// The two ends of a proxied connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProxiedAddresses {
    /// The client.
    pub source: SocketAddr,
    /// The address that the client dialled.
    pub destination: SocketAddr,
}

/// Encodes the header for a connection. `None` marks a connection of the proxy itself (`UNKNOWN` in version
/// 1, `LOCAL` in version 2). If the address families differ, the IPv4 address is mapped to IPv6 (`::ffff:…`),
/// since a header holds only one family.
pub fn write(version: Version, ends: Option<ProxiedAddresses>) -> Vec<u8> {
    let header = match ends {
        Some(ends) => {
            let (source, destination) = same_family(ends);
            ProxyHeader::with_address(ProxiedAddress::stream(source, destination))
        }
        None => ProxyHeader::with_local(),
    };
    let mut bytes = Vec::with_capacity(MAX_V1);
    let written = match version {
        Version::V1 => header.encode_v1(&mut bytes),
        Version::V2 => header.encode_v2(&mut bytes),
    };
    // Encoding cannot fail: both ends have the same family, and there are no TLV fields.
    debug_assert_eq!(written, Ok(()));
    bytes
}

fn same_family(ProxiedAddresses { source, destination }: ProxiedAddresses) -> (SocketAddr, SocketAddr) {
    let canonical = |end: SocketAddr| SocketAddr::new(end.ip().to_canonical(), end.port());
    let mapped = |end: SocketAddr| match end.ip() {
        IpAddr::V4(ip) => SocketAddr::new(ip.to_ipv6_mapped().into(), end.port()),
        IpAddr::V6(_) => end,
    };
    let source = canonical(source);
    let destination = canonical(destination);
    if source.is_ipv4() == destination.is_ipv4() {
        return (source, destination);
    }
    (mapped(source), mapped(destination))
}

/// The result of reading the first bytes of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParsedHeader {
    /// The bytes are the beginning of a header.
    Incomplete,
    /// A complete header and its length. The addresses are `None` for a connection of the sender itself, or
    /// if the ends are not IP addresses.
    Complete(Option<ProxiedAddresses>, usize),
}

/// Why a header is rejected. The sender caused the error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidHeader {
    #[error("the connection does not begin with a PROXY header")]
    Missing,
    #[error("the PROXY header is malformed")]
    Malformed,
    /// The header exceeds the limit.
    #[error("the PROXY header is longer than {MAX_HEADER} bytes, or {MAX_V1} bytes in version 1")]
    TooLong,
}

/// Reads the header at the beginning of `bytes`.
///
/// # Errors
/// [`InvalidHeader`], as soon as no further bytes could make the header valid.
pub fn read(bytes: &[u8]) -> Result<ParsedHeader, InvalidHeader> {
    let has_prefix = |prefix: &[u8]| bytes.iter().zip(prefix).all(|(a, b)| a == b);
    // A header of version 2 has exactly this length. A header of version 1 ends with its line.
    let max_length = match bytes.first() {
        None => return Ok(ParsedHeader::Incomplete),
        Some(b'P') if has_prefix(V1_PREFIX) => {
            bytes.iter().take(MAX_V1).position(|&byte| byte == b'\n').map_or(MAX_V1, |end| end + 1)
        }
        Some(b'\r') if has_prefix(V2_PREFIX) => match bytes.get(V2_FIXED_LENGTH - 2..V2_FIXED_LENGTH) {
            Some(length) => V2_FIXED_LENGTH + usize::from(u16::from_be_bytes([length[0], length[1]])),
            None => return Ok(ParsedHeader::Incomplete),
        },
        Some(_) => return Err(InvalidHeader::Missing),
    };
    if max_length > MAX_HEADER {
        return Err(InvalidHeader::TooLong);
    }
    let head = bytes.get(..max_length).unwrap_or(bytes);
    if head.len() == max_length && head.starts_with(V2_PREFIX) && !has_valid_fields(head) {
        return Err(InvalidHeader::Malformed);
    }
    match ProxyHeader::parse(head, ParseConfig { include_tlvs: false, ..ParseConfig::default() }) {
        Ok((header, length)) => Ok(ParsedHeader::Complete(proxied_ends(&header, &head[..length])?, length)),
        Err(_) if head.starts_with(V1_PREFIX) && head.contains(&b'\n') => Err(InvalidHeader::Malformed),
        Err(Error::BufferTooShort) if head.len() < max_length => Ok(ParsedHeader::Incomplete),
        // A line of version 1 must have ended by now.
        Err(_) if head.starts_with(V1_PREFIX) && head.len() == max_length => Err(InvalidHeader::TooLong),
        Err(_) => Err(InvalidHeader::Malformed),
    }
}

/// Whether the data after the addresses of a complete version 2 header consists of TLV fields, with a correct
/// checksum if there is one. The data is not checked if the connection is the sender's own or the address
/// family is unspecified.
fn has_valid_fields(header: &[u8]) -> bool {
    let is_local = header[V2_FIXED_LENGTH - 4] & 0xf == 0;
    let family = header[V2_FIXED_LENGTH - 3] >> 4;
    let addresses = match family {
        1 => 12,
        2 => 36,
        3 => 216,
        _ => return true,
    };
    if is_local {
        return true;
    }
    let Some(mut fields) = header.get(V2_FIXED_LENGTH + addresses..) else { return false };
    while let [kind, high, low, rest @ ..] = fields {
        let Some((value, next)) = rest.split_at_checked(u16::from_be_bytes([*high, *low]).into()) else {
            return false;
        };
        if *kind == CHECKSUM_TYPE {
            // The checksum field itself counts as zeros.
            let preceding = &header[..header.len() - rest.len()];
            let sum = crc32c::crc32c_append(crc32c::crc32c_append(crc32c::crc32c(preceding), &[0; 4]), next);
            if value != sum.to_be_bytes() {
                return false;
            }
        }
        fields = next;
    }
    fields.is_empty()
}

fn proxied_ends(header: &ProxyHeader<'_>, bytes: &[u8]) -> Result<Option<ProxiedAddresses>, InvalidHeader> {
    let Some(address) = header.proxied_address() else { return Ok(None) };
    // A port number must have no sign, and a PROXY header for a datagram is not valid on a connection.
    let has_sign = bytes.starts_with(V1_PREFIX) && bytes.contains(&b'+');
    if has_sign || address.protocol != Protocol::Stream {
        return Err(InvalidHeader::Malformed);
    }
    let canonical = |end: SocketAddr| SocketAddr::new(end.ip().to_canonical(), end.port());
    Ok(Some(ProxiedAddresses {
        source: canonical(address.source),
        destination: canonical(address.destination),
    }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ends(source: &str, destination: &str) -> ProxiedAddresses {
        ProxiedAddresses { source: source.parse().unwrap(), destination: destination.parse().unwrap() }
    }

    fn v1_header(ends: Option<ProxiedAddresses>) -> String {
        String::from_utf8(write(Version::V1, ends)).unwrap()
    }

    #[test]
    fn headers_are_encoded_in_both_versions() {
        let v4 = ends("198.51.100.7:40000", "203.0.113.2:5432");
        assert_eq!(v1_header(Some(v4)), "PROXY TCP4 198.51.100.7 203.0.113.2 40000 5432\r\n");
        let v6 = ends("[2001:db8::7]:40000", "[2001:db8::1]:5432");
        assert_eq!(v1_header(Some(v6)), "PROXY TCP6 2001:db8::7 2001:db8::1 40000 5432\r\n");
        assert_eq!(v1_header(None), "PROXY UNKNOWN\r\n");
        let binary = write(Version::V2, Some(v4));
        let (head, rest) = binary.split_at(V2_FIXED_LENGTH);
        assert_eq!(head, b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c");
        assert_eq!(rest, [198, 51, 100, 7, 203, 0, 113, 2, 0x9c, 0x40, 0x15, 0x38]);
        assert_eq!(write(Version::V2, None), b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0");
    }

    #[test]
    fn tlv_fields_and_checksum_are_validated() {
        let client = ends("198.51.100.7:40000", "203.0.113.2:5432");
        let with_fields = |fields: &[u8]| {
            let mut header = write(Version::V2, Some(client));
            header.extend(fields);
            let length = header.len() - V2_FIXED_LENGTH;
            header[V2_FIXED_LENGTH - 2..V2_FIXED_LENGTH].copy_from_slice(&(length as u16).to_be_bytes());
            header
        };
        let is_accepted =
            |header: &[u8]| read(header) == Ok(ParsedHeader::Complete(Some(client), header.len()));
        assert!(
            is_accepted(&with_fields(&[1, 0, 2, b'h', b'2', 0xe0, 0, 0])),
            "an ALPN field and an unknown field"
        );
        let header = with_fields(&[9; MAX_V1 - V2_FIXED_LENGTH - 12]);
        assert_eq!(
            (header.len(), read(&header)),
            (MAX_V1, Err(InvalidHeader::Malformed)),
            "a binary header of the length of the longest line"
        );
        let mut local = with_fields(&[1]);
        local[V2_FIXED_LENGTH - 4] = 0x20;
        assert_eq!(
            read(&local),
            Ok(ParsedHeader::Complete(None, local.len())),
            "fields of the sender's own connection are not checked"
        );
        for broken in [&[1][..], &[1, 0], &[1, 0, 2, b'h'], &[1, 0, 1, b'h', 0], &[3, 0, 3, 1, 2, 3]] {
            assert_eq!(read(&with_fields(broken)), Err(InvalidHeader::Malformed), "{broken:?}");
        }
        let mut with_checksum = with_fields(&[3, 0, 4, 0, 0, 0, 0, 1, 0, 2, b'h', b'2']);
        let sum = crc32c::crc32c(&with_checksum).to_be_bytes();
        let at = with_checksum.len() - 9;
        with_checksum[at..at + 4].copy_from_slice(&sum);
        assert!(is_accepted(&with_checksum));
        *with_checksum.last_mut().unwrap() = b'3';
        assert_eq!(read(&with_checksum), Err(InvalidHeader::Malformed), "the checksum is wrong");
    }

    #[test]
    fn ipv4_address_is_mapped_if_the_families_differ() {
        let mixed = ends("127.0.0.1:40000", "[2001:db8::1]:5432");
        assert_eq!(v1_header(Some(mixed)), "PROXY TCP6 ::ffff:127.0.0.1 2001:db8::1 40000 5432\r\n");
        let other = ends("[2001:db8::7]:40000", "203.0.113.2:80");
        assert_eq!(v1_header(Some(other)), "PROXY TCP6 2001:db8::7 ::ffff:203.0.113.2 40000 80\r\n");
        let mapped = ends("[::ffff:198.51.100.7]:40000", "203.0.113.2:80");
        assert_eq!(v1_header(Some(mapped)), "PROXY TCP4 198.51.100.7 203.0.113.2 40000 80\r\n");
    }

    #[test]
    fn bytes_after_the_header_are_not_consumed() {
        let bytes = b"PROXY TCP4 198.51.100.7 203.0.113.2 40000 443\r\nGET / HTTP/1.1\r\n";
        let expected = ParsedHeader::Complete(Some(ends("198.51.100.7:40000", "203.0.113.2:443")), 47);
        assert_eq!(read(bytes), Ok(expected));
        for cut in 0..47 {
            assert_eq!(read(&bytes[..cut]), Ok(ParsedHeader::Incomplete), "{cut}");
        }
        assert_eq!(read(b"PROXY UNKNOWN\r\nx"), Ok(ParsedHeader::Complete(None, 15)));
        let long = b"PROXY UNKNOWN ffff:f...f:ffff ffff:f...f:ffff 65535 65535\r\n";
        assert_eq!(read(long), Ok(ParsedHeader::Complete(None, long.len())));
    }

    #[test]
    fn line_that_ends_without_a_carriage_return_is_malformed_however_much_has_arrived() {
        let line = b"PROXY UNKNOWN a\n".as_slice();
        let rest = b"GET / HTTP/1.1\r\n";
        for cut in 0..=rest.len() {
            assert_eq!(read(&[line, &rest[..cut]].concat()), Err(InvalidHeader::Malformed), "{cut}");
        }
    }

    #[test]
    fn unknown_tlv_fields_are_ignored() {
        let mut bytes = write(Version::V2, Some(ends("[2001:db8::7]:1", "[2001:db8::1]:2")));
        let fields = [0xea, 0, 3, 1, 2, 3];
        bytes[V2_FIXED_LENGTH - 1] += fields.len() as u8;
        bytes.extend(fields);
        let length = bytes.len();
        bytes.extend(b"\x16\x03\x01");
        let expected = ParsedHeader::Complete(Some(ends("[2001:db8::7]:1", "[2001:db8::1]:2")), length);
        assert_eq!(read(&bytes), Ok(expected));
        for cut in 0..length {
            assert_eq!(read(&bytes[..cut]), Ok(ParsedHeader::Incomplete), "{cut}");
        }
        // `LOCAL`: the connection is the sender's own, so the addresses are ignored.
        bytes[V2_PREFIX.len()] = 0x20;
        assert_eq!(read(&bytes), Ok(ParsedHeader::Complete(None, length)));
    }

    #[test]
    fn invalid_headers_are_rejected_at_the_first_wrong_byte() {
        let absent: [&[u8]; 5] = [b"G", b"PRI", b"\x16\x03", b"\r\n\r\nX", b"PROXYTCP4"];
        for bytes in absent {
            assert_eq!(read(bytes), Err(InvalidHeader::Missing), "{bytes:?}");
        }
        let broken: [&[u8]; 12] = [
            b"PROXY TCP4 1.1.1.1\r\n",
            b"PROXY x y z\r\n",
            b"PROXY TCP4 1.1.1.1 2.2.2.2 1 2\n",
            b"PROXY TCP5 1.1.1.1 2.2.2.2 1 2\r\n",
            b"PROXY TCP4 ::1 ::1 1 2\r\n",
            b"PROXY TCP4 1.1.1.1 2.2.2.2 1 65536\r\n",
            b"PROXY TCP4 1.1.1.1 2.2.2.2 +1 2\r\n",
            b"PROXY TCP4 1.1.1.1 2.2.2.2 1 2\rx",
            // Version 3, an unknown command, and addresses that are longer than the header.
            b"\r\n\r\n\0\r\nQUIT\n\x31\x11\0\x0c\0\0\0\0\0\0\0\0\0\0\0\0",
            b"\r\n\r\n\0\r\nQUIT\n\x22\x11\0\x0c\0\0\0\0\0\0\0\0\0\0\0\0",
            b"\r\n\r\n\0\r\nQUIT\n\x21\x21\0\x0c\0\0\0\0\0\0\0\0\0\0\0\0",
            // A datagram.
            b"\r\n\r\n\0\r\nQUIT\n\x21\x12\0\x0c\0\0\0\0\0\0\0\0\0\0\0\0",
        ];
        for bytes in broken {
            assert_eq!(read(bytes), Err(InvalidHeader::Malformed), "{bytes:?}");
        }
        let mut endless = b"PROXY UNKNOWN ".to_vec();
        endless.resize(MAX_V1 - 1, b'x');
        assert_eq!(read(&endless), Ok(ParsedHeader::Incomplete));
        endless.push(b'x');
        assert_eq!(read(&endless), Err(InvalidHeader::TooLong));
        endless.extend(b"\r\n");
        assert_eq!(read(&endless), Err(InvalidHeader::TooLong), "a later line end does not help");
        assert_eq!(read(b"\r\n\r\n\0\r\nQUIT\n\x21\x11\xff\xff"), Err(InvalidHeader::TooLong));
    }

    #[test]
    fn version_defaults_to_v1() {
        let version = |json: &str| Version::read(Some(&serde_json::from_str(json).unwrap()));
        assert_eq!((Version::read(None), version("{}")), (Ok(Version::V1), Ok(Version::V1)));
        assert_eq!(
            (version(r#"{"version":"v1"}"#), version(r#"{"version":"v2"}"#)),
            (Ok(Version::V1), Ok(Version::V2))
        );
        let unknown = version(r#"{"version":"v3"}"#).unwrap_err();
        assert!(unknown.to_string().contains("\"v3\"") && unknown.to_string().contains("\"v2\""));
    }

    fn end() -> impl Strategy<Value = SocketAddr> {
        any::<(IpAddr, u16)>().prop_map(SocketAddr::from)
    }

    proptest! {
        #[test]
        fn encoded_headers_round_trip(
            ends in proptest::option::of((end(), end())), binary: bool, rest in any::<Vec<u8>>(),
        ) {
            let ends = ends.map(|(source, destination)| ProxiedAddresses { source, destination });
            let mut bytes = write(if binary { Version::V2 } else { Version::V1 }, ends);
            let length = bytes.len();
            bytes.extend(rest);
            let canonical = |end: SocketAddr| SocketAddr::new(end.ip().to_canonical(), end.port());
            let ends = ends.map(|ends| ProxiedAddresses { source: canonical(ends.source), destination: canonical(ends.destination) });
            prop_assert_eq!(read(&bytes), Ok(ParsedHeader::Complete(ends, length)));
        }

        #[test]
        fn reading_arbitrary_bytes_never_panics_and_is_bounded(
            version in 0..3, mut bytes in any::<Vec<u8>>(),
        ) {
            let prefix = [&b""[..], V1_PREFIX, V2_PREFIX][version as usize];
            bytes.splice(..0, prefix.iter().copied());
            match read(&bytes) {
                Ok(ParsedHeader::Complete(_, length)) => prop_assert!(length <= bytes.len() && length <= MAX_HEADER),
                Ok(ParsedHeader::Incomplete) => prop_assert!(bytes.len() < MAX_HEADER),
                Err(_) => {
                    bytes.push(b'\n');
                    prop_assert!(read(&bytes).is_err(), "more bytes made the header valid");
                }
            }
        }
    }
}
