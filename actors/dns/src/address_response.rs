//! The short way for the most frequent response, a few addresses of the name that was asked. It saves hickory's catalog
//! and records; `just bench dns` measures it.

use hickory_proto::op::{LowerQuery, OpCode};
use hickory_proto::rr::{DNSClass, RecordType};

use crate::answer::{Answer, Data};
use crate::request::ClientRequest;
use crate::response::{MAX_UDP, MIN_UDP};

/// Points to the name of the question, which follows the header (RFC 1035, section 4.1.4).
const QUESTION_NAME: [u8; 2] = [0xc0, 12];

/// Returns the question of an ordinary query for addresses.
pub(crate) fn question(request: &ClientRequest) -> Option<&LowerQuery> {
    let question = request.question()?;
    let is_ordinary = request.message.metadata.op_code == OpCode::Query
        && request.message.version() == 0
        && request.subnet() == Ok(None)
        && question.query_class() == DNSClass::IN
        && matches!(question.query_type(), RecordType::A | RecordType::AAAA);
    is_ordinary.then_some(question)
}

/// Returns the response if `answer` consists of addresses, and the response is short.
pub(crate) fn write(request: &ClientRequest, answer: &Answer, is_recursive: bool) -> Option<Vec<u8>> {
    let Answer::Records { records, ttl, truncated: false, .. } = answer else { return None };
    let asked = &request.message.metadata;
    let mut bytes = Vec::with_capacity(usize::from(MIN_UDP));
    // An authoritative response, which repeats the bits "recursion desired" and "checking disabled".
    let flags = 0x8400
        | u16::from(request.recursion_desired) << 8
        | u16::from(is_recursive) << 7
        | u16::from(asked.checking_disabled) << 4;
    let header =
        [asked.id, flags, 1, u16::try_from(records.len()).ok()?, 0, request.message.edns.is_some().into()];
    bytes.extend_from_slice(header.map(u16::to_be_bytes).as_flattened());
    bytes.extend_from_slice(request.message.queries.as_bytes());
    for record in records {
        let mut add = |kind: u8, address: &[u8]| {
            let [a, b, c, d] = ttl.to_be_bytes();
            bytes.extend_from_slice(&[
                QUESTION_NAME[0],
                QUESTION_NAME[1],
                0,
                kind,
                0,
                1,
                a,
                b,
                c,
                d,
                0,
                address.len() as u8,
            ]);
            bytes.extend_from_slice(address);
        };
        match record {
            Data::A(ip) => add(1, &ip.octets()),
            Data::Aaaa(ip) => add(28, &ip.octets()),
            Data::Txt(_) | Data::Ns(_) | Data::Caa(_) | Data::Soa => return None,
        }
    }
    if let Some(edns) = &request.message.edns {
        let [high, low] = MAX_UDP.to_be_bytes();
        // The record OPT, without options (RFC 6891, section 6.1.2).
        bytes.extend_from_slice(&[0, 0, 41, high, low, 0, 0, u8::from(edns.flags().dnssec_ok) << 7, 0, 0, 0]);
    }
    // hickory decides about truncation. It spells the name out in the first record, and in each one before it compresses it.
    let room_for_names = 2 * request.message.queries.as_bytes().len();
    (bytes.len() + room_for_names <= usize::from(MIN_UDP)).then_some(bytes)
}
