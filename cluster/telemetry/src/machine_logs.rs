//! Makes log records of OpenTelemetry from the output of Machines.

use std::fmt::Debug;
use std::time::{Duration, UNIX_EPOCH};

use opentelemetry::logs::{LogRecord as _, Logger as _, LoggerProvider as _};
use opentelemetry_sdk::logs::{SdkLogRecord, SdkLogger, SdkLoggerProvider};
use skein_cluster::clock;
use skein_model::attr;
use tracing::field::{Field, Visit};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use super::environment::{Signal, shortened};

/// The target of the events with which a node logs the output of Machines.
pub(super) const TARGET: &str = "machine";

/// Puts the lines into the queues of the collectors.
#[derive(Debug)]
pub(super) struct MachineLogs {
    logger: SdkLogger,
    max_attributes: usize,
    max_value_length: usize,
}

impl MachineLogs {
    pub(super) fn new(provider: &SdkLoggerProvider, signal: &Signal) -> Self {
        Self {
            logger: provider.logger("skein"),
            max_attributes: signal.max_attributes as usize,
            max_value_length: signal.max_value_length,
        }
    }
}

impl<S: tracing::Subscriber> Layer<S> for MachineLogs {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let now = UNIX_EPOCH + Duration::from_micros(clock::unix_us());
        let mut record = self.logger.create_log_record();
        record.set_timestamp(now);
        record.set_observed_timestamp(now);
        event.record(&mut FieldWriter { record: &mut record, layer: self });
        self.logger.emit(record);
    }
}

struct FieldWriter<'a> {
    record: &'a mut SdkLogRecord,
    layer: &'a MachineLogs,
}

impl Visit for FieldWriter<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        let key = match field.name() {
            "app" => attr::APP,
            "machine" => attr::MACHINE,
            "region" => attr::REGION,
            "stream" => "log.iostream",
            _ => return self.record.set_body(value.to_owned().into()),
        };
        if self.record.attributes_iter().count() < self.layer.max_attributes {
            self.record.add_attribute(
                key,
                shortened(value, self.layer.max_value_length).unwrap_or(value).to_owned(),
            );
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}
