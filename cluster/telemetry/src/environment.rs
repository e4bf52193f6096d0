//! The standard environment variables of OpenTelemetry, as its specification defines them on the pages "Environment
//! Variable Specification" and "OpenTelemetry Protocol Exporter".
//!
//! An empty variable counts as unset. An invalid one is ignored with a warning.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, TrustAnchor};
use skein_model::attr::Sampling;

use super::collector::{Collector, Transport, default_transport, url};

/// The settings from the variables.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Environment {
    /// `OTEL_SDK_DISABLED`: no spans are exported.
    pub(super) is_disabled: bool,
    /// A collector in addition to the configured ones.
    pub(super) collector: Option<Collector>,
    /// The same for the output of Machines.
    pub(super) log_collector: Option<Collector>,
    /// `OTEL_LOGS_EXPORTER=none`: no collector gets that output.
    pub(super) are_logs_disabled: bool,
    /// Resource attributes, `service.name` included.
    pub(super) resource: Vec<(String, String)>,
    /// Which requests are traced.
    pub(super) sampling: Option<Sampling>,
    /// Warnings about invalid variables.
    pub(super) warnings: Vec<String>,
}

impl Environment {
    pub(super) fn of_process() -> Self {
        #[expect(clippy::disallowed_methods, reason = "OpenTelemetry defines these for all programs")]
        Self::read(|name| std::env::var(name).ok())
    }

    pub(super) fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let get =
            |name: &str| variable(name).map(|text| text.trim().to_owned()).filter(|text| !text.is_empty());
        let mut warnings = Vec::new();
        let mut log_warnings = Vec::new();
        let log_collector = collector(&get, "LOGS", &mut log_warnings);
        let collector = collector(&get, "TRACES", &mut warnings);
        log_warnings.retain(|warning| !warnings.contains(warning));
        warnings.extend(log_warnings);
        let attributes = "OTEL_RESOURCE_ATTRIBUTES";
        let mut resource = pairs(attributes, &get(attributes).unwrap_or_default(), &mut warnings);
        if let Some(name) = get("OTEL_SERVICE_NAME") {
            resource.retain(|(key, _)| key != "service.name");
            resource.push(("service.name".to_owned(), name));
        }
        Self {
            is_disabled: is_disabled(&get, &mut warnings),
            collector,
            log_collector,
            are_logs_disabled: get("OTEL_LOGS_EXPORTER")
                .is_some_and(|name| name.eq_ignore_ascii_case("none")),
            resource,
            sampling: sampling(&get, &mut warnings),
            warnings,
        }
    }
}

/// Which requests are traced, from the environment of this process.
pub fn sampling_of_environment() -> Option<Sampling> {
    Environment::of_process().sampling
}

type Get<'g> = &'g dyn Fn(&str) -> Option<String>;

fn is_disabled(get: Get<'_>, warnings: &mut Vec<String>) -> bool {
    let Some(text) = get("OTEL_SDK_DISABLED") else { return false };
    let is_disabled = text.eq_ignore_ascii_case("true");
    if !is_disabled && !text.eq_ignore_ascii_case("false") {
        warnings.push(format!("OTEL_SDK_DISABLED: {text:?} is neither true nor false"));
    }
    is_disabled
}

fn collector(get: Get<'_>, signal: &str, warnings: &mut Vec<String>) -> Option<Collector> {
    // Variables for one signal take precedence over those for all signals.
    let variable = |name: &str| {
        let (of_signal, of_all) =
            (format!("OTEL_EXPORTER_OTLP_{signal}_{name}"), format!("OTEL_EXPORTER_OTLP_{name}"));
        get(&of_signal).map(|text| (of_signal, text)).or_else(|| get(&of_all).map(|text| (of_all, text)))
    };
    let (name, text) = variable("ENDPOINT")?;
    let address = url(&text).inspect_err(|error| warnings.push(format!("{name}: {error}"))).ok()?;
    let transport = match variable("PROTOCOL") {
        None => default_transport(&address),
        Some((_, text)) if text == "grpc" => Transport::Grpc,
        Some((_, text)) if text == "http/protobuf" => Transport::Http,
        Some((_, text)) if text == "http/json" => Transport::HttpJson,
        Some((name, text)) => {
            warnings.push(format!("{name}: {text:?} is none of grpc, http/protobuf and http/json"));
            default_transport(&address)
        }
    };
    let with_base_url = Collector::with_base_url(address.clone(), transport)
        .inspect_err(|error| warnings.push(format!("{name}: {error}")))
        .ok()?;
    let with_base_url = if signal == "LOGS" { with_base_url.for_logs() } else { with_base_url };
    // The URL for one signal is used without changes.
    let url = if name.contains(signal) { address } else { with_base_url.url.clone() };
    let headers = variable("HEADERS").map(|(name, text)| headers(&name, &text, warnings)).unwrap_or_default();
    let timeout = variable("TIMEOUT").and_then(|(name, text)| match text.parse() {
        Ok(ms) => Some(Duration::from_millis(ms)),
        Err(_) => {
            warnings.push(format!("{name}: {text:?} is not a number of milliseconds"));
            None
        }
    });
    let roots = variable("CERTIFICATE").and_then(|(name, file)| {
        let roots = roots(&file);
        roots.inspect_err(|error| warnings.push(format!("{name}: {file:?} can't be used: {error}"))).ok()
    });
    Some(Collector {
        url,
        headers,
        timeout: timeout.unwrap_or(with_base_url.timeout),
        roots: roots.unwrap_or_default(),
        ..with_base_url
    })
}

/// Reads root certificates from a PEM file.
fn roots(file: &str) -> anyhow::Result<Vec<TrustAnchor<'static>>> {
    let certificates = CertificateDer::pem_file_iter(file)?.collect::<Result<Vec<_>, _>>()?;
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(certificates);
    anyhow::ensure!(!store.is_empty(), "it holds no certificate");
    Ok(store.roots)
}

fn headers(variable: &str, text: &str, warnings: &mut Vec<String>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in pairs(variable, text, warnings) {
        match (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_str(&value)) {
            (Ok(name), Ok(mut value)) => {
                value.set_sensitive(true);
                headers.insert(name, value);
            }
            // The warning omits the value, which may be a secret.
            _ => warnings
                .push(format!("{variable}: {name:?} is not a header name, or its value can't be sent")),
        }
    }
    headers
}

fn sampling(get: Get<'_>, warnings: &mut Vec<String>) -> Option<Sampling> {
    let sampler = get("OTEL_TRACES_SAMPLER")?;
    let parent_based = sampler.strip_prefix("parentbased_");
    let ratio = match parent_based.unwrap_or(&sampler) {
        "always_on" => 1.0,
        "always_off" => 0.0,
        "traceidratio" => {
            let text = get("OTEL_TRACES_SAMPLER_ARG").unwrap_or_else(|| "1".to_owned());
            let Some(ratio) = text.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio)) else {
                warnings.push(format!("OTEL_TRACES_SAMPLER_ARG: {text:?} is not a number from 0 to 1"));
                return None;
            };
            ratio
        }
        _ => {
            warnings.push(format!("OTEL_TRACES_SAMPLER: {sampler:?} is not supported"));
            return None;
        }
    };
    Some(Sampling { per_second: 0, ratio, follows_client: parent_based.is_some() })
}

/// Parses `name=value,name=value` with percent-encoded values.
fn pairs(variable: &str, text: &str, warnings: &mut Vec<String>) -> Vec<(String, String)> {
    let mut pairs = Vec::new();
    for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        match entry.split_once('=') {
            Some((name, value)) if !name.trim().is_empty() => {
                pairs.push((name.trim().to_owned(), percent_decode(value.trim())));
            }
            // The warning omits the entry, which may be a secret.
            Some(_) | None => warnings.push(format!("{variable}: an entry is not of the form name=value")),
        }
    }
    pairs
}

fn percent_decode(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut remaining = text.as_bytes();
    while let Some((&byte, after)) = remaining.split_first() {
        let digit = |at: usize| after.get(at).and_then(|digit| char::from(*digit).to_digit(16));
        match (byte, digit(0), digit(1)) {
            (b'%', Some(high), Some(low)) => {
                bytes.push((high * 16 + low) as u8);
                remaining = &after[2..];
            }
            _ => {
                bytes.push(byte);
                remaining = after;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Environment {
        let find = |name: &str| variables.iter().find(|(key, _)| *key == name);
        Environment::read(|name| find(name).map(|(_, value)| (*value).to_owned()))
    }

    #[test]
    fn empty_environment_changes_nothing() {
        assert_eq!(read(&[]), Environment::default());
        assert_eq!(
            read(&[("OTEL_EXPORTER_OTLP_ENDPOINT", ""), ("OTEL_SERVICE_NAME", " ")]),
            Environment::default()
        );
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
        ] {
            let environment = read(variables);
            let collector = environment.collector.unwrap();
            assert_eq!((collector.transport, &*collector.url.to_string()), (transport, url), "{variables:?}");
            assert_eq!(environment.warnings, [] as [&str; 0]);
        }
        let environment = read(&[
            (ALL, "https://a"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "x-team=a%20b, authorization=Basic%20eA=="),
            ("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "2500"),
        ]);
        let collector = environment.collector.unwrap();
        assert_eq!(
            (&collector.headers["x-team"], &collector.headers["authorization"]),
            (&"a b".parse().unwrap(), &"Basic eA==".parse().unwrap())
        );
        assert_eq!(collector.timeout, Duration::from_millis(2500));
    }

    #[test]
    fn service_name_sampler_and_disabled_flag_are_read() {
        let environment = read(&[
            ("OTEL_RESOURCE_ATTRIBUTES", "service.name=other,deployment.environment=a%2Cb"),
            ("OTEL_SERVICE_NAME", "edge"),
            ("OTEL_SDK_DISABLED", "TRUE"),
        ]);
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(
            environment.resource,
            [pair("deployment.environment", "a,b"), pair("service.name", "edge")]
        );
        assert!(environment.is_disabled);
        const SAMPLER: &str = "OTEL_TRACES_SAMPLER";
        const ARG: &str = "OTEL_TRACES_SAMPLER_ARG";
        for (variables, ratio, follows_client) in [
            (&[(SAMPLER, "always_on")][..], 1.0, false),
            (&[(SAMPLER, "always_off")], 0.0, false),
            (&[(SAMPLER, "parentbased_always_off")], 0.0, true),
            (&[(SAMPLER, "traceidratio"), (ARG, "0.25")], 0.25, false),
            (&[(SAMPLER, "parentbased_traceidratio")], 1.0, true),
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
            ("OTEL_TRACES_SAMPLER", "jaeger_remote"),
        ] {
            let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://a:4317");
            let warnings = read(&[(name, value), endpoint]).warnings;
            assert!(warnings.len() == 1 && warnings[0].starts_with(name), "{name}: {warnings:?}");
            assert!(!warnings[0].contains("secret"), "{warnings:?}");
        }
    }
}
