//! The errors that an HTTP client can receive, with their causes reproduced. `docs/reference/errors.md` lists all of
//! them.

use std::net::SocketAddr;
use std::time::Duration;

use http::Request;
use skein_model::code::ErrorCode;
use skein_model::machine::MachineState;
use skein_model::{AppId, MachineId};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::backend::{Body, Server, read_head, replay, request, send, send_raw, text};
use crate::cluster::{HTTP, TestCluster, eventually};
use crate::explain::wait_for_explanation;

/// The error codes whose causes [`case`] reproduces, and their statuses. "PR01 here" and "PR01 elsewhere" are the
/// cases in which a worker refuses the request: the worker of the edge's own node, or the one of another node.
const ERROR_STATUSES: [(&str, u16); 27] = [
    ("PA01", 413),
    ("PA02", 502),
    ("PA03", 502),
    ("PA04", 502),
    ("PA05", 502),
    ("PC01", 502),
    ("PC05", 504),
    ("PC06", 502),
    ("PU03", 502),
    ("PR01", 503),
    ("PR02", 502),
    ("PR03", 503),
    ("PR04", 503),
    ("PU01", 502),
    ("PU02", 502),
    ("unknown-host", 404),
    ("no-service", 404),
    ("not-https", 400),
    ("bad-host", 400),
    ("bad-target", 400),
    ("bad-transfer-encoding", 400),
    ("bad-body", 400),
    ("target-too-long", 414),
    ("connect-refused", 405),
    ("loop", 508),
    ("PR01 here", 503),
    ("PR01 elsewhere", 503),
];

/// A cluster in which a request causes an error, and the resources that must live until the test
/// ends.
struct ErrorCase {
    cluster: TestCluster,
    _servers: Vec<Server>,
    _tasks: JoinSet<()>,
    _held: Vec<TcpStream>,
    edge: SocketAddr,
    client_request: ClientRequest,
}

enum ClientRequest {
    Get,
    Post(&'static str),
    GetWithHeader(&'static str, &'static str),
    /// Bytes that no HTTP library would send.
    Bytes(String),
}

impl ClientRequest {
    fn request(&self) -> Request<Body> {
        match self {
            Self::Get => request("GET", "/", ""),
            Self::Post(body) => request("POST", "/", *body),
            Self::GetWithHeader(name, value) => {
                let mut client_request = request("GET", "/", "");
                client_request.headers_mut().insert(*name, value.parse().unwrap());
                client_request
            }
            Self::Bytes(_) => panic!("raw bytes are no HTTP request"),
        }
    }
}

/// A server that answers each request with `bytes`, and closes the connection.
async fn server_sending(bytes: &'static str) -> Server {
    Server::with_connections(move |mut stream, _| {
        Box::pin(async move {
            if read_head(&mut stream).await.is_some() {
                // The proxy may have closed the connection already.
                let _sent = tokio::io::AsyncWriteExt::write_all(&mut stream, bytes.as_bytes()).await;
            }
        })
    })
    .await
}

/// An address that answers no TCP handshake because its backlog is full, and the sockets that keep
/// the backlog full.
pub async fn full_backlog() -> (SocketAddr, Vec<TcpStream>, socket2::Socket) {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.bind(&"127.0.0.1:0".parse::<SocketAddr>().unwrap().into()).unwrap();
    socket.listen(0).unwrap();
    let address = socket.local_addr().unwrap().as_socket().unwrap();
    let mut held = Vec::new();
    while let Ok(connected) =
        tokio::time::timeout(Duration::from_millis(200), TcpStream::connect(address)).await
    {
        held.push(connected.unwrap());
    }
    (address, held, socket)
}

async fn case(code: &str, node: usize) -> ErrorCase {
    let mut servers = Vec::new();
    let mut tasks = JoinSet::new();
    let mut held = Vec::new();
    let mut cluster = TestCluster::with(&["iad", "lhr"], |config| {
        config.queue_timeout = Duration::from_millis(50);
        config.replay_budget = 10;
        config.connect_timeout = Duration::from_millis(300);
    });
    let app = cluster.app("hello");
    let long = format!("GET /{} HTTP/1.1\r\nhost: hello.localhost\r\n\r\n", "a".repeat(32_768));
    let head = "POST / HTTP/1.1\r\nhost: hello.localhost\r\ntransfer-encoding: ";
    let client_request = match code {
        "PA01" => ClientRequest::Post("eleven byte"),
        "unknown-host" => ClientRequest::GetWithHeader("host", "nobody.localhost"),
        "bad-host" => ClientRequest::GetWithHeader("host", "user@hello.localhost"),
        "bad-target" => ClientRequest::Bytes("GET a HTTP/1.1\r\nhost: hello.localhost\r\n\r\n".into()),
        "bad-transfer-encoding" => ClientRequest::Bytes(format!("{head}gzip, chunked\r\n\r\n0\r\n\r\n")),
        "bad-body" => ClientRequest::Bytes(format!("{head}chunked\r\n\r\nzz\r\n")),
        "target-too-long" => ClientRequest::Bytes(long),
        "connect-refused" => {
            ClientRequest::Bytes("CONNECT a:80 HTTP/1.1\r\nhost: hello.localhost\r\n\r\n".into())
        }
        "loop" => ClientRequest::GetWithHeader("via", "1.1 skein, 1.1 skein, 1.1 skein, 1.1 skein"),
        _ => ClientRequest::Get,
    };
    let instruction = match code {
        "PA01" | "PA02" => Some("region=any"),
        "PA03" => Some("region=nonsense"),
        "PA04" => Some("app=nobody"),
        "PA05" => Some("app=stranger"),
        "PR02" => Some("instance=no-such-machine"),
        _ => None,
    };
    let server = match (instruction, code) {
        (Some(instruction), _) => Server::with_handler(move |_| replay(instruction)).await,
        (None, "PU01") => server_sending("HTTP/1.1 400 Bad Request\r\n\r\n").await,
        (None, "PU02") => server_sending("HTTP/1.1 200 OK\r\ncontent-le").await,
        (None, "PR04") => Server::with_service(|_| Box::pin(std::future::pending())).await,
        (None, _) => Server::with_handler(|_| text(200, "hello")).await,
    };
    let mut address = server.address;
    let mut services = HTTP;
    servers.push(server);
    match code {
        "PC01" | "PR03" => address = skein_testing::unused_address(),
        // The operating system refuses to connect to the broadcast address.
        "PC06" => address = "255.255.255.255:9".parse().unwrap(),
        "PC05" => {
            let (silent, connections, socket) = full_backlog().await;
            address = silent;
            held = connections;
            tasks.spawn(async move {
                let _listening = socket;
                std::future::pending().await
            });
        }
        "PR04" => {
            services = r#"{"internal_port":8080,"concurrency":{"type":"requests","hard_limit":1},
                "ports":[{"port":80,"handlers":["http"]}]}"#;
        }
        "PU01" => {
            services = r#"{"internal_port":8080,
                "ports":[{"port":80,"handlers":["http"],"http_options":{"h2_backend":true}}]}"#;
        }
        "no-service" => {
            services = r#"{"internal_port":8080,"ports":[{"port":443,"handlers":["tls"]}]}"#;
            let other = cluster.app("other");
            cluster.machine(0, other, address, HTTP);
        }
        "not-https" => {
            services = r#"{"internal_port":8080,"ports":[{"port":80,"handlers":["tls","http"]}]}"#;
        }
        _ => {}
    }
    for _ in 0..if code == "PR03" { 33 } else { 1 } {
        cluster.machine(node, app, address, services);
    }
    for (name, org, network) in [("stranger", 2, "default"), ("apart", 1, "another")] {
        let app: AppId = cluster.app_of(name, org, network);
        cluster.machine(0, app, address, HTTP);
    }
    let first = MachineId::from_bits(if code == "no-service" { 2 } else { 1 });
    if code.starts_with("PR01") {
        cluster.change(first, |machine| machine.state = MachineState::Stopped);
    }
    if code == "PR01 here" || code == "PR01 elsewhere" {
        // The edge's view of the Machine is outdated.
        cluster.change(first, |machine| machine.state = MachineState::Started);
        cluster.publish();
        cluster.change(first, |machine| machine.state = MachineState::Stopped);
        cluster.publish_local();
    } else {
        cluster.publish();
    }
    let edge = cluster.map_shared(0, 80).await;
    if code == "PR04" {
        tasks.spawn(async move { drop(send(edge, request("GET", "/", "")).await) });
        eventually("the first request is in flight", || cluster.in_flight(first) == 1).await;
    }
    if code == "PU03" {
        let cut = skein_model::fault::LinkRule { cut: true, ..Default::default() };
        cluster.nodes[0].links.set_faults([(cluster.nodes[1].number, cut)].into());
        cluster.nodes[1].links.set_faults([(cluster.nodes[0].number, cut)].into());
    }
    ErrorCase { cluster, _servers: servers, _tasks: tasks, _held: held, edge, client_request }
}

/// The status, the header fields and the body of the proxy's response.
async fn fetch_error(case: &ErrorCase, json: bool) -> (u16, http::HeaderMap, String) {
    if let ClientRequest::Bytes(bytes) = &case.client_request {
        let accept = if json { "\r\naccept: application/json\r\n" } else { "\r\n" };
        let (line, rest) = bytes.split_once("\r\n").unwrap();
        let answer = send_raw(case.edge, format!("{line}{accept}{rest}").as_bytes()).await;
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        let mut fields = http::HeaderMap::new();
        for line in head.lines().skip(1) {
            let (name, value) = line.split_once(": ").unwrap();
            fields.append(name.parse::<http::HeaderName>().unwrap(), value.parse().unwrap());
        }
        return (head[9..12].parse().unwrap(), fields, body.to_owned());
    }
    let mut client_request = case.client_request.request();
    if json {
        client_request.headers_mut().insert("accept", "text/html, application/json;q=0.9".parse().unwrap());
    }
    let response = send(case.edge, client_request).await;
    (response.status, response.headers.clone(), response.text().to_owned())
}

#[tokio::test]
async fn each_error_has_its_status_header_body_and_explanation() {
    for node in [0, 1] {
        for (name, status) in ERROR_STATUSES {
            if (node == 0 && ["PU03", "PR01 elsewhere"].contains(&name)) || (node == 1 && name == "PR01 here")
            {
                continue;
            }
            let code = name.split(' ').next().unwrap();
            let case = case(name, node).await;
            for json in [false, true] {
                let (actual_status, fields, body) = fetch_error(&case, json).await;
                let field = |name: &str| fields.get(name).map(|value| value.to_str().unwrap());
                assert_eq!(
                    (actual_status, field("skein-error")),
                    (status, Some(code)),
                    "{name} on node {node}: {body}"
                );
                let id = field("fly-request-id").unwrap();
                assert_eq!(body.lines().count(), 1, "{body:?}");
                assert_eq!(field("cache-control"), Some("no-store"));
                let explanation = wait_for_explanation(&case.cluster.nodes[0].edge, id).await;
                assert_eq!(
                    (explanation.ended.status, explanation.ended.code.as_deref()),
                    (Some(status), Some(code))
                );
                assert!(
                    explanation.ended.why.is_some_and(|reason| body.contains(&*reason) || json),
                    "{body}"
                );
                let may_retry = ["PR01", "PR03", "PR04"].contains(&code);
                assert_eq!(field("retry-after"), may_retry.then_some("1"), "{name}");
                if json {
                    let json: serde_json::Value = serde_json::from_str(&body).unwrap();
                    assert_eq!(
                        (json["error"].as_str(), json["status"].as_u64()),
                        (Some(code), Some(status.into()))
                    );
                    assert_eq!(json["request_id"].as_str(), Some(id));
                    if code == "PR03" {
                        assert_eq!((json["last"].as_str(), json["tried"].as_u64()), (Some("PC01"), Some(1)));
                    }
                } else {
                    assert!(body.starts_with(&format!("{code}: ")) && body.contains(id), "{body}");
                }
            }
        }
    }
}

/// hyper refuses these heads itself. The proxy adds the code and the help, but has no record of the request.
#[tokio::test]
async fn malformed_heads_are_refused_with_a_code_and_help() {
    let server = Server::with_handler(|_| text(200, "hello")).await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let with_fields = |fields: &str| format!("POST / HTTP/1.1\r\nhost: hello.localhost\r\n{fields}\r\n");
    let with_line = |line: &str| format!("{line}\r\nhost: hello.localhost\r\n\r\n");
    let malformed = ("400 Bad Request", "bad-request");
    let too_large = ("431 Request Header Fields Too Large", "head-too-large");
    for (refused, (status, code)) in [
        (with_fields("content-length: +3\r\n"), malformed),
        (with_fields("content-length: 3\r\ncontent-length: 3\r\n"), malformed),
        (with_fields("transfer-encoding: gzip\r\n"), malformed),
        (with_line("POST / HTTP/1.0\r\ntransfer-encoding: chunked"), malformed),
        (with_fields("x: a\r\n b\r\n"), malformed),
        (with_fields("x: a\0b\r\n"), malformed),
        (with_fields("x y: a\r\n"), malformed),
        (with_fields("no colon\r\n"), malformed),
        (with_line("GET /a b HTTP/1.1"), malformed),
        (with_line("GE{ / HTTP/1.1"), malformed),
        (with_line("GET / HTTP/5.6"), malformed),
        (with_fields(&format!("x: {}\r\n", "a".repeat(70_000))), too_large),
        (with_fields(&"x: y\r\n".repeat(100)), too_large),
    ] {
        // The same connection may have carried a valid request.
        for earlier in ["", "GET / HTTP/1.1\r\nhost: hello.localhost\r\n\r\n"] {
            let answer = send_raw(edge, format!("{earlier}{refused}").as_bytes()).await;
            assert_eq!(answer.starts_with("HTTP/1.1 200"), !earlier.is_empty(), "{answer}");
            let (_, refusal) = answer.rsplit_once("HTTP/1.1 ").unwrap();
            let (head, body) = refusal.split_once("\r\n\r\n").unwrap();
            let start: String = refused.chars().take(100).collect();
            for line in [
                status,
                &format!("skein-error: {code}"),
                "connection: close",
                "content-type: text/plain; charset=utf-8",
                &format!("content-length: {}", body.len()),
            ] {
                assert!(
                    head.lines().any(|other| other == line),
                    "{start:?} got {refusal:?} without {line:?}"
                );
            }
            assert!(body.starts_with(&format!("{code}: ")) && body.lines().count() == 1, "{body:?}");
        }
    }
}

/// No response has one of the listed codes in `skein-error`, except for four: `autostart.rs` tests PM03,
/// `long_links.rs` tests PL03, and a test can't make a Machine reset (PC03) or abort (PC04) a connection while it is opened.
#[test]
fn every_error_code_is_tested_here_or_listed_as_an_exception() {
    let tested: Vec<&str> = ERROR_STATUSES.iter().map(|(name, _)| *name).collect();
    let untested: Vec<&str> =
        ErrorCode::ALL.iter().map(|code| code.as_str()).filter(|code| !tested.contains(code)).collect();
    assert_eq!(
        untested.join(" "),
        "PP01 PU04 PC02 PC03 PC04 PC07 PC08 PE01 PE02 PL01 PL02 PM01 PM02 PM03 PM04 PM05 PM06 PM07 PM08 PM09 PM10 \
         PM11 PT01 PT02 PT03 PT04 PT05 PT06 PT07 PT08 PT09 PR05 PL03"
    );
}
