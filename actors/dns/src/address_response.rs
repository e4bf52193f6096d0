//! Writes the most frequent response, a few addresses of the name that was asked, without hickory's records. Making and
//! encoding those is a tenth of a query's time.

use crate::answer::{Answer, Data};
use crate::message::{MAX_UDP, MIN_UDP, Request};

/// Points to the name of the question, which follows the header (RFC 1035, section 4.1.4).
const QUESTION_NAME: [u8; 2] = [0xc0, 12];

/// Returns the response if `answer` consists of addresses, and the response is short.
pub(crate) fn write(request: &Request, answer: &Answer, is_recursive: bool) -> Option<Vec<u8>> {
    let Answer::Records { records, ttl, truncated: false, .. } = answer else { return None };
    let (asked, mut bytes) = (&request.metadata, Vec::with_capacity(usize::from(MIN_UDP)));
    // An authoritative response, which repeats the bits "recursion desired" and "checking disabled".
    let flags = 0x8400
        | u16::from(asked.recursion_desired) << 8
        | u16::from(is_recursive) << 7
        | u16::from(asked.checking_disabled) << 4;
    let header = [asked.id, flags, 1, u16::try_from(records.len()).ok()?, 0, request.edns.is_some().into()];
    bytes.extend_from_slice(header.map(u16::to_be_bytes).as_flattened());
    bytes.extend_from_slice(&request.question);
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
    if let Some(edns) = &request.edns {
        let [high, low] = MAX_UDP.to_be_bytes();
        // The record OPT, without options (RFC 6891, section 6.1.2).
        bytes.extend_from_slice(&[0, 0, 41, high, low, 0, 0, u8::from(edns.flags().dnssec_ok) << 7, 0, 0, 0]);
    }
    (bytes.len() <= usize::from(MIN_UDP)).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use hickory_proto::op::{Edns, Message, Query};
    use hickory_proto::rr::{Name, RecordType};
    use proptest::prelude::*;

    use super::*;
    use crate::answer::Zone;
    use crate::{Transport, message};

    proptest! {
        #[test]
        fn response_equals_that_of_hickory(name in "[a-zA-Z]{1,60}\\.internal\\.", bits: [bool; 6], ttl: u32, ips in prop::collection::vec(any::<IpAddr>(), 1..30)) {
            let (mut query, name) = (Message::query(), Name::from_ascii(name).unwrap());
            query.add_query(Query::query(name.clone(), RecordType::AAAA));
            (query.metadata.recursion_desired, query.metadata.checking_disabled, query.metadata.authentic_data) = (bits[0], bits[1], bits[2]);
            query.edns = bits[3].then(|| Edns::new().set_dnssec_ok(bits[4]).clone());
            let request = message::read(&query.to_vec().unwrap()).unwrap();
            let records = ips.iter().map(|ip| match *ip { IpAddr::V4(ip) => Data::A(ip), IpAddr::V6(ip) => Data::Aaaa(ip) }).collect();
            let zone = Zone { label_count: 1, ttl, primary: "ns.internal".into(), serial: 1 };
            let answer = Answer::Records { records, ttl, truncated: false, zone };

            let written = write(&request, &answer, bits[5]);

            let reply = message::Reply::decided(&name, answer).unwrap().unwrap();
            let expected = message::write(&request, &reply, Transport::Tcp, bits[5]).unwrap();
            // hickory does not compress the name, so the two are compared as it writes them again.
            let rewritten = |bytes: &[u8]| Message::from_vec(bytes).unwrap().to_vec().unwrap();
            match written {
                Some(written) => prop_assert_eq!(rewritten(&written), rewritten(&expected)),
                None => prop_assert!(expected.len() > usize::from(MIN_UDP)),
            }
        }
    }
}
