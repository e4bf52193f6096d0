use super::*;
use crate::collector::Transport;

/// The settings of a node that has these collectors in its `node.toml`, and these variables.
pub(crate) fn environment(configured: &[&str], variables: &[(&str, &str)]) -> Environment {
    let configured: Vec<_> = configured.iter().map(|url| Collector::parse(url).unwrap()).collect();
    let find = |name: &str| variables.iter().find(|(key, _)| *key == name);
    Environment::read(&configured, |name| find(name).map(|(_, value)| (*value).to_owned()))
}

fn read(variables: &[(&str, &str)]) -> Environment {
    environment(&[], variables)
}

#[test]
fn empty_variables_count_as_unset() {
    let empty = Environment::read(&[], |_| Some(" ".to_owned()));
    assert_eq!(format!("{empty:?}"), format!("{:?}", read(&[])));
    assert!(
        empty.traces.collectors.is_empty() && empty.logs.collectors.is_empty() && empty.sampling.is_none()
    );
}

#[test]
fn signals_can_be_turned_off_for_all_collectors() {
    for (variable, counts) in [
        (("OTEL_SDK_DISABLED", "TRUE"), [0, 0]),
        (("OTEL_SDK_DISABLED", "false"), [2, 2]),
        (("OTEL_TRACES_EXPORTER", "None"), [0, 2]),
        (("OTEL_LOGS_EXPORTER", "none"), [2, 0]),
        (("OTEL_TRACES_EXPORTER", "console, otlp"), [2, 2]),
    ] {
        let Environment { traces, logs, .. } =
            environment(&["http://a:4317"], &[variable, ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://b")]);
        assert_eq!([traces.collectors.len(), logs.collectors.len()], counts, "{variable:?}");
    }
}

#[test]
fn configured_collector_replaces_the_default_address() {
    let environment = environment(&["http://a:4317"], &[("OTEL_TRACES_EXPORTER", "otlp")]);
    assert_eq!(environment.traces.collectors.len(), 1);
}

#[test]
fn timeout_of_zero_is_no_limit() {
    let environment =
        read(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://a"), ("OTEL_EXPORTER_OTLP_TIMEOUT", "0")]);
    assert!(environment.logs.collectors[0].timeout > Duration::from_hours(24));
}

#[test]
fn collector_variables_follow_the_specification() {
    const ALL: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
    const TRACES: &str = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";
    const PROTOCOL: &str = "OTEL_EXPORTER_OTLP_PROTOCOL";
    for (variables, transport, url) in [
        (&[(ALL, "https://api.example")][..], Transport::Http, "https://api.example/v1/traces"),
        (&[(ALL, "http://a:4318/base/")], Transport::Http, "http://a:4318/base/v1/traces"),
        (&[(ALL, "http://a:4317")], Transport::Grpc, "http://a:4317/"),
        (&[(ALL, "https://a:443"), (PROTOCOL, "grpc")], Transport::Grpc, "https://a:443/"),
        (&[(ALL, "https://a"), (PROTOCOL, "http/json")], Transport::HttpJson, "https://a/v1/traces"),
        (&[(ALL, "http://no"), (TRACES, "http://a/in")], Transport::Http, "http://a/in"),
        (&[(ALL, "a:443"), (PROTOCOL, "GRPC")], Transport::Grpc, "https://a:443/"),
        (&[(ALL, "a:4317"), ("OTEL_EXPORTER_OTLP_INSECURE", "true")], Transport::Grpc, "http://a:4317/"),
        (&[("OTEL_TRACES_EXPORTER", "otlp")], Transport::Http, "http://localhost:4318/v1/traces"),
    ] {
        let environment = read(variables);
        let collector = &environment.traces.collectors[0];
        assert_eq!((collector.transport, &*collector.url.to_string()), (transport, url), "{variables:?}");
        assert_eq!(environment.warnings, [] as [&str; 0]);
    }
    let environment = read(&[
        (ALL, "https://a"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-team=a%20b, authorization=Basic%20eA=="),
        ("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "2500"),
    ]);
    let collector = &environment.traces.collectors[0];
    assert_eq!(
        (&collector.headers["x-team"], &collector.headers["authorization"]),
        (&"a b".parse().unwrap(), &"Basic eA==".parse().unwrap())
    );
    assert_eq!(collector.timeout, Duration::from_millis(2500));
}

#[test]
fn service_name_and_sampler_are_read() {
    let environment = read(&[
        ("OTEL_RESOURCE_ATTRIBUTES", "service.name=other,deployment.environment=a%2Cb"),
        ("OTEL_SERVICE_NAME", "edge"),
    ]);
    let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    assert_eq!(environment.resource, [pair("deployment.environment", "a,b"), pair("service.name", "edge")]);
    const SAMPLER: &str = "OTEL_TRACES_SAMPLER";
    const ARG: &str = "OTEL_TRACES_SAMPLER_ARG";
    for (variables, ratio, follows_client) in [
        (&[(SAMPLER, "always_on")][..], 1.0, false),
        (&[(SAMPLER, "always_off")], 0.0, false),
        (&[(SAMPLER, "parentbased_always_off")], 0.0, true),
        (&[(SAMPLER, "traceidratio"), (ARG, "0.25")], 0.25, false),
        (&[(SAMPLER, "parentbased_traceidratio")], 1.0, true),
        (&[(SAMPLER, "TraceIdRatio"), (ARG, "half")], 1.0, false),
    ] {
        let sampling = Sampling { per_second: 0, ratio, follows_client };
        assert_eq!(read(variables).sampling, Some(sampling), "{variables:?}");
    }
}

#[test]
fn warnings_name_invalid_variables_without_secrets() {
    for (name, value) in [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "collector"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "smoke"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "soon"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "a b=secret"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "a=b,secret,"),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/no/such/file.pem"),
        ("OTEL_RESOURCE_ATTRIBUTES", "=secret"),
        ("OTEL_SDK_DISABLED", "yes"),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "brotli"),
        ("OTEL_EXPORTER_OTLP_CLIENT_KEY", "/no/such/file.pem"),
        ("OTEL_TRACES_EXPORTER", "zipkin"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "0"),
        ("OTEL_BLRP_SCHEDULE_DELAY", "-1"),
        ("OTEL_PROPAGATORS", "tracecontext,b3"),
        ("OTEL_TRACES_SAMPLER", "jaeger_remote"),
    ] {
        let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://a:4317");
        let warnings = read(&[(name, value), endpoint]).warnings;
        assert!(warnings.len() == 1 && warnings[0].starts_with(name), "{name}: {warnings:?}");
        assert!(!warnings[0].contains("secret"), "{warnings:?}");
    }
}

#[test]
fn metrics_of_the_node_are_exported_only_on_request() {
    let of = |variables| environment(&["http://a:4318"], variables);
    assert_eq!(of(&[]).metrics.collectors[0].url, "http://a:4318/v1/metrics");
    assert_eq!(of(&[]).metrics_interval, None);
    let requested =
        of(&[("OTEL_METRICS_EXPORTER", "OTLP,prometheus"), ("OTEL_METRIC_EXPORT_INTERVAL", "5000")]);
    assert_eq!((requested.metrics_interval, requested.warnings.len()), (Some(Duration::from_secs(5)), 0));
    assert!(of(&[("OTEL_METRICS_EXPORTER", "none")]).metrics.collectors.is_empty());
}
