//! The handle with which a process sends events, finished spans, lines of Machines and metrics to its collectors.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanProcessor as _};
use skein_clock as clock;
use skein_cluster::metrics::Families;
use skein_model::attr;
use skein_model::collector::CollectorStatus;
use skein_model::event::{AppLabel, Event, EventKind};
use skein_otlp::proto::resource::v1::Resource;
use skein_otlp::{Message, Signal};
use tokio::runtime::{Builder, Runtime};

use crate::collector::{Collector, SharedCollector};
use crate::environment::Environment;
use crate::forward::{Collectors, Forwarder, Queued, Source, SourceKind};
use crate::losses::Loss;
use crate::metrics::{self, Period};
use crate::priority::Priority;
use crate::records::{self, Attributes, Span, pair};
use crate::resource::OwnResource;
use crate::tracer::LazyProcessor;

/// Clones share their queues. Only [`Self::flush`] and [`Self::finish`] wait for a collector.
#[derive(Debug, Clone)]
pub struct Exporter(Arc<ExporterParts>);

#[derive(Debug)]
struct ExporterParts {
    environment: Environment,
    resource: Arc<OwnResource>,
    forwarder: Arc<Forwarder>,
    processor: LazyProcessor,
    priority: Priority,
    takes_spans: Arc<AtomicBool>,
    started_us: u64,
    /// `None` only while this is dropped.
    runtime: Option<Runtime>,
}

impl Drop for ExporterParts {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which a task of another runtime may not do.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Exporter {
    pub(crate) fn start(
        environment: Environment,
        instance: &str,
        region: Option<&str>,
        priority: Priority,
    ) -> anyhow::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("telemetry")
            .on_thread_start(move || priority.apply_to_this_thread())
            .enable_all()
            .build()
            .context("start the runtime for telemetry")?;
        Ok(Self(Arc::new(ExporterParts {
            forwarder: Arc::new(Forwarder::start(&environment, &runtime)),
            resource: Arc::new(OwnResource::new(environment.resource.clone(), instance, region)),
            environment,
            processor: LazyProcessor::default(),
            priority,
            takes_spans: Arc::default(),
            started_us: skein_events::now_us(),
            runtime: Some(runtime),
        })))
    }

    /// The provider for the spans of the proxy.
    pub(crate) fn tracer(&self) -> anyhow::Result<SdkTracerProvider> {
        self.follow_collectors()?;
        Ok(self.0.processor.provider(self.0.environment.span_limits))
    }

    /// Spans are made only while they have a collector.
    fn follow_collectors(&self) -> anyhow::Result<()> {
        let ExporterParts { environment, resource, forwarder, processor, takes_spans, .. } = &*self.0;
        if self.takes(Signal::Traces) {
            processor.start(&environment.traces, forwarder, resource, self.0.priority)?;
        }
        takes_spans.store(self.takes(Signal::Traces), Ordering::Relaxed);
        Ok(())
    }

    /// Replaces the collector of the cluster. Those of the node's own settings stay.
    ///
    /// # Errors
    /// When the address is not valid.
    pub fn set_shared_collector(&self, shared: Option<SharedCollector>) -> anyhow::Result<()> {
        self.0.resource.set_service_name(shared.as_ref().map(|shared| shared.service_name.as_str()));
        let parse = |SharedCollector { url, headers, app, .. }| {
            Collector::parse(&url).map(|collector| Collector { headers, app, ..collector })
        };
        let collector = shared.map(parse).transpose().map_err(anyhow::Error::msg)?;
        self.0.forwarder.set_shared(collector.as_ref(), &self.0.environment, self.runtime());
        self.follow_collectors()?;
        tracing::callsite::rebuild_interest_cache();
        Ok(())
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        self.0.runtime.as_ref().expect("invariant: the runtime is taken only when the last handle is dropped")
    }

    /// Whether the signal has a collector.
    pub fn takes(&self, signal: Signal) -> bool {
        self.0.forwarder.takes(signal)
    }

    /// Follows [`Self::takes`] for spans.
    pub fn takes_spans(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.0.takes_spans)
    }

    pub fn has(&self, which: Collectors) -> bool {
        self.0.forwarder.has(which)
    }

    pub fn status(&self) -> Vec<CollectorStatus> {
        self.0.forwarder.status()
    }

    /// The `service.name` of a node with the settings of this one.
    pub fn service_name_of(&self, node: &str, region: &str) -> String {
        self.0.resource.service_name_of(node, region)
    }

    /// Returns the length of the message.
    fn push(&self, to: Collectors, kind: SourceKind, app: Option<&str>, message: &Message) -> usize {
        let queued = Queued::from(message);
        self.0.forwarder.push(to, message.signal(), &Source { app: app.map(str::to_owned), kind }, &queued);
        queued.encoded.len()
    }

    fn own_resource(&self) -> Resource {
        let attributes = self.0.resource.attributes();
        let attributes = attributes.iter().map(|(key, value)| pair(key, value.clone()));
        Resource { attributes: attributes.collect(), ..Resource::default() }
    }

    /// The resource of an app's log: that of the process, with the app as the service and the Machine as its instance.
    fn app_resource(&self, app: &str, machine: Option<String>) -> Resource {
        let mut resource = self.own_resource();
        let of_service = [attr::SERVICE_NAME, attr::SERVICE_VERSION, attr::SERVICE_INSTANCE_ID];
        let node = resource.attributes.iter().find(|pair| pair.key == attr::SERVICE_INSTANCE_ID).cloned();
        resource.attributes.retain(|pair| !of_service.contains(&pair.key.as_str()));
        resource.attributes.push(pair(attr::SERVICE_NAME, app.to_owned()));
        resource.attributes.extend(machine.map(|machine| pair(attr::SERVICE_INSTANCE_ID, machine)));
        if let Some(mut node) = node {
            attr::NODE.clone_into(&mut node.key);
            resource.attributes.push(node);
        }
        resource
    }

    /// Sends an event as a span and as a log record.
    pub fn event(&self, to: Collectors, event: &Event, app: Option<&AppLabel>) {
        let name = app.map(|app| app.name.as_str());
        if event.kind != EventKind::ProxyError && self.takes(Signal::Traces) {
            self.push(to, SourceKind::Node, name, &self.traces(vec![Span::of_event(event, app)]));
        }
        if !self.takes(Signal::Logs) {
            return;
        }
        let resource = match app {
            Some(app) if event.kind.log_source().is_some() => {
                self.app_resource(app.name.as_str(), event.machine.map(|machine| machine.to_string()))
            }
            Some(_) | None => self.own_resource(),
        };
        let record = records::event_record(event, app, &self.0.environment.logs);
        self.push(to, SourceKind::Node, name, &records::logs(resource, record));
    }

    /// Sends the spans of a request for `app` that was not sampled.
    pub fn spans(&self, app: Option<&str>, spans: Vec<Span>) {
        self.push(Collectors::All, SourceKind::Node, app, &self.traces(spans));
    }

    /// Sends further spans of a request for `app`. They share the room of its requests, so they displace no events.
    pub fn request_spans(&self, app: Option<&str>, spans: Vec<Span>) {
        self.push(Collectors::All, SourceKind::Proxy, app, &self.traces(spans));
    }

    fn traces(&self, spans: Vec<Span>) -> Message {
        let Environment { traces, span_limits, .. } = &self.0.environment;
        let spans = spans.into_iter().map(|span| span.into_proto(traces, span_limits));
        records::traces(self.own_resource(), spans.collect())
    }

    /// Sends a line that a Machine has written.
    pub(crate) fn line(&self, line: String, attributes: Attributes) {
        let text =
            |key| attributes.iter().find(|(known, _)| *known == key).map(|(_, value)| value.to_string());
        let app = text(attr::APP).unwrap_or_default();
        if !self.0.forwarder.admit(Signal::Logs, &Source { app: Some(app.clone()), kind: SourceKind::Output })
        {
            return;
        }
        let resource = self.app_resource(&app, text(attr::MACHINE));
        let attributes = records::limited(attributes, &self.0.environment.logs);
        let message = records::logs(resource, records::record(line, clock::unix_us(), attributes));
        self.push(Collectors::All, SourceKind::Output, Some(&app), &message);
    }

    /// Counts a line beyond the rate of its Machine.
    pub(crate) fn drop_line(&self) {
        self.0.forwarder.count(Signal::Logs, Loss::Rate, 1);
    }

    /// Sends a message of an app's SDK, and returns its length.
    pub(crate) fn forward(&self, app: &str, message: &Message) -> usize {
        self.push(Collectors::All, SourceKind::Sdk, Some(app), message)
    }

    /// How often [`Self::send_metrics`] is due; `None` unless the environment asks for that.
    pub fn metrics_interval(&self) -> Option<Duration> {
        self.0.environment.metrics_interval.filter(|_| self.takes(Signal::Metrics))
    }

    pub fn send_metrics(&self, families: &Families) {
        let period = Period { start_ns: self.0.started_us * 1_000, now_ns: skein_events::now_us() * 1_000 };
        for family in families.all() {
            self.push(
                Collectors::All,
                SourceKind::Node,
                None,
                &metrics::message(self.own_resource(), family, period),
            );
        }
    }

    /// The counters of what was lost.
    pub fn metrics(&self) -> Families {
        self.0.forwarder.losses.metrics()
    }

    /// Sends what is queued without further delay. Blocks, and waits for collectors for at most `timeout`.
    pub fn flush(&self, which: Collectors, timeout: Duration) {
        let deadline = clock::now() + timeout;
        if let Err(error) = self.0.processor.force_flush() {
            tracing::debug!(%error, "the latest spans are not queued yet");
        }
        self.0.forwarder.flush(which, deadline);
    }

    /// The last flush of a process, which no longer reaches the apps of the cluster. Logs what is lost.
    pub fn finish(&self, timeout: Duration) {
        let deadline = clock::now() + timeout;
        if let Err(error) = self.0.processor.shutdown_with_timeout(timeout) {
            tracing::warn!(%error, "the last spans were not sent");
        }
        self.0.forwarder.flush(Collectors::Outside, deadline);
        self.0.forwarder.log_remainder();
    }
}
