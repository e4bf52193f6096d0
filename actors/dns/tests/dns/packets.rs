use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, RecordType};
use proptest::prelude::*;
use skein_dns::{DnsClient, Transport};

use crate::setup::{PRIVATE_CLIENT, query, server};

async fn ask(machines: u32, client: DnsClient, query: &[u8], transport: Transport) -> (Message, usize) {
    let answer = server(machines, None, 1).answer(query, client, transport).await.unwrap();
    (Message::from_vec(&answer).unwrap(), answer.len())
}

#[tokio::test]
async fn answers_have_a_ttl_and_negative_answers_have_the_soa_record() {
    let (found, _) =
        ask(1, PRIVATE_CLIENT, &query("Hello.Internal.", RecordType::AAAA, None), Transport::Udp).await;
    let code = found.metadata.response_code;
    let flags = &found.metadata;
    assert!(code == ResponseCode::NoError && flags.authoritative && flags.recursion_desired, "{found}");
    let record = &found.answers[0];
    assert_eq!((record.ttl, record.data.to_string().as_str()), (5, "fdaa:0:1:0:1:0:1:2"));
    assert_eq!(record.name.to_string(), "Hello.Internal.", "the response repeats the spelling of the query");
    for (name, kind, code) in [
        ("hello.internal.", RecordType::A, ResponseCode::NoError),
        ("unknown.internal.", RecordType::A, ResponseCode::NXDomain),
    ] {
        let (negative, _) = ask(1, PRIVATE_CLIENT, &query(name, kind, Some(1232)), Transport::Udp).await;
        assert_eq!((negative.metadata.response_code, negative.answers.len()), (code, 0), "{negative}");
        let soa = &negative.authorities[0];
        assert_eq!(
            (soa.record_type(), soa.ttl, soa.name.to_string().as_str()),
            (RecordType::SOA, 5, "internal.")
        );
        assert!(negative.edns.is_some());
    }
}

#[tokio::test]
async fn long_answer_is_truncated_to_the_clients_limit() {
    let name = "hello.internal.";
    for (edns, limit) in [(None, 512), (Some(512), 512), (Some(1_232), 1_232), (Some(65_000), 1_232)] {
        let (truncated, length) =
            ask(300, PRIVATE_CLIENT, &query(name, RecordType::AAAA, edns), Transport::Udp).await;
        assert!(
            length <= limit && truncated.metadata.truncation && truncated.answers.len() > 10,
            "{edns:?}: {length}"
        );
        assert_eq!(truncated.edns.is_some(), edns.is_some());
        let (complete, _) =
            ask(300, PRIVATE_CLIENT, &query(name, RecordType::AAAA, edns), Transport::Tcp).await;
        assert!(!complete.metadata.truncation && complete.answers.len() == 300);
    }
    let (truncated, length) =
        ask(300, PRIVATE_CLIENT, &query("vms.hello.internal.", RecordType::TXT, None), Transport::Udp).await;
    assert!(length <= 512 && truncated.metadata.truncation && truncated.answers.is_empty());
    let (small, _) = ask(3, PRIVATE_CLIENT, &query(name, RecordType::AAAA, None), Transport::Udp).await;
    assert!(!small.metadata.truncation && small.answers.len() == 3);
}

#[tokio::test]
async fn public_clients_see_only_the_base_domain() {
    let ask_publicly = |name: &str, kind| {
        let query = query(name, kind, None);
        async move { ask(1, DnsClient::PUBLIC, &query, Transport::Udp).await.0.metadata }
    };
    let hello = ask_publicly("hello.localhost.", RecordType::A).await;
    assert!(
        hello.authoritative && hello.response_code == ResponseCode::NoError && !hello.recursion_available
    );
    for name in ["hello.internal.", "_apps.internal.", "example.com.", "."] {
        assert_eq!(ask_publicly(name, RecordType::ANY).await.response_code, ResponseCode::Refused, "{name}");
    }
    assert_eq!(ask_publicly("localhost.", RecordType::AXFR).await.response_code, ResponseCode::Refused);
}

#[tokio::test]
async fn private_clients_see_the_base_domain_of_a_testbed() {
    let ask = |name: &str| {
        let query = query(name, RecordType::A, None);
        async move { ask(1, PRIVATE_CLIENT, &query, Transport::Udp).await.0.metadata.response_code }
    };
    assert_eq!(ask("hello.localhost.").await, ResponseCode::NoError);
    assert_eq!(ask("unknown.localhost.").await, ResponseCode::NXDomain);
    // This server has no upstream servers.
    assert_eq!(ask("localhost.").await, ResponseCode::Refused);
}

#[tokio::test]
async fn invalid_query_is_counted_and_gets_a_matching_code() {
    let dns = server(1, None, 1);
    let good = query("hello.internal.", RecordType::AAAA, None);
    let with_byte = |at: usize, byte: u8| {
        let mut bytes = good.clone();
        bytes[at] = byte;
        bytes
    };
    // A response, a message that is too short for a header, and an empty one.
    for ignored in [with_byte(2, 0x81), good[..11].to_vec(), Vec::new()] {
        assert_eq!(dns.answer(&ignored, PRIVATE_CLIENT, Transport::Udp).await, None);
    }
    // No question, two questions, 65,280 answers, a truncated name, and a status query.
    for (bytes, code) in [
        (with_byte(5, 0), ResponseCode::FormErr),
        (with_byte(5, 2), ResponseCode::FormErr),
        (with_byte(6, 0xff), ResponseCode::FormErr),
        (good[..20].to_vec(), ResponseCode::FormErr),
        (with_byte(2, 0x10), ResponseCode::NotImp),
    ] {
        let answer = dns.answer(&bytes, PRIVATE_CLIENT, Transport::Udp).await.unwrap();
        let answer = Message::from_vec(&answer).unwrap();
        assert_eq!(
            (answer.metadata.response_code, answer.metadata.id.to_be_bytes().as_slice()),
            (code, &good[..2])
        );
    }
    let metrics = dns.metrics().text();
    assert!(
        metrics.contains("{outcome=\"malformed\"} 7\n") && metrics.contains("{outcome=\"refused\"} 1\n"),
        "{metrics}"
    );
}

#[tokio::test]
async fn unsupported_requests_get_their_error_with_the_question_and_edns() {
    let ordinary = Message::from_vec(&query("internal.", RecordType::SOA, Some(4_096))).unwrap();
    let changed = |change: fn(&mut Message)| {
        let mut message = ordinary.clone();
        change(&mut message);
        message
    };
    for (request, code) in [
        (changed(|message| message.metadata.op_code = OpCode::Notify), ResponseCode::NotImp),
        (changed(|message| message.metadata.op_code = OpCode::Update), ResponseCode::NotImp),
        (changed(|message| _ = message.edns.as_mut().unwrap().set_version(1)), ResponseCode::BADVERS),
        (changed(|message| _ = message.queries[0].set_query_class(DNSClass::CH)), ResponseCode::Refused),
        (changed(|message| _ = message.queries[0].set_query_type(RecordType::AXFR)), ResponseCode::Refused),
        (changed(|message| _ = message.queries[0].set_query_type(RecordType::IXFR)), ResponseCode::Refused),
    ] {
        let (response, _) = ask(1, PRIVATE_CLIENT, &request.to_vec().unwrap(), Transport::Udp).await;
        // BADVERS shares its number with BADSIG.
        assert_eq!(u16::from(response.metadata.response_code), u16::from(code), "{request}");
        assert!(response.answers.is_empty() && !response.metadata.authoritative, "{response}");
        assert_eq!(response.queries, request.queries);
        assert_eq!(response.edns.map(|edns| (edns.version(), edns.max_payload())), Some((0, 1_232)));
    }
}

#[tokio::test]
async fn question_that_points_into_the_header_is_malformed() {
    let query = [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0xc0, 3, 0, 1, 0, 1];
    let (response, _) = ask(1, PRIVATE_CLIENT, &query, Transport::Udp).await;
    assert_eq!(response.metadata.response_code, ResponseCode::FormErr);
}

proptest! {
    #[test]
    fn any_bytes_get_a_valid_answer_or_none(
        mut bytes in proptest::collection::vec(any::<u8>(), 0..200),
        changed_bytes in proptest::collection::vec((0usize..60, any::<u8>()), 0..4),
        from_valid_query: bool,
    ) {
        if from_valid_query {
            bytes = query("top1.nearest.of.hello.internal.", RecordType::AAAA, Some(1232));
            for (at, byte) in changed_bytes {
                let length = bytes.len();
                bytes[at % length] = byte;
            }
        }
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let answer = runtime.block_on(server(2, None, 1).answer(&bytes, PRIVATE_CLIENT, Transport::Udp));
        if let Some(answer) = answer {
            prop_assert_eq!(&answer[..2], &bytes[..2]);
            prop_assert!(Message::from_vec(&answer).is_ok());
        }
    }
}
