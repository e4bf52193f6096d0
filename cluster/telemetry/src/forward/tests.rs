use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use rustls::pki_types::PrivateKeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use tonic::{Code, Status};

use super::*;
use crate::environment::tests::environment;
use crate::test_collector::{TestCollector, grpc_success};

const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
const GRPC: (&str, &str) = ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc");
const HTTP: (&str, &str) = ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf");
const TIMEOUT: Duration = Duration::from_secs(60);
/// A request of any signal, with one resource.
const REQUEST: &[u8] = b"\x0a\x00";
/// A response of any signal, which rejects one item.
const PARTIAL_SUCCESS: &[u8] = b"\x0a\x02\x08\x01";

fn start(variables: &[(&str, &str)]) -> (Forwarder, Runtime) {
    let runtime = Runtime::new().unwrap();
    (Forwarder::start(&environment(&[], variables), &runtime), runtime)
}

/// Queues a message that counts as three items.
fn push(forwarder: &Forwarder, signal: Signal, app: &str) {
    let message = Queued { encoded: REQUEST.into(), items: 3, since: clock::now() };
    forwarder.push(
        Collectors::All,
        signal,
        &Source { app: Some(app.to_owned()), kind: SourceKind::Output },
        &message,
    );
}

/// Gives all messages one attempt, and returns the state of the first collector.
fn attempt(forwarder: &Forwarder) -> CollectorState {
    forwarder.flush(Collectors::All, clock::now() + TIMEOUT);
    forwarder.status().remove(0).state
}

fn is_idle(forwarder: &Forwarder) -> bool {
    forwarder.outlets(Collectors::All).iter().all(|outlet| outlet.is_idle())
}

fn lost(forwarder: &Forwarder) -> String {
    let text = forwarder.losses.metrics().text().replace(['"', '}'], "");
    text.lines().filter_map(|line| line.split_once("reason=")).map(|(_, rest)| rest).collect()
}

#[test]
fn batch_is_repeated_only_while_that_can_help_and_its_loss_is_counted() {
    let http = |status| StatusCode::from_u16(status).unwrap().into_response();
    let grpc = |code| -> Response { Status::new(code, "").into_http() };
    let page =
        |status| (StatusCode::from_u16(status).unwrap(), "<html>A proxy's page</html>").into_response();
    let cut_off = || ([("content-type", "application/grpc")], ()).into_response();
    let too_long = || vec![0; 5 << 20];
    for signal in Signal::ALL {
        for (protocol, failures, loss) in [
            (HTTP, [503, 502, 429, 504, 503, 503].map(http).into(), ""),
            (HTTP, [502, 503, 504, 429].map(page).into(), ""),
            (HTTP, vec![http(400)], "collector 3"),
            (HTTP, vec![PARTIAL_SUCCESS.into_response()], "collector 1"),
            (HTTP, vec![too_long().into_response()], "collector 3"),
            (HTTP, vec![http(404)], "unsupported 3"),
            (GRPC, [Code::Unavailable; 6].map(grpc).into(), ""),
            (GRPC, [502, 503, 504, 429].map(page).into(), ""),
            (GRPC, vec![cut_off()], ""),
            (GRPC, vec![page(403)], "collector 3"),
            (GRPC, vec![page(404)], "unsupported 3"),
            (GRPC, vec![grpc(Code::ResourceExhausted)], "collector 3"),
            (GRPC, vec![grpc_success(PARTIAL_SUCCESS)], "collector 1"),
            (GRPC, vec![grpc_success(&too_long())], "collector 3"),
            (GRPC, vec![grpc(Code::Unimplemented)], "unsupported 3"),
        ] {
            let case = format!("{signal:?} {protocol:?} {failures:?}");
            let attempts = failures.len() + usize::from(loss.is_empty());
            let collector = TestCollector::start(failures);
            let (forwarder, _runtime) = start(&[(ENDPOINT, &collector.url), protocol]);

            push(&forwarder, signal, "shop");
            (0..10).for_each(|_| drop(attempt(&forwarder)));
            assert_eq!(collector.requests().len(), attempts, "{case}");

            push(&forwarder, signal, "shop");
            assert_eq!(attempt(&forwarder), CollectorState::Receiving, "{case}");
            assert_eq!(lost(&forwarder), loss, "{case}");
        }
    }
}

#[test]
fn full_lane_and_refused_batch_cost_no_other_app() {
    let collector = TestCollector::start([StatusCode::BAD_REQUEST.into_response()]);
    let limits = [("OTEL_BLRP_MAX_QUEUE_SIZE", "3"), ("OTEL_BLRP_SCHEDULE_DELAY", "600000")];
    let (forwarder, _runtime) = start(&[(ENDPOINT, &collector.url), HTTP, limits[0], limits[1]]);

    (0..10).for_each(|_| push(&forwarder, Signal::Logs, "loud"));
    let admit = |app: &str| {
        forwarder.admit(Signal::Logs, &Source { app: Some(app.into()), kind: SourceKind::Output })
    };
    assert_eq!([admit("loud"), admit("quiet")], [false, true]);
    push(&forwarder, Signal::Logs, "quiet");
    attempt(&forwarder);

    assert_eq!(lost(&forwarder), "queue 28collector 3");
    assert_eq!(Vec::from_iter(collector.requests().iter().map(|request| request.body())), [REQUEST; 2]);
}

#[test]
fn collector_that_hangs_or_disconnects_gets_a_new_connection() {
    for (protocol, timeout) in [(HTTP, "OTEL_BSP_EXPORT_TIMEOUT"), (GRPC, "OTEL_EXPORTER_OTLP_TIMEOUT")] {
        for (scheme, hangs) in [("https", true), ("http", true), ("http", false)] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            let url = format!("{scheme}://{}", listener.local_addr().unwrap());
            let (forwarder, _runtime) =
                start(&[(ENDPOINT, &url), protocol, (timeout, if hangs { "100" } else { "0" })]);
            push(&forwarder, Signal::Traces, "shop");
            let accept = |_| {
                std::thread::sleep(TIMEOUT / 2_000);
                listener.accept().ok().map(|connection| hangs.then_some(connection))
            };
            let connections: Vec<_> = (0..2_000).filter_map(accept).take(2).collect();
            assert_eq!((connections.len(), &*lost(&forwarder)), (2, ""), "{protocol:?} {scheme} {hangs}");
        }
    }
}

#[test]
fn flush_gives_up_a_collector_that_does_not_answer() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    let (forwarder, _runtime) = start(&[(ENDPOINT, &url), HTTP, ("OTEL_EXPORTER_OTLP_TIMEOUT", "0")]);
    push(&forwarder, Signal::Logs, "shop");
    forwarder.flush(Collectors::All, clock::now() + Duration::from_millis(100));
    assert_eq!(forwarder.status()[0].state, CollectorState::Pending);
}

#[test]
fn unreachable_collector_is_reported_and_its_successor_gets_what_has_waited() {
    for path in ["", "/v1/traces"] {
        let (forwarder, runtime) = start(&[]);
        let set = |url: &str| {
            forwarder.set_shared(
                Some(&Collector::parse(&format!("{url}{path}")).unwrap()),
                &environment(&[], &[]),
                &runtime,
            );
        };
        set(&format!("http://{}", skein_testing::unused_address()));
        push(&forwarder, Signal::Logs, "shop");
        let state = attempt(&forwarder);
        assert!(format!("{state:?}").contains("log lines can't be sent: Connection refused"), "{state:?}");

        let collector = TestCollector::start([]);
        set(&collector.url);
        let has_arrived = |_| {
            std::thread::sleep(TIMEOUT / 2_000);
            collector.requests().len() == 1 && is_idle(&forwarder)
        };
        assert!((0..2_000).any(has_arrived));
        assert_eq!(lost(&forwarder), "");
    }
}

/// Starts a collector that has this certificate and demands it of its clients. Returns its URL.
fn start_https_collector(key: &rcgen::CertifiedKey<rcgen::KeyPair>) -> String {
    let provider = Arc::new(skein_tls::provider());
    let mut roots = RootCertStore::empty();
    roots.add(key.cert.der().clone()).unwrap();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let private_key = PrivateKeyDer::Pkcs8(key.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![key.cert.der().clone()], private_key)
        .unwrap();
    let config = Arc::new(config);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let connection = ServerConnection::new(Arc::clone(&config)).unwrap();
            let mut stream = StreamOwned::new(connection, stream.unwrap());
            // Fails when one side does not trust the other.
            if let Ok(1..) = stream.read(&mut [0; 4_096]) {
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
            }
        }
    });
    url
}

#[test]
fn certificates_of_the_environment_are_trusted_and_shown() {
    let key = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let url = start_https_collector(&key);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), key.cert.pem() + &key.signing_key.serialize_pem()).unwrap();
    let file = file.path().to_str().unwrap();
    for (roots, identity, is_sent) in [("", file, false), (file, "", false), (file, file, true)] {
        let (forwarder, _runtime) = start(&[
            (ENDPOINT, &url),
            ("OTEL_EXPORTER_OTLP_CERTIFICATE", roots),
            ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", identity),
            ("OTEL_EXPORTER_OTLP_CLIENT_KEY", identity),
        ]);
        push(&forwarder, Signal::Traces, "shop");
        let result = attempt(&forwarder);
        assert_eq!(result == CollectorState::Receiving, is_sent, "{result:?}");
    }
}
