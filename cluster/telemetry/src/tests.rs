use skein_model::attr;
use skein_testbed::{Collector, Store, StoreLimits};

use super::*;

fn config(log: &str) -> TelemetryConfig {
    TelemetryConfig {
        log: log.into(),
        log_format: LogFormat::Text,
        otlp_logs: true,
        node: "iad-1".into(),
        region: "iad".into(),
        otlp: Vec::new(),
    }
}

#[test]
fn error_about_an_invalid_filter_shows_the_filter() {
    let error = init(&config("skein=nonsense")).unwrap_err();
    assert!(format!("{error:#}").contains("skein=nonsense"), "{error:#}");
}

#[test]
fn spans_that_are_neither_logged_nor_exported_are_disabled() {
    let config = TelemetryConfig { otlp: vec!["http://127.0.0.1:9".into()], ..config("info") };
    let export = super::export(&config, &Environment::default()).unwrap().unwrap();
    let subscriber = tracing_subscriber::registry()
        .with(logs(&config, Arc::default()).unwrap())
        .with(spans(&export.provider));
    tracing::subscriber::with_default(subscriber, || {
        assert!(tracing::trace_span!(target: "quinn_proto::connection", "recv").is_disabled());
        assert!(tracing::debug_span!(target: "skein::node", "fold").is_disabled());
        assert!(!tracing::info_span!(target: "skein::node", "start").is_disabled());
        assert!(!tracing::trace_span!(target: "skein::trace", "GET").is_disabled());
    });
    Telemetry { export: Some(export), log: Arc::default() }.shutdown();
}

#[test]
fn filter_with_released_paths_selects_the_lines_of_the_crates() {
    let filter = "warn,skein::node=debug,skein::node::health=off,skein::api::auth=info,skein::telemetry,skein::access=info";
    // A subscriber with this filter would enable the spans of the other tests, too.
    let targets: Targets = log_filter(filter).unwrap().to_string().parse().unwrap();
    for (target, level, is_selected) in [
        ("skein_node::run", tracing::Level::DEBUG, true),
        ("skein_node::run", tracing::Level::TRACE, false),
        ("skein_node::health", tracing::Level::ERROR, false),
        ("skein_api_server::auth", tracing::Level::INFO, true),
        ("skein_api_server::apps", tracing::Level::INFO, false),
        ("skein_telemetry::export", tracing::Level::TRACE, true),
        ("skein::access", tracing::Level::INFO, true),
    ] {
        assert_eq!(targets.would_enable(target, &level), is_selected, "{target} at {level}");
    }
}

#[test]
fn invalid_collector_address_is_shown_in_the_error() {
    let config = TelemetryConfig { otlp: vec!["not an address".into()], ..config("info") };
    let error = super::export(&config, &Environment::default()).unwrap_err();
    assert!(format!("{error:#}").contains("not an address"), "{error:#}");
}

/// Creates three spans, of which two are for export, and exports them to `endpoints`.
async fn export(endpoints: Vec<String>) {
    export_with(endpoints, &Environment::default()).await;
}

async fn export_with(endpoints: Vec<String>, environment: &Environment) {
    let config = TelemetryConfig { otlp: endpoints, ..config("info") };
    let export = super::export(&config, environment).unwrap().unwrap();
    let subscriber = tracing_subscriber::registry().with(spans(&export.provider));
    tracing::subscriber::with_default(subscriber, || {
        let request = tracing::info_span!(
            target: "skein::trace", "GET", otel.kind = "server",
            { attr::REQUEST_ID } = "01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad",
        );
        request.in_scope(|| {
            tracing::info_span!("not for export").in_scope(|| {
                tracing::info_span!(target: "skein::trace", "route", { attr::ROUTE_REASON } = "nearest")
                    .in_scope(|| {});
            });
        });
    });
    // The shutdown blocks, and the test's collector needs the runtime in the meantime.
    tokio::task::spawn_blocking(move || Telemetry { export: Some(export), log: Arc::default() }.shutdown())
        .await
        .unwrap();
}

fn assert_received(store: &Store) {
    let trace = store.get("01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad").expect("the spans arrive before the end");
    let mut names: Vec<&str> = trace.spans.iter().map(|span| span.name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["GET", "route"]);
    assert!(trace.is_connected(), "{trace:?}");
    let span = trace.spans.iter().find(|span| span.name == "GET").unwrap();
    assert_eq!((span.kind.as_str(), span.service.as_str()), ("server", "skein"));
    assert_eq!((span.instance.as_deref(), span.region.as_deref()), (Some("iad-1"), Some("iad")));
    assert!(!span.attributes.contains_key("target"), "only the attributes of core::attr: {span:?}");
}

/// The shutdown sends the remaining spans.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_for_export_reach_a_collector_over_grpc() {
    let collector = Collector::start(StoreLimits::default()).unwrap();
    export(vec![collector.grpc_url()]).await;
    assert_received(collector.store());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_for_export_reach_a_collector_over_http() {
    let collector = Collector::start(StoreLimits::default()).unwrap();
    export(vec![format!("{}/v1/traces", collector.http_url())]).await;
    assert_received(collector.store());
}

/// A second collector does not take spans from the first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_collector_gets_every_span() {
    let [one, two] = [
        Collector::start(StoreLimits::default()).unwrap(),
        Collector::start(StoreLimits::default()).unwrap(),
    ];
    export(vec![one.grpc_url(), format!("{}/v1/traces", two.http_url())]).await;
    assert_received(one.store());
    assert_received(two.store());
}

/// Records the heads of requests to a collector, and responds with empty messages.
async fn record_requests(
    listener: tokio::net::TcpListener,
    requests: std::sync::Arc<std::sync::Mutex<String>>,
) {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    while let Ok((mut stream, _)) = listener.accept().await {
        let mut bytes = vec![0; 1 << 16];
        while let Ok(length @ 1..) = stream.read(&mut bytes).await {
            requests.lock().unwrap().push_str(&String::from_utf8_lossy(&bytes[..length]));
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headers_are_sent_only_to_their_collector() {
    let (mut requests, mut urls, mut listening) = (Vec::new(), Vec::new(), tokio::task::JoinSet::new());
    for _ in 0..2 {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        urls.push(format!("http://{}/v1/traces", listener.local_addr().unwrap()));
        let received_requests = std::sync::Arc::default();
        listening.spawn(record_requests(listener, std::sync::Arc::clone(&received_requests)));
        requests.push(received_requests);
    }
    let variables = [
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", urls[1].clone()),
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-secret=hush".to_owned()),
        ("OTEL_SERVICE_NAME", "edge-of-mine".to_owned()),
    ];
    let environment = Environment::read(|name| {
        variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.clone())
    });
    export_with(vec![urls[0].clone()], &environment).await;
    let [other, own] = [&requests[0], &requests[1]].map(|requests| requests.lock().unwrap().clone());
    assert!(own.contains("x-secret: hush") && own.contains("edge-of-mine"), "{own}");
    assert!(other.starts_with("POST /v1/traces") && !other.contains("hush"), "{other}");
}

#[tokio::test]
async fn output_of_machines_reaches_a_collector_with_its_origin() {
    use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
    use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _};

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = TelemetryConfig {
        otlp: vec![format!("http://{}/v1/traces", listener.local_addr().unwrap())],
        ..config("info")
    };
    let export = super::export(&config, &Environment::default()).unwrap().unwrap();
    tracing::subscriber::with_default(tracing_subscriber::registry().with(export.logs.clone()), || {
        tracing::info!(target: "machine", app = %"shop", machine = %"3d8d", region = %"iad", stream = "stderr", "a \"line\"");
    });

    let (mut request, mut head) =
        (tokio::io::BufReader::new(listener.accept().await.unwrap().0), String::new());
    while !head.ends_with("\r\n\r\n") {
        assert!(request.read_line(&mut head).await.unwrap() > 0);
    }
    assert!(head.starts_with("POST /v1/logs "), "{head}");
    let mut body =
        vec![
            0;
            head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap().parse().unwrap()
        ];
    request.read_exact(&mut body).await.unwrap();
    let logs = <ExportLogsServiceRequest as prost::Message>::decode(body.as_slice()).unwrap();
    let record = serde_json::to_value(&logs.resource_logs[0].scope_logs[0].log_records[0]).unwrap();
    assert_eq!(record["body"]["stringValue"], "a \"line\"");
    let attributes = record["attributes"].as_array().unwrap().iter();
    let attributes: Vec<_> = attributes
        .map(|pair| [&pair["key"], &pair["value"]["stringValue"]].map(|text| text.as_str().unwrap()))
        .collect();
    assert_eq!(
        attributes,
        [[attr::APP, "shop"], [attr::MACHINE, "3d8d"], [attr::REGION, "iad"], ["log.iostream", "stderr"]]
    );
}
