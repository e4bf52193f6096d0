//! Byte-exact requests, valid and malformed, with the proxy's answers and the requests that reach
//! the Machine.
//!
//! The Machine must never receive a request that the client did not send, and the next request of
//! another client must succeed.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::backend::{Server, get};
use crate::cluster::{HTTP, TestCluster, eventually};

const VECTORS: &str = include_str!("strict/requests.txt");

/// A test vector. The head of `strict/requests.txt` explains its parts.
#[derive(Debug, Default)]
struct Vector {
    name: String,
    bytes: Vec<u8>,
    statuses: Vec<u16>,
    /// What happens to the connection after the answers: "open", "close" or "eof".
    after: String,
    machine_receives: Vec<String>,
    machine_may_see_incomplete: bool,
}

fn vectors() -> Vec<Vector> {
    let mut vectors: Vec<Vector> = Vec::new();
    let body = VECTORS.split_once("\n\n").unwrap().1;
    for line in body.lines().filter(|line| !line.is_empty()) {
        if let Some(name) = line.strip_prefix("# ") {
            vectors.push(Vector { name: name.to_owned(), ..Vector::default() });
            continue;
        }
        let vector = vectors.last_mut().unwrap();
        match line.split_at_checked(2).unwrap_or((line, "")) {
            ("> ", bytes) => vector.bytes.extend(unescape(bytes)),
            ("< ", answers) => {
                for word in answers.split(' ') {
                    match word.parse() {
                        Ok(status) => vector.statuses.push(status),
                        Err(_) => vector.after = word.to_owned(),
                    }
                }
            }
            ("= ", received) => vector.machine_receives.push(String::from_utf8(unescape(received)).unwrap()),
            ("~", _) => vector.machine_may_see_incomplete = true,
            _ => panic!("{line}"),
        }
    }
    vectors
}

fn unescape(text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    let mut rest = text;
    while let Some(letter) = rest.chars().next() {
        rest = &rest[letter.len_utf8()..];
        match letter {
            '\\' => {
                let kind = rest.chars().next().unwrap();
                rest = &rest[1..];
                out.push(match kind {
                    'r' => b'\r',
                    'n' => b'\n',
                    't' => b'\t',
                    '0' => 0,
                    '\\' => b'\\',
                    'x' => {
                        let byte = u8::from_str_radix(&rest[..2], 16).unwrap();
                        rest = &rest[2..];
                        byte
                    }
                    _ => panic!("\\{kind}"),
                });
            }
            '{' => match rest.split_once('}') {
                Some((inside, after)) if inside.contains('*') => {
                    let (pattern, times) = inside.rsplit_once('*').unwrap();
                    out.extend(unescape(pattern).repeat(times.parse().unwrap()));
                    rest = after;
                }
                Some((inside, after)) if inside.starts_with("GET ") || inside.starts_with("POST ") => {
                    out.extend(format!("{inside} HTTP/1.1\r\nHost: hello.localhost\r\n").bytes());
                    rest = after;
                }
                _ => out.push(b'{'),
            },
            _ => out.extend(letter.to_string().bytes()),
        }
    }
    out
}

/// What a Machine received.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ReceivedInput {
    /// A complete request: method, target and body.
    Request(String),
    /// The start of a request whose connection ended.
    Incomplete,
    /// Bytes that are not a valid request.
    Invalid(String),
}

type ReceivedInputs = Arc<Mutex<Vec<ReceivedInput>>>;

/// A server that accepts only requests that strictly follow RFC 9112, and records what it received.
async fn strict_server() -> (Server, ReceivedInputs) {
    let inputs = ReceivedInputs::default();
    let recorded = Arc::clone(&inputs);
    let server = Server::with_connections(move |mut stream, _| {
        let inputs = Arc::clone(&recorded);
        Box::pin(async move {
            let mut bytes = Vec::new();
            loop {
                let (input, length) = loop {
                    match parse_request(&bytes) {
                        Ok(Some((request, length))) => break (ReceivedInput::Request(request), length),
                        Ok(None) => {}
                        Err(reason) => break (ReceivedInput::Invalid(reason), bytes.len()),
                    }
                    // A reset counts as the end of the connection.
                    if stream.read_buf(&mut bytes).await.unwrap_or(0) == 0 {
                        if !bytes.is_empty() {
                            inputs.lock().unwrap().push(ReceivedInput::Incomplete);
                        }
                        return;
                    }
                };
                bytes.drain(..length);
                inputs.lock().unwrap().push(input);
                // The proxy may have closed the connection already.
                let _sent = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await;
            }
        })
    })
    .await;
    (server, inputs)
}

/// Parses the first request and returns it with its length in bytes; `None` if the request is
/// incomplete.
fn parse_request(bytes: &[u8]) -> Result<Option<(String, usize)>, String> {
    let Some(end) = bytes.windows(4).position(|end| end == b"\r\n\r\n") else { return Ok(None) };
    let head = std::str::from_utf8(&bytes[..end])
        .map_or_else(|_| String::from_utf8_lossy(&bytes[..end]).into_owned(), str::to_owned);
    let invalid = |reason: &str| Err(format!("{reason}: {head:?}"));
    let mut lines = head.split("\r\n");
    let line: Vec<&str> = lines.next().unwrap_or_default().split(' ').collect();
    let [method, target, "HTTP/1.1"] = line[..] else { return invalid("request line") };
    if head.chars().any(|letter| letter.is_control() && !"\r\n\t".contains(letter)) {
        return invalid("control characters");
    }
    if head.replace("\r\n", "").contains(['\r', '\n']) {
        return invalid("line ends");
    }
    let mut lengths = Vec::new();
    let mut codings = Vec::new();
    let mut hosts = 0;
    for field in lines {
        let Some((name, value)) = field.split_once(':') else { return invalid("field") };
        if name.is_empty() || name.contains([' ', '\t']) {
            return invalid("name");
        }
        match &*name.to_ascii_lowercase() {
            "content-length" => lengths.push(value.trim().to_owned()),
            "transfer-encoding" => codings.push(value.trim().to_owned()),
            "host" => hosts += 1,
            _ => {}
        }
    }
    if hosts != 1 {
        return invalid("hosts");
    }
    let rest = &bytes[end + 4..];
    let summary =
        |body: &[u8]| format!("{method} {target} {}", String::from_utf8_lossy(body)).trim_end().to_owned();
    match (&lengths[..], &codings[..]) {
        ([], []) => Ok(Some((summary(b""), end + 4))),
        ([length], []) => {
            let Ok(length) = length.parse::<usize>() else { return invalid("length") };
            Ok(rest.get(..length).map(|body| (summary(body), end + 4 + length)))
        }
        ([], [coding]) if coding == "chunked" => match chunks(rest) {
            Ok(None) => Ok(None),
            Ok(Some((body, length))) => Ok(Some((summary(&body), end + 4 + length))),
            Err(()) => invalid("chunks"),
        },
        _ => invalid("framing"),
    }
}

fn chunks(bytes: &[u8]) -> Result<Option<(Vec<u8>, usize)>, ()> {
    let mut body = Vec::new();
    let mut at = 0;
    loop {
        let Some(end) = bytes[at..].windows(2).position(|end| end == b"\r\n") else { return Ok(None) };
        let size = std::str::from_utf8(&bytes[at..at + end]).map_err(|_| ())?;
        let size = usize::from_str_radix(size, 16).map_err(|_| ())?;
        at += end + 2;
        if size == 0 {
            // The trailer section, which may be empty.
            while let Some(end) = bytes[at..].windows(2).position(|end| end == b"\r\n") {
                at += end + 2;
                if end == 0 {
                    return Ok(Some((body, at)));
                }
            }
            return Ok(None);
        }
        let Some(data) = bytes.get(at..at + size + 2) else { return Ok(None) };
        let Some(data) = data.strip_suffix(b"\r\n") else { return Err(()) };
        body.extend(data);
        at += size + 2;
    }
}

/// Sends the vector's bytes and returns everything that the proxy answers until it closes the
/// connection.
async fn exchange(edge: SocketAddr, vector: &Vector) -> String {
    let mut stream = TcpStream::connect(edge).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let (mut reader, mut writer) = stream.split();
    let mut bytes = vector.bytes.clone();
    if vector.after == "open" {
        bytes.extend(b"GET /still HTTP/1.1\r\nHost: hello.localhost\r\nConnection: close\r\n\r\n");
    }
    let sending = async {
        // The proxy may close the connection before it has read a refused request completely.
        let _refused = writer.write_all(&bytes).await;
        if vector.after == "eof" {
            let _left = writer.shutdown().await;
        }
    };
    let mut answer = Vec::new();
    let reading = async {
        let read = tokio::time::timeout(Duration::from_secs(30), reader.read_to_end(&mut answer)).await;
        // A reset after the answer counts as the end of the connection.
        drop(read.unwrap_or_else(|_| panic!("{}: the connection stays open", vector.name)));
    };
    tokio::join!(sending, reading);
    String::from_utf8_lossy(&answer).into_owned()
}

fn statuses(answer: &str) -> Vec<u16> {
    let starts = answer.match_indices("HTTP/1.").map(|(at, _)| at);
    starts.filter_map(|at| answer.get(at + 9..at + 12)?.parse().ok()).collect()
}

#[tokio::test]
async fn each_request_vector_gets_its_answer_and_reaches_the_machine_unaltered() {
    for node in [0, 1] {
        let (server, inputs) = strict_server().await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, server.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let mut failures = Vec::new();
        for vector in vectors() {
            let answer = exchange(edge, &vector).await;
            let mut expected = vector.statuses.clone();
            let mut machine_receives = vector.machine_receives.clone();
            if vector.after == "open" {
                expected.push(200);
                machine_receives.push("GET /still".to_owned());
            }
            let response = statuses(&answer);
            if response != expected && !(vector.after == "eof" && [&[][..], &[400]].contains(&&response[..]))
            {
                failures.push(format!("{}: {response:?} instead of {expected:?}", vector.name));
            }
            assert_eq!(get(edge, "/after").await.status, 200, "{}: another client", vector.name);
            let received = std::mem::take(&mut *inputs.lock().unwrap());
            let (incomplete, received): (Vec<_>, Vec<_>) =
                received.into_iter().partition(|input| *input == ReceivedInput::Incomplete);
            machine_receives.push("GET /after".to_owned());
            let machine_receives: Vec<ReceivedInput> =
                machine_receives.into_iter().map(ReceivedInput::Request).collect();
            if received != machine_receives || (!incomplete.is_empty() && !vector.machine_may_see_incomplete)
            {
                failures.push(format!(
                    "{}: the Machine saw {received:?} {incomplete:?} instead of {machine_receives:?}",
                    vector.name
                ));
            }
            if vector.machine_may_see_incomplete {
                // The incomplete request must end before the next vector starts.
                eventually("no request is left", || cluster.nodes[0].edge.counts().open == 0).await;
            }
        }
        assert!(failures.is_empty(), "node {node}:\n{}", failures.join("\n"));
    }
}

#[test]
fn request_vectors_are_parsed_correctly() {
    assert!(vectors().len() > 90);
    for vector in vectors() {
        assert!(["open", "close", "eof"].contains(&&*vector.after), "{vector:?}");
        let ends = vector.after == "eof" || (vector.after == "close" && vector.machine_receives.is_empty());
        assert!(!vector.bytes.is_empty() && (ends || !vector.statuses.is_empty()), "{vector:?}");
    }
    assert_eq!(unescape("\\r\\x41{b*3}\\0{"), b"\rAbbb\0{");
    assert_eq!(parse_request(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").unwrap().unwrap().0, "GET /");
    assert!(parse_request(b"GET / HTTP/1.1\nhost: a\r\n\r\n").is_err());
    assert!(
        parse_request(b"GET / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\ncontent-length: 1\r\n\r\na")
            .is_err()
    );
}
