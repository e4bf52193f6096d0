use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use axum::response::{IntoResponse as _, Response};
use futures_util::FutureExt as _;
use http::StatusCode;
use rustls::crypto::ring;
use rustls::pki_types::PrivateKeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use tonic::{Code, Status};

use super::*;
use crate::environment::tests::environment;
use crate::test_collector::TestCollector;

const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
const GRPC: (&str, &str) = ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc");
const HTTP: (&str, &str) = ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf");

fn exporter(variables: &[(&str, &str)]) -> Spans {
    let signal = environment(&[], variables).traces;
    Spans::new(&signal.collectors[0], &signal, &Arc::new(Runtime::new().unwrap()), Arc::default()).unwrap()
}

fn send_batch(exporter: &Spans) -> OTelSdkResult {
    exporter.export(Vec::new()).now_or_never().unwrap()
}

fn http(status: u16) -> Response {
    StatusCode::from_u16(status).unwrap().into_response()
}

fn grpc(code: Code) -> Response {
    Status::new(code, "").into_http()
}

/// Returns the log lines of this thread during `work`.
fn logged(work: impl FnOnce()) -> String {
    let log = tempfile::NamedTempFile::new().unwrap();
    let lines = tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap()).finish();
    // While only one subscriber exists, another test's thread can disable a call site for all threads.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    tracing::subscriber::with_default(lines, work);
    std::fs::read_to_string(log.path()).unwrap()
}

#[test]
fn batch_is_repeated_only_while_that_can_help_and_the_next_one_is_sent() {
    let later = |pause| (StatusCode::TOO_MANY_REQUESTS, [("retry-after", pause)]).into_response();
    // A `google.rpc.Status` whose `RetryInfo` asks for a pause of 5 ns.
    let details =
        b"\x08\x08\x1a\x32\x0a\x28type.googleapis.com/google.rpc.RetryInfo\x12\x06\x0a\x04\x08\x00\x10\x05";
    let with_pause = Status::with_details(Code::ResourceExhausted, "", details[..].into()).into_http();
    for (protocol, failures, is_sent) in [
        (HTTP, vec![http(503), http(502)], true),
        (HTTP, [503; 4].map(http).into(), false),
        (HTTP, vec![http(400)], false),
        (HTTP, vec![later("600")], false),
        (HTTP, vec![later("Fri, 01 Jan 2100 00:00:00 GMT")], false),
        (HTTP, vec![later("soon")], true),
        (GRPC, vec![grpc(Code::Unavailable), with_pause], true),
        (GRPC, vec![grpc(Code::ResourceExhausted)], false),
    ] {
        let case = format!("{failures:?}");
        let attempts = failures.len() + usize::from(is_sent);
        let collector = TestCollector::start(failures);
        let exporter = exporter(&[(ENDPOINT, &collector.url), protocol]);

        assert_eq!(send_batch(&exporter).is_ok(), is_sent, "{case}");
        assert_eq!(collector.requests().len(), attempts, "{case}");
        send_batch(&exporter).unwrap();
    }
}

#[test]
fn collector_that_hangs_in_the_handshake_gets_a_new_connection() {
    for (protocol, timeout) in [(HTTP, "OTEL_BSP_EXPORT_TIMEOUT"), (GRPC, "OTEL_EXPORTER_OTLP_TIMEOUT")] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let exporter = exporter(&[(ENDPOINT, &url), protocol, (timeout, "100")]);
        let send = |_| {
            send_batch(&exporter).unwrap_err();
            listener.accept().ok()
        };
        let connections: Vec<_> = (0..200).filter_map(send).take(2).collect();
        assert_eq!(connections.len(), 2, "{protocol:?}");
    }
}

#[test]
fn failed_export_is_logged_with_its_cause() {
    let url = format!("http://{}", skein_testing::unused_address());
    for protocol in [GRPC, HTTP] {
        let log = logged(|| assert!(send_batch(&exporter(&[(ENDPOINT, &url), protocol])).is_err()));
        assert!(log.contains("can't be sent") && log.contains("Connection refused"), "{log}");
    }
}

/// Starts a collector that has this certificate and demands it of its clients. Returns its URL.
fn start_https_collector(key: &rcgen::CertifiedKey<rcgen::KeyPair>) -> String {
    let provider = Arc::new(ring::default_provider());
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
        let result = send_batch(&exporter(&[
            (ENDPOINT, &url),
            ("OTEL_EXPORTER_OTLP_CERTIFICATE", roots),
            ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", identity),
            ("OTEL_EXPORTER_OTLP_CLIENT_KEY", identity),
        ]));
        assert_eq!(result.is_ok(), is_sent, "{result:?}");
    }
}
