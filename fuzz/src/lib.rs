//! The properties that must hold for any input, one function per parser. Each fuzz target except `sim` calls one of
//! them.

mod dns;
mod local_channels;

use bytes::{Bytes, BytesMut};
pub use dns::dns;
use fly_toml::{AppConfig, Format, MAX_BYTES, Severity, render};
use http::HeaderValue;
pub use local_channels::{keeper_channel, otlp, session_frames};
use skein_app_config::load;
use skein_app_config::machine_config;
use skein_cluster::token::JoinTokenText;
use skein_edge::protocol::head_scanner::HeadFault;
use skein_edge::protocol::head_scanner::HeadScanner;
use skein_edge::protocol::pg_tls::MAX_DECISION_BYTES;
use skein_edge::protocol::pg_tls::Negotiation;
use skein_edge::protocol::pg_tls::NegotiationStep;
use skein_model::MachineId;
use skein_model::NetworkId;
use skein_model::NodeNumber;
use skein_model::codec;
use skein_model::domain::CertificateProblem;
use skein_model::domain::ExpectedRecords;
use skein_model::domain::Records;
use skein_model::facts::AddressKind;
use skein_model::key::GossipKey;
use skein_model::key::NodeRecord;
use skein_model::machine::MachineConfig;
use skein_model::proxy_header;
use skein_model::proxy_header::MAX_HEADER;
use skein_model::proxy_header::ParsedHeader;
use skein_model::proxy_header::Version;
use skein_model::record::MachineRecord;
use skein_model::region::Regions;
use skein_model::sixpn::PrivateAddress;
use skein_model::wire::Frame;
use skein_routing::replay;
use skein_routing::replay::Replay;
use skein_routing::replay::ReplayError;
use skein_routing::replay::cache::pattern::MAX_PREFIX;
use skein_routing::replay::cache::pattern::MAX_SEGMENTS;
use skein_routing::replay::cache::pattern::Pattern;
use skein_routing::replay::cache::pattern::covered_part;
use skein_routing::replay::cache::pattern::covers;
use skein_routing::replay::cache::pattern::prefixes;
use skein_routing::replay::cache::session::cookie;
use skein_wireguard::packets::packet::Origin;
use skein_wireguard::packets::packet::PacketAction;
use skein_wireguard::packets::packet::route;
use skein_wireguard::packets::probe;
use skein_wireguard::packets::reply;
use skein_wireguard::packets::transport;

/// The maximum length of all messages about a configuration, however long the configuration is.
const MAX_MESSAGES_LENGTH: usize = 200_000;
/// The number of process groups that are checked, because each is built from the whole file.
const MAX_GROUPS: usize = 4;

/// Loading a configuration returns a value or errors. The normal form of a value loads to the same value in
/// every format.
///
/// # Panics
/// The property does not hold.
pub fn config(bytes: &[u8], format: Format) {
    let loaded = load(bytes, format);
    let text = String::from_utf8_lossy(bytes);
    assert_eq!(loaded.config.is_none(), loaded.diagnostics_of(Severity::Error).next().is_some());
    for diagnostic in &loaded.diagnostics {
        assert!(diagnostic.line > 0 && diagnostic.column > 0, "{diagnostic:?}");
        assert!(std::str::from_utf8(bytes).is_err() || text.get(diagnostic.span.clone()).is_some());
    }
    let messages = render("fly.toml", &text, &loaded.diagnostics);
    assert!(messages.len() < MAX_MESSAGES_LENGTH, "the messages have {} bytes", messages.len());
    if let Some(config) = loaded.config {
        assert_round_trip(&config, bytes.len());
        for group in config.groups().iter().take(MAX_GROUPS) {
            let machine = machine_config(&config, group).expect("a group has Machines");
            let json = serde_json::to_string(&machine).expect("a Machine is JSON");
            let again: MachineConfig =
                serde_json::from_str(&json).expect("the JSON of a Machine can be parsed");
            assert_eq!(again, machine);
        }
        config.ip_type();
    }
}

fn assert_round_trip(config: &AppConfig, length: usize) {
    let json = serde_json::to_string(config).expect("the normal form is JSON");
    let toml = toml::to_string(config).expect("the normal form is TOML");
    for (text, format) in [(&json, Format::Json), (&json, Format::Yaml), (&toml, Format::Toml)] {
        // Aliases can make the normal form longer than the YAML text, up to a fixed factor.
        assert!(text.len() <= 64 * length + (1 << 20), "{} bytes from {length}", text.len());
        if text.len() <= MAX_BYTES {
            let again = load(text, format);
            assert_eq!(again.config.as_ref(), Some(config), "{format:?} {:#?}\n{text}", again.diagnostics);
        }
    }
}

/// A `fly-replay` header is either an error or an instruction with a target, whose strings are not longer than
/// the header.
///
/// # Panics
/// The property does not hold.
pub fn fly_replay(bytes: &[u8]) {
    let parsed = replay::parse(bytes, &Regions::default());
    if let Ok(replay) = &parsed {
        assert!(
            replay.transform.is_none() && replay.cache.is_none(),
            "only the JSON form has these fields: {replay:?}"
        );
    }
    check_instruction(parsed, bytes.len());
}

/// A body of type `application/vnd.fly.replay+json` is either an error or an instruction with a target, whose
/// strings are not longer than the body. The instruction never changes headers that the proxy itself sets.
///
/// # Panics
/// The property does not hold.
pub fn replay_json(bytes: &[u8]) {
    let parsed = replay::json::parse(bytes, &Regions::default());
    if let Ok(Some(transform)) = parsed.as_ref().map(|replay| replay.transform.as_ref()) {
        let deleted = transform.delete_headers.iter();
        let set = transform.set_headers.iter().map(|(name, _)| name);
        for name in set.clone() {
            let proxy_headers = [
                "fly-client-ip",
                "fly-region",
                "fly-replay-failed",
                "fly-replay-src",
                "fly-request-id",
                "via",
            ];
            assert!(!proxy_headers.contains(&name.as_str()), "only the proxy sets {name}");
        }
        for name in deleted.chain(set) {
            let protected = ["host", "content-length", "transfer-encoding", "connection", "upgrade", "te"];
            assert!(!protected.contains(&name.as_str()), "{name} frames the message or names its host");
        }
        let path = transform.path.as_ref().map_or("/", |path| path.as_str());
        assert!(path.starts_with('/') && path.is_ascii(), "{path:?}");
    }
    check_instruction(parsed, bytes.len());
}

/// Checks the properties that both forms of an instruction share. `length` is the length of the input.
fn check_instruction(parsed: Result<Replay, ReplayError>, length: usize) {
    let replay = match parsed {
        Ok(replay) => replay,
        Err(error) => return assert!(error.to_string().len() < 1_000, "{error}"),
    };
    assert!(length <= replay::MAX_INSTRUCTION);
    assert!(!replay.kind().is_empty());
    let any = "iad".parse().expect("a region");
    let regions = Regions::default();
    assert!(replay.regions.iter().all(|name| regions.matches(name, any).is_some()), "{replay:?}");
    assert!(replay.timeout.is_none_or(|timeout| !timeout.is_zero()), "{replay:?}");
    let texts = [&replay.instance, &replay.prefer_instance, &replay.app, &replay.state].into_iter().flatten();
    assert!(texts.chain(&replay.regions).map(String::len).sum::<usize>() <= length, "{replay:?}");
    let source = MachineId::from_bits(1);
    let header = replay::src_header(source, any, u64::MAX, replay.state.as_deref());
    assert!(HeaderValue::from_str(&header).is_ok(), "{header:?} is not a valid header value");
}

/// A pattern covers exactly the paths whose prefixes include the pattern's prefix, and the number of prefixes
/// is bounded. The value of a cookie is a part of the `Cookie` header. The input is a pattern, a path and a
/// header, separated by NUL bytes.
///
/// # Panics
/// The property does not hold.
pub fn replay_cache(bytes: &[u8]) {
    let mut parts = bytes.splitn(3, |byte| *byte == 0);
    let mut part = || parts.next().unwrap_or_default();
    let pattern = part();
    let path = part();
    let header = part();
    let found: Vec<&[u8]> = prefixes(path).collect();
    assert!(found.len() <= MAX_SEGMENTS + 1 && found.is_sorted_by(|a, b| a.len() > b.len()), "{found:?}");
    assert!(found.iter().all(|prefix| prefix.len() <= MAX_PREFIX && covers(prefix, path)), "{found:?}");
    assert!(prefixes(covered_part(path)).eq(found.iter().copied()));
    if let Ok(pattern) = Pattern::parse(pattern) {
        // The path of a request begins with a slash, like the prefix of a pattern.
        let is_found = path.first().is_none_or(|first| *first == b'/') && found.contains(&pattern.prefix);
        assert_eq!(covers(pattern.prefix, path), is_found || pattern.prefix.is_empty());
        let again = [pattern.host.unwrap_or_default(), pattern.prefix, b"/*"].concat();
        assert_eq!(Pattern::parse(&again).ok(), Some(pattern));
    }
    for name in [&b"sid"[..], b"", b"a=b"] {
        if let Some(value) = cookie(header, name) {
            assert!(!value.is_empty() && header.windows(value.len()).any(|part| part == value));
            assert!(!value.contains(&b';') && value.trim_ascii() == value);
        }
    }
}

/// The scanner of HTTP/1 heads finds the same positions, however the input is split.
///
/// # Panics
/// The property does not hold.
pub fn heads(bytes: &[u8]) {
    let mut at_once = HeadScanner::default();
    let mut bytewise = HeadScanner::default();
    let found = at_once.scan(bytes);
    let found_bytewise = bytes.iter().enumerate().find_map(|(at, byte)| {
        bytewise.scan(std::slice::from_ref(byte)).map(|found| match found {
            HeadFault::SecondLength(_) => HeadFault::SecondLength(at),
            HeadFault::LineFeed(_) => HeadFault::LineFeed(at),
        })
    });
    assert_eq!(found_bytewise, found);
    assert_eq!(at_once, bytewise);
    match found {
        None => {}
        Some(HeadFault::SecondLength(at)) => assert_eq!(bytes[at], b':'),
        Some(HeadFault::LineFeed(at)) => assert_eq!(bytes[at], b'\n'),
    }
}

/// The first message of a PostgreSQL client is classified within its first eight bytes, however the input is
/// split. The number of negotiation requests is bounded.
///
/// # Panics
/// The property does not hold.
pub fn pg_tls(mut bytes: &[u8]) {
    let mut negotiation = Negotiation::default();
    for requests in 0.. {
        assert!(requests < 3, "a client can request GSSAPI once, and then TLS");
        let before = negotiation.clone();
        let step = negotiation.next_step(bytes);
        let cuts =
            (0..bytes.len().min(MAX_DECISION_BYTES)).map(|cut| before.clone().next_step(&bytes[..cut]));
        let first_decision = cuts.into_iter().find(|step| *step != NegotiationStep::Wait);
        assert_eq!(first_decision.unwrap_or(step), step);
        match step {
            NegotiationStep::Wait => return assert!(bytes.len() < MAX_DECISION_BYTES),
            NegotiationStep::Answer(consumed, _) => bytes = &bytes[consumed..],
            NegotiationStep::AcceptTls(consumed, _) => return assert!(consumed <= bytes.len()),
            NegotiationStep::Direct
            | NegotiationStep::NoTls(_)
            | NegotiationStep::Cancel
            | NegotiationStep::NotPostgres => return,
        }
    }
}

/// The first bytes of a load balancer's connection are a complete header, an incomplete header or an error,
/// however the input is split. A header that is written again reads as the same value.
///
/// # Panics
/// The property does not hold.
pub fn proxy_header(bytes: &[u8]) {
    let parsed = proxy_header::read(bytes);
    let partial_results = (0..bytes.len().min(2 * MAX_HEADER)).map(|cut| proxy_header::read(&bytes[..cut]));
    let incomplete_lengths = partial_results.take_while(|read| *read == Ok(ParsedHeader::Incomplete)).count();
    match parsed {
        Ok(ParsedHeader::Complete(addresses, length)) => {
            assert!(
                length <= bytes.len()
                    && length <= MAX_HEADER
                    && incomplete_lengths == length.min(bytes.len())
            );
            for version in [Version::V1, Version::V2] {
                let again = proxy_header::write(version, addresses);
                assert_eq!(proxy_header::read(&again), Ok(ParsedHeader::Complete(addresses, again.len())));
            }
        }
        Ok(ParsedHeader::Incomplete) => {
            assert!(bytes.len() < MAX_HEADER && incomplete_lengths == bytes.len())
        }
        Err(_) => {
            for cut in incomplete_lengths + 1..bytes.len().min(incomplete_lengths + 64) {
                assert!(
                    proxy_header::read(&bytes[..cut]).is_err(),
                    "an invalid header stays invalid with more bytes"
                );
            }
        }
    }
}

/// The bytes of a stream decode to frames or an error. A frame that is encoded again decodes to the same
/// frame.
///
/// # Panics
/// The property does not hold.
pub fn frames(bytes: &[u8]) {
    let mut buffer = BytesMut::from(bytes);
    while let Ok(Some(frame)) = Frame::decode(&mut buffer) {
        let mut head = Vec::new();
        let data = frame.clone().encode(&mut head);
        let mut encoded = BytesMut::from(&head[..]);
        encoded.extend_from_slice(&data.unwrap_or_else(Bytes::new));
        assert_eq!(Frame::decode(&mut encoded), Ok(Some(frame)));
    }
}

/// A packet of the private network never reaches another network, whatever its origin. An ICMP error about a
/// packet is not longer than allowed.
///
/// # Panics
/// The property does not hold.
pub fn sixpn(bytes: &[u8]) {
    let own_node = NodeNumber(1);
    let other_node = NodeNumber(2);
    let network = NetworkId(7);
    let machine = PrivateAddress { network, node: own_node, number: 5 };
    for origin in [Origin::Own(machine.address()), Origin::Node(other_node)] {
        match route(bytes, origin, own_node) {
            PacketAction::Here { from, to } => assert_eq!(from.network, to.network),
            PacketAction::Server(client) | PacketAction::Outside(client) => assert_eq!(client, network),
            PacketAction::Flycast(address) => {
                assert_eq!(PrivateAddress::of(address).map(|address| address.network), Some(network));
            }
            PacketAction::Node(_) | PacketAction::Drop(_) => {}
        }
    }
    // These functions must not panic. Any result is valid.
    let _ = (transport::read(bytes), probe::read(bytes), reply::echo(bytes), reply::reset(bytes));
    for error_packet in [reply::no_route(bytes), reply::no_port(bytes)].into_iter().flatten() {
        assert!(error_packet.len() <= 1_280);
        assert_eq!(reply::no_route(&error_packet), None, "an ICMP error causes no further error");
    }
}

/// The keys and records of gossip decode to a value or an error. A value that is encoded again decodes to the
/// same value.
///
/// # Panics
/// The property does not hold.
pub fn record(bytes: &[u8]) {
    if let Ok(record) = MachineRecord::decode(bytes) {
        assert_eq!(MachineRecord::decode(&record.encode()).as_ref(), Ok(&record));
    }
    if let Ok(node) = codec::decode::<NodeRecord>(bytes) {
        assert_eq!(codec::decode(&codec::encode(&node)).as_ref(), Ok(&node));
    }
    if let Some(key) = std::str::from_utf8(bytes).ok().and_then(|text| text.parse::<GossipKey>().ok()) {
        assert_eq!(key.to_string().parse().as_ref(), Ok(&key));
    }
}

/// A string parses as a join token or as a short error. A printed token parses to the same token.
///
/// # Panics
/// The property does not hold.
pub fn join_token(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    match text.parse::<JoinTokenText>() {
        Ok(token) => assert_eq!(token.to_string().parse::<JoinTokenText>().as_ref(), Ok(&token)),
        Err(error) => assert!(error.to_string().len() < 300, "{error}"),
    }
}

/// For any DNS records and any answer of a certificate authority, a certificate is either ordered or refused
/// with a short reason. Only the app's own records prove the ownership of a host name.
///
/// # Panics
/// The property does not hold.
pub fn host_name(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.lines();
    let delegation = lines.next().filter(|line| !line.is_empty()).map(str::to_owned);
    let address = bytes.first_chunk::<4>().map(|ip| (*ip).into());
    let records = Records {
        addresses: address.into_iter().collect(),
        acme_challenge: delegation,
        ownership: lines.map(str::to_owned).collect(),
        ..Records::default()
    };
    for (wildcard, has_name_server) in [(false, false), (false, true), (true, false), (true, true)] {
        let expected = ExpectedRecords {
            bare: "www.example.org".into(),
            wildcard,
            addresses: vec![([203, 0, 113, 1].into(), AddressKind::SharedV4)],
            cname: "web.example.net".into(),
            acme_challenge: has_name_server.then(|| "target.example.net".into()),
            ownership: ["app-01A".into(), "org-01B".into()],
            needs_no_proof: false,
            local: false,
            has_name_server,
            is_of_cluster: false,
            accepts_shared_addresses: false,
        };
        let proof = expected.proof(&records);
        let lower = text.to_ascii_lowercase();
        let has_own_record =
            ["app-01a", "org-01b", "target.example.net"].iter().any(|own| lower.contains(own));
        assert!(proof.is_none() || has_own_record, "{records:?}");
        let trouble = expected.trouble(&records);
        assert_eq!(trouble.is_none(), proof.is_some() && !expected.possible_challenges(&records).is_empty());
        for trouble in trouble.into_iter().chain([CertificateProblem::of_problem(&text, &text)]) {
            let output = format!("{}{}", trouble.message(&expected), trouble.remedy(&expected));
            assert!(output.chars().count() < 6_000 && !output.contains('\n'));
        }
    }
}
