//! Connects OpenTelemetry's SDK to the queues, for the spans of the proxy.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use opentelemetry::Context;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider, Span, SpanData, SpanLimits,
    SpanProcessor,
};
use skein_otlp::Signal;

use crate::environment::SignalSettings;
use crate::forward::Forwarder;
use crate::losses::Loss;
use crate::priority::Priority;
use crate::resource::OwnResource;
use crate::span_export::Spans;

/// The SDK's batch processor. It starts with the first collector, since its thread wakes up even without spans.
#[derive(Debug, Clone, Default)]
pub(crate) struct LazyProcessor(Arc<OnceLock<Started>>);

#[derive(Debug)]
struct Started {
    processor: BatchSpanProcessor,
    /// The SDK does not tell what it drops, so its queue is never allowed to overflow.
    waiting: Arc<AtomicUsize>,
    queue_size: usize,
    forwarder: Arc<Forwarder>,
}

impl LazyProcessor {
    /// The edge decides about sampling, so every span is exported.
    pub(crate) fn provider(&self, limits: SpanLimits) -> SdkTracerProvider {
        SdkTracerProvider::builder()
            .with_sampler(Sampler::AlwaysOn)
            .with_span_limits(limits)
            .with_span_processor(self.clone())
            .build()
    }

    /// Has no effect after the first call.
    pub(crate) fn start(
        &self,
        settings: &SignalSettings,
        forwarder: &Arc<Forwarder>,
        resource: &Arc<OwnResource>,
        priority: Priority,
    ) -> anyhow::Result<()> {
        let spans =
            Spans::new(Arc::clone(forwarder), Arc::clone(resource), settings.max_value_length, priority)?;
        let batches = BatchConfigBuilder::default()
            .with_scheduled_delay(settings.batch_delay)
            .with_max_export_batch_size(settings.batch_size)
            .with_max_queue_size(settings.queue_size);
        self.0.get_or_init(|| Started {
            waiting: Arc::clone(&spans.waiting),
            processor: BatchSpanProcessor::builder(spans).with_batch_config(batches.build()).build(),
            queue_size: settings.queue_size,
            forwarder: Arc::clone(forwarder),
        });
        Ok(())
    }
}

impl SpanProcessor for LazyProcessor {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        let Some(Started { processor, waiting, queue_size, forwarder }) = self.0.get() else { return };
        if waiting.fetch_add(1, Ordering::Relaxed) < *queue_size {
            processor.on_end(span);
        } else {
            waiting.fetch_sub(1, Ordering::Relaxed);
            forwarder.count(Signal::Traces, Loss::Queue, 1);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.0.get().map_or(Ok(()), |started| started.processor.force_flush())
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.0.get().map_or(Ok(()), |started| started.processor.shutdown_with_timeout(timeout))
    }
}
