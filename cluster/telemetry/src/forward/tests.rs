use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use skein_clock as clock;
use skein_otlp::proto::logs::v1::LogRecord;
use skein_otlp::proto::resource::v1::Resource;
use tonic::{Code, Status};

use super::*;
use crate::environment::tests::environment;
use crate::records;
use crate::test_collector::TestCollector;

const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
const GRPC: (&str, &str) = ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc");
const HTTP: (&str, &str) = ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf");

fn start(variables: &[(&str, &str)]) -> (Forwarder, Runtime) {
    let runtime = Runtime::new().unwrap();
    (Forwarder::start(&environment(&[], variables), &runtime, &Arc::default()), runtime)
}

fn push_line(forwarder: &Forwarder, origin: Origin) {
    forwarder.push(&records::logs(Resource::default(), LogRecord::default()), origin);
}

fn send_line(forwarder: &Forwarder) {
    push_line(forwarder, Origin::Node);
    assert!(forwarder.flush(clock::now() + Duration::from_secs(60)));
}

fn lost(forwarder: &Forwarder) -> String {
    let text = forwarder.losses.metrics().text();
    text.lines().filter_map(|line| line.split_once("reason=")).map(|(_, rest)| rest).collect()
}

#[test]
fn batch_is_repeated_only_while_that_can_help_and_its_loss_is_counted() {
    let http = |status| StatusCode::from_u16(status).unwrap().into_response();
    let grpc = |code| -> Response { Status::new(code, "").into_http() };
    let much_later = (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "600")]).into_response();
    for (protocol, failures, loss) in [
        (HTTP, vec![http(503), http(502)], None),
        (HTTP, [503; 4].map(http).into(), Some("collector")),
        (HTTP, vec![http(400)], Some("collector")),
        (HTTP, vec![much_later], Some("collector")),
        (HTTP, vec![http(404)], Some("unsupported")),
        (GRPC, vec![grpc(Code::Unavailable)], None),
        (GRPC, vec![grpc(Code::ResourceExhausted)], Some("collector")),
        (GRPC, vec![grpc(Code::Unimplemented)], Some("unsupported")),
    ] {
        let case = format!("{failures:?}");
        let attempts = failures.len() + usize::from(loss.is_none());
        let collector = TestCollector::start(failures);
        let (forwarder, _runtime) = start(&[(ENDPOINT, &collector.url), protocol]);

        send_line(&forwarder);
        assert_eq!(collector.requests().len(), attempts, "{case}");
        send_line(&forwarder);

        assert_eq!(collector.requests().len(), attempts + 1, "{case}");
        assert_eq!(
            lost(&forwarder),
            loss.map(|loss| format!("\"{loss}\"}} 1")).unwrap_or_default(),
            "{case}"
        );
    }
}

#[test]
fn full_queue_drops_lines_of_machines_and_keeps_room_for_the_node() {
    let collector = TestCollector::start([]);
    let limits = [("OTEL_BLRP_MAX_QUEUE_SIZE", "3"), ("OTEL_BLRP_SCHEDULE_DELAY", "600000")];
    let (forwarder, _runtime) = start(&[(ENDPOINT, &collector.url), HTTP, limits[0], limits[1]]);

    (0..10).for_each(|_| push_line(&forwarder, Origin::Machine));
    send_line(&forwarder);

    assert_eq!(lost(&forwarder), "\"queue\"} 7");
    assert_eq!(Message::decode(Signal::Logs, collector.requests()[0].body()).unwrap().items(), 4);
}

#[test]
fn flush_gives_up_a_collector_that_does_not_answer() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (forwarder, _runtime) =
        start(&[(ENDPOINT, &format!("http://{}", silent.local_addr().unwrap())), HTTP]);
    push_line(&forwarder, Origin::Node);
    assert!(!forwarder.flush(clock::now() + Duration::from_millis(100)));
}
