//! Makes log records of OpenTelemetry from the output of Machines.

use std::fmt::Debug;

use skein_model::attr;
use tracing::field::{Field, Visit};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::exporter::Exporter;
use crate::records::Attributes;

/// The target of the events with which a node logs the output of Machines.
pub(super) const TARGET: &str = "machine";

/// Puts the lines into the queues of the collectors.
#[derive(Debug)]
pub(super) struct MachineLogs(pub(super) Exporter);

impl<S: tracing::Subscriber> Layer<S> for MachineLogs {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        if event.metadata().target() == attr::DROPPED_LINE_TARGET {
            return self.0.drop_line();
        }
        let mut line = Line::default();
        event.record(&mut line);
        self.0.line(line.text, line.attributes);
    }
}

#[derive(Default)]
struct Line {
    text: String,
    attributes: Attributes,
}

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        let key = match field.name() {
            "app" => attr::APP,
            "machine" => attr::MACHINE,
            "region" => attr::REGION,
            "stream" => attr::LOG_IOSTREAM,
            _ => return value.clone_into(&mut self.text),
        };
        self.attributes.push((key, value.to_owned().into()));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}
