//! The collector that the variables `OTEL_EXPORTER_OTLP_*` describe. A `signal` is `TRACES`, `LOGS` or `METRICS`.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, TrustAnchor};
use rustls::sign::CertifiedKey;
use skein_otlp::Signal;

use super::variables::Variables;
use crate::collector::{Collector, Transport, default_transport, url};

const PROTOCOLS: [(&str, Transport); 3] =
    [("grpc", Transport::Grpc), ("http/protobuf", Transport::Http), ("http/json", Transport::HttpJson)];

/// With `has_default`, the collector is on this host if no variable names it.
pub(super) fn collector(variables: &mut Variables<'_>, signal: &str, has_default: bool) -> Option<Collector> {
    let mut collector = address(variables, signal, has_default)?;
    collector.headers = variables.otlp(signal, "HEADERS", headers).unwrap_or_default();
    collector.timeout = variables.otlp(signal, "TIMEOUT", Variables::timeout).unwrap_or(collector.timeout);
    collector.roots = variables.otlp(signal, "CERTIFICATE", roots).unwrap_or_default();
    collector.identity = identity(variables, signal);
    Some(collector)
}

fn address(variables: &mut Variables<'_>, signal: &str, has_default: bool) -> Option<Collector> {
    let protocol = variables.otlp(signal, "PROTOCOL", |variables, name| variables.choice(name, &PROTOCOLS));
    let is_grpc = protocol == Some(Transport::Grpc);
    let named =
        variables.otlp(signal, "ENDPOINT", |variables, name| Some((name.to_owned(), variables.text(name)?)));
    let (name, mut text) = match named {
        Some(named) => named,
        None if !has_default => return None,
        None if is_grpc => (String::new(), "http://localhost:4317".to_owned()),
        None => (String::new(), "http://localhost:4318".to_owned()),
    };
    // Only an address for gRPC may lack its scheme.
    if !text.contains("://") && (is_grpc || protocol.is_none() && text.ends_with(":4317")) {
        let is_insecure = variables.otlp(signal, "INSECURE", Variables::flag).unwrap_or(false);
        text.insert_str(0, if is_insecure { "http://" } else { "https://" });
    }
    let url = url(&text).inspect_err(|error| variables.warn(&name, error)).ok()?;
    let transport = protocol.unwrap_or(default_transport(&url));
    let collector = Collector::with_base_url(url.clone(), transport)
        .inspect_err(|error| variables.warn(&name, error))
        .ok()?;
    if name.contains(signal) {
        // The URL for one signal is used without changes.
        return Some(Collector { url, ..collector });
    }
    Some(
        collector
            .for_signal(Signal::ALL.into_iter().find(|known| known.as_str().eq_ignore_ascii_case(signal))?),
    )
}

fn headers(variables: &mut Variables<'_>, variable: &str) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in variables.pairs(variable)? {
        match (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_str(&value)) {
            (Ok(name), Ok(mut value)) => {
                value.set_sensitive(true);
                headers.insert(name, value);
            }
            // The warning omits the value, which may be a secret.
            _ => variables
                .warn(variable, format_args!("{name:?} is not a header name, or its value can't be sent")),
        }
    }
    Some(headers)
}

fn certificates(file: &str) -> Result<Vec<CertificateDer<'static>>, pem::Error> {
    CertificateDer::pem_file_iter(file)?.collect()
}

fn roots(variables: &mut Variables<'_>, name: &str) -> Option<Vec<TrustAnchor<'static>>> {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(variables.file(name, certificates)?);
    if store.is_empty() {
        variables.warn(name, "the file holds no certificate");
        return None;
    }
    Some(store.roots)
}

fn identity(variables: &mut Variables<'_>, signal: &str) -> Option<Arc<CertifiedKey>> {
    const BOTH: &str = "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY";
    let chain =
        variables.otlp(signal, "CLIENT_CERTIFICATE", |variables, name| variables.file(name, certificates));
    let key = variables.otlp(signal, "CLIENT_KEY", |variables, name| {
        variables.file(name, |file| PrivateKeyDer::from_pem_file(file))
    });
    if chain.is_some() != key.is_some() {
        variables.warn(BOTH, "one has no effect without the other");
    }
    let identity = CertifiedKey::from_der(chain?, key?, &skein_tls::provider());
    identity.inspect_err(|error| variables.warn(BOTH, error)).ok().map(Arc::new)
}
