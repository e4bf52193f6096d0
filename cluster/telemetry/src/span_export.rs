//! Runs the exporter of `opentelemetry-otlp` for the spans of the proxy.
//!
//! Its HTTP client is the queues of the collectors. Its own transports drop a batch after a few attempts, and do not
//! tell what a collector has rejected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, Response};
use opentelemetry::{KeyValue, Value};
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{
    self as otlp, ExporterBuildError, Protocol, WithExportConfig as _, WithHttpConfig as _,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use skein_clock as clock;
use skein_model::attr;
use skein_otlp::Signal;
use tokio::sync::Mutex;

use crate::environment::shortened;
use crate::forward::{Collectors, Forwarder, Queued, Source, SourceKind};
use crate::losses::Loss;
use crate::priority::Priority;
use crate::resource::OwnResource;

tokio::task_local! {
    /// The source and the number of the spans that are being exported.
    static BATCH: (Source, usize);
}

#[derive(Debug)]
struct QueueClient(Arc<Forwarder>);

#[async_trait]
impl HttpClient for QueueClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        BATCH.try_with(|(source, items)| {
            let message = Queued { encoded: request.into_body(), items: *items, since: clock::now() };
            self.0.push(Collectors::All, Signal::Traces, source, &message);
        })?;
        Ok(Response::default())
    }
}

#[derive(Debug)]
pub(super) struct Spans {
    exporter: Mutex<otlp::SpanExporter>,
    forwarder: Arc<Forwarder>,
    resource: Arc<OwnResource>,
    max_value_length: usize,
    priority: Priority,
    /// The spans that wait in the SDK's processor.
    pub(super) waiting: Arc<AtomicUsize>,
}

impl Spans {
    pub(super) fn new(
        forwarder: Arc<Forwarder>,
        resource: Arc<OwnResource>,
        max_value_length: usize,
        priority: Priority,
    ) -> Result<Self, ExporterBuildError> {
        let builder =
            otlp::SpanExporter::builder().with_http().with_http_client(QueueClient(Arc::clone(&forwarder)));
        // Without these, the exporter would read the variables of one collector.
        let exporter =
            builder.with_endpoint("http://queue.invalid").with_protocol(Protocol::HttpBinary).build()?;
        Ok(Self {
            exporter: exporter.into(),
            forwarder,
            resource,
            max_value_length,
            priority,
            waiting: Arc::default(),
        })
    }

    /// The SDK has no limit for the length of values.
    fn shorten_values(&self, span: &mut SpanData) {
        let of_events = span.events.events.iter_mut().flat_map(|event| &mut event.attributes);
        for attribute in span.attributes.iter_mut().chain(of_events) {
            if let Value::String(text) = &attribute.value
                && let Some(start) = shortened(text.as_str(), self.max_value_length)
            {
                attribute.value = start.to_owned().into();
            }
        }
    }
}

impl SpanExporter for Spans {
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        // This is the thread of the SDK's processor, which has no hook for its start.
        self.priority.apply_to_this_thread();
        self.waiting.fetch_sub(spans.len(), Ordering::Relaxed);
        let mut by_app: BTreeMap<Option<String>, Vec<SpanData>> = BTreeMap::new();
        for mut span in spans {
            let app = span
                .attributes
                .iter()
                .find(|pair| pair.key.as_str() == attr::APP)
                .map(|pair| pair.value.to_string());
            self.shorten_values(&mut span);
            by_app.entry(app).or_default().push(span);
        }
        let mut exporter = self.exporter.lock().await;
        // The operator can change the service name at any time.
        let attributes = self.resource.attributes();
        let attributes = attributes.iter().map(|(key, value)| KeyValue::new(key.clone(), value.clone()));
        exporter.set_resource(&Resource::builder_empty().with_attributes(attributes).build());
        for (app, spans) in by_app {
            let count = spans.len();
            if let Err(error) =
                BATCH.scope((Source { app, kind: SourceKind::Proxy }, count), exporter.export(spans)).await
            {
                self.forwarder.count(Signal::Traces, Loss::Queue, count);
                tracing::warn!(%error, "spans can't be encoded");
            }
        }
        Ok(())
    }
}
