use serde_json::Value;
use skein_model::attr;
use skein_model::event::EventKind;
use skein_testbed::{Collector, Store, StoreLimits};

use super::*;
use crate::environment::tests::environment;
use crate::test_collector::TestCollector;

fn config(log: &str) -> TelemetryConfig {
    TelemetryConfig {
        log: log.into(),
        log_format: LogFormat::Text,
        otlp_logs: true,
        access_log: false,
        priority: Priority::Normal,
        node: "iad-1".into(),
        region: "iad".into(),
        otlp: Vec::new(),
    }
}

fn start(environment: &Environment) -> Exporter {
    Exporter::start(environment.clone(), "iad-1", Some("iad"), Priority::Normal).unwrap()
}

fn stop(exporter: &Exporter) {
    exporter.finish(Duration::from_secs(60));
}

#[test]
fn error_about_an_invalid_filter_shows_the_filter() {
    let error = init(&config("skein=nonsense")).unwrap_err();
    assert!(format!("{error:#}").contains("skein=nonsense"), "{error:#}");
}

/// Set in the child process that [`spans_that_are_neither_logged_nor_exported_are_disabled`] starts.
const CHILD_PROCESS: &str = "SKEIN_TEST_OWN_PROCESS";

/// The test runs itself again in a child process: while the subscriber of another test wants a level, its spans are
/// enabled in the whole process.
#[test]
#[expect(clippy::disallowed_methods, reason = "the variable tells the child process from the test run")]
fn spans_that_are_neither_logged_nor_exported_are_disabled() {
    if std::env::var(CHILD_PROCESS).is_ok() {
        return only_wanted_spans_are_enabled();
    }
    let test = "tests::spans_that_are_neither_logged_nor_exported_are_disabled";
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    let child = command.args(["--exact", test]).env(CHILD_PROCESS, "1").output().unwrap();
    let report = String::from_utf8_lossy(&child.stdout);
    assert!(child.status.success() && report.contains("1 passed"), "{report}");
}

fn only_wanted_spans_are_enabled() {
    let config = config("info");
    let collector = TestCollector::start([]);
    let exporter = start(&environment(&[&collector.url], &[]));
    let subscriber = tracing_subscriber::registry()
        .with(logs(&config, Arc::default(), line_limit(&config)).unwrap())
        .with(spans(&exporter).unwrap());
    tracing::subscriber::with_default(subscriber, || {
        assert!(tracing::trace_span!(target: "quinn_proto::connection", "recv").is_disabled());
        assert!(tracing::debug_span!(target: "skein::node", "fold").is_disabled());
        assert!(!tracing::info_span!(target: "skein::node", "start").is_disabled());
        assert!(!tracing::info_span!(target: "skein::trace", "GET").is_disabled());
        stop(&exporter);
    });
}

#[test]
fn filter_with_released_paths_selects_the_lines_of_the_crates() {
    let filter = "warn,skein::node=debug,skein::node::health=off,skein::api::auth=info,skein::telemetry,skein::access=info,\
                  skein_storage::registry=debug";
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
        ("skein_storage::cluster_store::members", tracing::Level::DEBUG, true),
    ] {
        assert_eq!(targets.would_enable(target, &level), is_selected, "{target} at {level}");
    }
}

#[test]
fn warnings_about_dns_queries_are_logged_only_on_request() {
    for (filter, is_logged) in [("info", false), ("info,hickory_server=warn", true)] {
        let targets: Targets = log_filter(filter).unwrap().to_string().parse().unwrap();
        assert_eq!(targets.would_enable("hickory_server::zone_handler", &tracing::Level::WARN), is_logged);
    }
}

#[test]
fn invalid_collector_address_is_shown_in_the_error() {
    let error = super::environment(&["not an address".into()]).unwrap_err();
    assert!(format!("{error:#}").contains("not an address"), "{error:#}");
}

async fn export(endpoints: Vec<String>) {
    let endpoints: Vec<&str> = endpoints.iter().map(String::as_str).collect();
    // The shutdown blocks, and the test's collector needs the runtime in the meantime.
    tokio::task::block_in_place(|| export_with(&environment(&endpoints, &[])));
}

/// Exports a line of a Machine, and two of three spans.
fn export_with(environment: &Environment) {
    let exporter = start(environment);
    let subscriber =
        tracing_subscriber::registry().with(spans(&exporter).unwrap()).with(output(exporter.clone()));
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
        drop(request);
        tracing::info!(target: "machine", app = %"shop", machine = %"3d8d", region = %"iad", stream = "stderr", "a \"line\"");
        stop(&exporter);
    });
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

#[test]
fn headers_are_sent_only_to_their_collector() {
    const HEADERS: (&str, &str) = ("OTEL_EXPORTER_OTLP_HEADERS", "x-secret=hush");
    // The exporters read the real variable, so the test runs in a process that has it.
    if std::env::var_os(HEADERS.0).is_none_or(|value| value != HEADERS.1) {
        let mut test = std::process::Command::new(std::env::current_exe().unwrap());
        let output = test.arg("headers_are_sent_only_to_their_collector").envs([HEADERS]).output().unwrap();
        return assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    }
    for (protocol, path) in [("grpc", ""), ("http/protobuf", "/v1/traces")] {
        let own = TestCollector::start([]);
        let other = TestCollector::start([]);
        let variables =
            [HEADERS, ("OTEL_EXPORTER_OTLP_ENDPOINT", &own.url), ("OTEL_EXPORTER_OTLP_PROTOCOL", protocol)];

        export_with(&environment(&[&format!("{}{path}", other.url)], &variables));

        assert!(own.requests().len() >= 2 && other.requests().len() >= 2);
        assert!(own.requests().iter().all(|request| request.headers()["x-secret"] == "hush"));
        assert!(other.requests().iter().all(|request| !request.headers().contains_key("x-secret")));
    }
}

/// Exports as compressed JSON with these further variables. Returns the batches that arrive at `path`.
fn batches(path: &str, variables: &[(&str, &str)]) -> Vec<Value> {
    let collector = TestCollector::start([]);
    let common = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url.as_str()),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip"),
        ("OTEL_BSP_SCHEDULE_DELAY", "60000"),
    ];
    export_with(&environment(&[], &[variables, &common].concat()));
    let read = |request: http::Request<bytes::Bytes>| {
        assert_eq!(request.headers()["content-encoding"], "gzip");
        serde_json::from_reader(flate2::read::GzDecoder::new(&request.body()[..])).unwrap()
    };
    collector.requests().into_iter().filter(|request| request.uri() == path).map(read).collect()
}

fn attributes(item: &Value) -> Vec<[&str; 2]> {
    let pairs = item["attributes"].as_array().into_iter().flatten();
    pairs
        .map(|pair| [&pair["key"], &pair["value"]["stringValue"]].map(|text| text.as_str().unwrap()))
        .collect()
}

#[test]
fn output_of_machines_reaches_a_collector_with_its_origin() {
    let logs = &batches("/v1/logs", &[("OTEL_SERVICE_NAME", "edge-of-mine")])[0]["resourceLogs"][0];
    assert_eq!(
        attributes(&logs["resource"]),
        [
            ["cloud.region", "iad"],
            ["service.name", "shop"],
            ["service.instance.id", "3d8d"],
            [attr::NODE, "iad-1"]
        ]
    );
    let record = &logs["scopeLogs"][0]["logRecords"][0];
    assert_eq!(record["body"]["stringValue"], "a \"line\"");
    assert_eq!(
        attributes(record),
        [[attr::APP, "shop"], [attr::MACHINE, "3d8d"], [attr::REGION, "iad"], ["log.iostream", "stderr"]]
    );
}

#[test]
fn variables_decide_how_many_batches_are_sent() {
    assert_eq!(batches("/v1/traces", &[]).len(), 1);
    assert_eq!(batches("/v1/traces", &[("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "1")]).len(), 2);
    assert_eq!(batches("/v1/traces", &[("OTEL_TRACES_EXPORTER", "none")]).len(), 0);
}

#[test]
fn limits_of_attributes_apply_to_spans_and_log_records() {
    let limits = [("OTEL_ATTRIBUTE_VALUE_LENGTH_LIMIT", "2"), ("OTEL_LOGRECORD_ATTRIBUTE_COUNT_LIMIT", "1")];
    let logs = &batches("/v1/logs", &limits)[0]["resourceLogs"][0];
    assert_eq!(attributes(&logs["scopeLogs"][0]["logRecords"][0]), [[attr::APP, "sh"]]);
    let span =
        |limits| batches("/v1/traces", limits)[0]["resourceSpans"][0]["scopeSpans"][0]["spans"][0].clone();
    assert_eq!(attributes(&span(&limits)), [[attr::ROUTE_REASON, "ne"]]);
    assert_eq!(span(&[("OTEL_ATTRIBUTE_COUNT_LIMIT", "0")])["droppedAttributesCount"], 1);
}

#[test]
fn event_is_a_span_with_its_links_and_a_log_record_of_that_span() {
    let collector = TestCollector::start([]);
    let variables = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url.as_str()),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
    ];
    let exporter = start(&environment(&[], &variables));
    let cause = skein_events::event(EventKind::FaultInjection, "kill lhr-1");
    let mut event = skein_events::event(EventKind::Backup, "a backup has failed").with_error(Some("no room"));
    event.links.push(cause.link());

    exporter.event(Collectors::All, &event, None);
    stop(&exporter);

    let sent = |path| -> Value {
        serde_json::from_slice(
            collector.requests().iter().find(|request| request.uri() == path).unwrap().body(),
        )
        .unwrap()
    };
    let span = &sent("/v1/traces")["resourceSpans"][0]["scopeSpans"][0]["spans"][0];
    assert_eq!((&span["name"], &span["status"]["message"]), (&"backup".into(), &"no room".into()));
    assert_eq!(span["links"][0]["spanId"], cause.id.span_id.to_string());
    assert_eq!(attributes(&span["links"][0]), [[attr::CAUSE, "kill lhr-1"]]);
    for without_links in [span, &span["events"][0]] {
        assert!(attributes(without_links).contains(&[attr::CAUSE, "kill lhr-1"]), "{span}");
    }
    let record = &sent("/v1/logs")["resourceLogs"][0]["scopeLogs"][0]["logRecords"][0];
    assert_eq!(record["body"]["stringValue"], "a backup has failed: no room");
    assert_eq!((&record["traceId"], &record["spanId"]), (&span["traceId"], &span["spanId"]));
}

#[test]
fn span_of_the_proxy_arrives_or_is_counted() {
    let collector = TestCollector::start([]);
    let url = format!("{}/v1/traces", collector.url);
    let exporter = start(&environment(&[&url], &[("OTEL_BSP_MAX_QUEUE_SIZE", "2")]));
    tracing::subscriber::with_default(tracing_subscriber::registry().with(spans(&exporter).unwrap()), || {
        (0..1_000).for_each(|_| drop(tracing::info_span!(target: "skein::trace", "GET")));
        stop(&exporter);
    });
    let items = |request: &http::Request<bytes::Bytes>| {
        skein_otlp::Message::decode(Signal::Traces, request.body()).unwrap().items()
    };
    let arrived: usize = collector.requests().iter().map(items).sum();
    let counters = exporter.metrics().text();
    assert!(
        counters.ends_with(&format!("reason=\"queue\"}} {}\n", 1_000 - arrived)),
        "{arrived}: {counters}"
    );
}

#[test]
fn thread_of_the_exporter_has_the_lowest_priority_only_if_it_is_asked_for() {
    let nice = || rustix::process::getpriority_process(None).unwrap();
    for (priority, expected) in [(Priority::Normal, nice()), (Priority::Lowest, 19)] {
        let exporter = Exporter::start(environment(&[], &[]), "iad-1", None, priority).unwrap();
        let task = exporter.runtime().spawn(async move { nice() });
        assert_eq!(exporter.runtime().block_on(task).unwrap(), expected, "{priority:?}");
    }
}
