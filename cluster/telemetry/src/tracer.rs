//! The provider of OpenTelemetry's SDK for the spans of the proxy. Each collector has a queue of its own, so that an
//! unreachable collector does not delay the others.

use std::sync::Arc;

use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider};

use crate::exporter::{Exporter, with_lowest_priority};
use crate::span_export::Spans;

pub(crate) fn provider(exporter: &Exporter) -> anyhow::Result<SdkTracerProvider> {
    let environment = exporter.environment();
    let signal = &environment.traces;
    let attributes = exporter.resource().iter().map(|(key, value)| KeyValue::new(key.clone(), value.clone()));
    // The edge decides about sampling, so every span is exported.
    let mut provider = SdkTracerProvider::builder()
        .with_sampler(Sampler::AlwaysOn)
        .with_span_limits(environment.span_limits)
        .with_resource(Resource::builder_empty().with_attributes(attributes).build());
    with_lowest_priority(|| {
        for collector in &signal.collectors {
            let batches = BatchConfigBuilder::default()
                .with_scheduled_delay(signal.batch_delay)
                .with_max_export_batch_size(signal.batch_size)
                .with_max_queue_size(signal.queue_size);
            let spans = Spans::new(collector, signal, exporter.runtime(), Arc::clone(exporter.losses()))?;
            let processor = BatchSpanProcessor::builder(spans).with_batch_config(batches.build());
            provider = provider.with_span_processor(processor.build());
        }
        Ok(provider.build())
    })
}
