//! The handle with which a process sends events, finished spans, lines of Machines and metrics to its collectors.
//!
//! Encoding and sending takes milliseconds. On a host with few cores, a thread of normal priority would delay the
//! proxy for that time. So all of it runs on threads of the lowest priority, which run when the proxy is idle.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use skein_clock as clock;
use skein_cluster::metrics::Families;
use skein_model::attr;
use skein_model::event::{AppLabel, Event, EventKind};
use skein_otlp::proto::resource::v1::Resource;
use skein_otlp::{Message, Signal};
use tokio::runtime::{Builder, Runtime};

use crate::environment::Environment;
use crate::forward::{Forwarder, Origin};
use crate::losses::Losses;
use crate::metrics::{self, Period};
use crate::records::{self, Attributes, Span, pair};

const LOWEST_PRIORITY: i32 = 19;

/// Clones share their queues. No method but [`Self::flush`] waits for a collector.
#[derive(Debug, Clone)]
pub struct Exporter(Arc<ExporterParts>);

#[derive(Debug)]
struct ExporterParts {
    environment: Environment,
    /// The attributes of the process's resource.
    resource: Vec<(String, String)>,
    forwarder: Forwarder,
    losses: Arc<Losses>,
    started_us: u64,
    /// `None` only while this is dropped.
    runtime: Option<Arc<Runtime>>,
}

impl Drop for ExporterParts {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which a task of another runtime may not do.
        if let Some(runtime) = self.runtime.take().and_then(Arc::into_inner) {
            runtime.shutdown_background();
        }
    }
}

/// Runs `start` on a thread of the lowest priority, which the threads that it starts inherit.
pub(crate) fn with_lowest_priority<T: Send>(
    start: impl FnOnce() -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    let start = || {
        // If the priority cannot be set, the export still works but delays the proxy more.
        let _result = rustix::process::setpriority_process(None, LOWEST_PRIORITY);
        start()
    };
    std::thread::scope(|scope| {
        let starting =
            std::thread::Builder::new().spawn_scoped(scope, start).context("start a thread for telemetry")?;
        starting.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

impl Exporter {
    /// `None` if there is no collector.
    pub(crate) fn start(
        environment: Environment,
        resource: Vec<(String, String)>,
    ) -> anyhow::Result<Option<Self>> {
        if Signal::ALL.iter().all(|signal| environment.of(*signal).collectors.is_empty()) {
            return Ok(None);
        }
        let runtime = with_lowest_priority(|| {
            let runtime =
                Builder::new_multi_thread().worker_threads(1).thread_name("telemetry").enable_all().build();
            runtime.context("start the runtime for telemetry")
        })?;
        let losses = Arc::default();
        Ok(Some(Self(Arc::new(ExporterParts {
            forwarder: Forwarder::start(&environment, &runtime, &losses),
            environment,
            resource,
            losses,
            started_us: skein_events::now_us(),
            runtime: Some(Arc::new(runtime)),
        }))))
    }

    pub(crate) fn runtime(&self) -> &Arc<Runtime> {
        self.0.runtime.as_ref().expect("invariant: the runtime is taken only when the last handle is dropped")
    }

    pub(crate) fn environment(&self) -> &Environment {
        &self.0.environment
    }

    pub(crate) fn losses(&self) -> &Arc<Losses> {
        &self.0.losses
    }

    pub(crate) fn resource(&self) -> &[(String, String)] {
        &self.0.resource
    }

    /// Whether the signal has a collector.
    pub fn takes(&self, signal: Signal) -> bool {
        !self.0.environment.of(signal).collectors.is_empty()
    }

    fn own_resource(&self) -> Resource {
        let attributes = self.0.resource.iter().map(|(key, value)| pair(key, value.clone()));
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
    pub fn event(&self, event: &Event, app: Option<&AppLabel>) {
        if event.kind != EventKind::ProxyError {
            self.spans(vec![Span::of_event(event, app)]);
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
        self.0.forwarder.push(&records::logs(resource, record), Origin::Node);
    }

    pub fn spans(&self, spans: Vec<Span>) {
        let Environment { traces, span_limits, .. } = &self.0.environment;
        let spans = spans.into_iter().map(|span| span.into_proto(traces, span_limits));
        self.0.forwarder.push(&records::traces(self.own_resource(), spans.collect()), Origin::Node);
    }

    /// Sends a line that a Machine has written.
    pub(crate) fn line(&self, line: String, attributes: Attributes) {
        let text =
            |key| attributes.iter().find(|(known, _)| *known == key).map(|(_, value)| value.to_string());
        let resource = self.app_resource(&text(attr::APP).unwrap_or_default(), text(attr::MACHINE));
        let attributes = records::limited(attributes, &self.0.environment.logs);
        self.forward(&records::logs(resource, records::record(line, clock::unix_us(), attributes)));
    }

    /// Sends a message of a Machine, and returns its length.
    pub(crate) fn forward(&self, message: &Message) -> usize {
        self.0.forwarder.push(message, Origin::Machine)
    }

    /// How often [`Self::send_metrics`] is due; `None` unless the environment asks for that.
    pub fn metrics_interval(&self) -> Option<Duration> {
        self.0.environment.metrics_interval.filter(|_| self.takes(Signal::Metrics))
    }

    pub fn send_metrics(&self, families: &Families) {
        let period = Period { start_ns: self.0.started_us * 1_000, now_ns: skein_events::now_us() * 1_000 };
        for family in families.all() {
            self.0.forwarder.push(&metrics::message(self.own_resource(), family, period), Origin::Node);
        }
    }

    /// The counters of what was lost.
    pub fn metrics(&self) -> Families {
        self.0.losses.metrics()
    }

    /// Sends what is queued. Blocks for at most `timeout`.
    pub fn flush(&self, timeout: Duration) {
        if !self.0.forwarder.flush(clock::now() + timeout) {
            tracing::warn!("the last events and log lines were not sent");
        }
    }
}
