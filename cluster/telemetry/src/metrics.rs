//! Converts the node's metrics from the model of Prometheus to that of OTLP. Their names stay the same.

use prometheus::proto::{Metric as Sample, MetricFamily, MetricType};
use skein_otlp::Message;
use skein_otlp::proto::collector::metrics::v1::ExportMetricsServiceRequest;
use skein_otlp::proto::common::v1::KeyValue;
use skein_otlp::proto::metrics::v1::metric::Data;
use skein_otlp::proto::metrics::v1::number_data_point::Value;
use skein_otlp::proto::metrics::v1::{
    AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint, ResourceMetrics,
    ScopeMetrics, Sum,
};
use skein_otlp::proto::resource::v1::Resource;

use crate::records::{pair, scope};

/// The time that counters cover, in nanoseconds since 1970.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Period {
    pub(crate) start_ns: u64,
    pub(crate) now_ns: u64,
}

pub(crate) fn message(resource: Resource, family: &MetricFamily, period: Period) -> Message {
    let scope_metrics =
        vec![ScopeMetrics { scope: scope(), metrics: vec![metric(family, period)], ..Default::default() }];
    let group = ResourceMetrics { resource: Some(resource), scope_metrics, ..Default::default() };
    Message::Metrics(ExportMetricsServiceRequest { resource_metrics: vec![group] })
}

fn metric(family: &MetricFamily, period: Period) -> Metric {
    let samples = family.get_metric().iter();
    let aggregation_temporality = AggregationTemporality::Cumulative.into();
    let data = match family.get_field_type() {
        MetricType::COUNTER => {
            let data_points = samples.map(|sample| number(sample, sample.get_counter().get_value(), period));
            Data::Sum(Sum { data_points: data_points.collect(), aggregation_temporality, is_monotonic: true })
        }
        MetricType::HISTOGRAM => {
            let data_points = samples.map(|sample| histogram(sample, period)).collect();
            Data::Histogram(Histogram { data_points, aggregation_temporality })
        }
        MetricType::GAUGE | MetricType::SUMMARY | MetricType::UNTYPED => {
            let data_points = samples.map(|sample| number(sample, sample.get_gauge().get_value(), period));
            Data::Gauge(Gauge { data_points: data_points.collect() })
        }
    };
    Metric {
        name: family.name().to_owned(),
        description: family.help().to_owned(),
        data: Some(data),
        ..Metric::default()
    }
}

/// On the way to Prometheus, the resource becomes the label `instance`, and a collector refuses a point that has one of
/// its own. So that gets the name which Prometheus gives it after such a conflict.
fn labels(sample: &Sample) -> Vec<KeyValue> {
    let key = |name| if name == "instance" { "exported_instance" } else { name };
    sample.get_label().iter().map(|label| pair(key(label.name()), label.value().to_owned())).collect()
}

fn number(sample: &Sample, value: f64, period: Period) -> NumberDataPoint {
    NumberDataPoint {
        attributes: labels(sample),
        start_time_unix_nano: period.start_ns,
        time_unix_nano: period.now_ns,
        value: Some(Value::AsDouble(value)),
        ..NumberDataPoint::default()
    }
}

/// The buckets of Prometheus are cumulative and lack the last one. Those of OTLP are not, and have it.
fn histogram(sample: &Sample, period: Period) -> HistogramDataPoint {
    let histogram = sample.get_histogram();
    let buckets = histogram.get_bucket();
    let totals = buckets.iter().map(|bucket| bucket.cumulative_count()).chain([histogram.get_sample_count()]);
    let mut below = 0;
    HistogramDataPoint {
        attributes: labels(sample),
        start_time_unix_nano: period.start_ns,
        time_unix_nano: period.now_ns,
        count: histogram.get_sample_count(),
        sum: Some(histogram.get_sample_sum()),
        bucket_counts: totals
            .map(|total| total.saturating_sub(std::mem::replace(&mut below, total)))
            .collect(),
        explicit_bounds: buckets.iter().map(|bucket| bucket.upper_bound()).collect(),
        ..HistogramDataPoint::default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skein_cluster::metrics::{Durations, Families};

    use super::*;

    #[test]
    fn histogram_has_each_duration_in_one_bucket() {
        let durations = Durations::default();
        [0, 0, 3_600].into_iter().for_each(|seconds| durations.add(Duration::from_secs(seconds)));
        let mut families = Families::default();
        families.histograms("took", "", [(vec![("app", "shop".to_owned())], &durations)]);

        let Some(Data::Histogram(converted)) =
            metric(&families.all()[0], Period { start_ns: 1, now_ns: 2 }).data
        else {
            panic!("expected a histogram");
        };

        let point = &converted.data_points[0];
        assert_eq!(point.bucket_counts, durations.counts());
        assert_eq!(point.explicit_bounds.len() + 1, point.bucket_counts.len());
        assert_eq!(
            (point.count, point.sum, &point.attributes[..]),
            (3, Some(3_600.0), &[pair("app", "shop")][..])
        );
    }

    #[test]
    fn label_of_a_machine_does_not_conflict_with_the_resource() {
        let mut families = Families::default();
        families.gauges("up", "", [(vec![("instance", "3d8d".to_owned())], 1.0)]);
        assert_eq!(labels(&families.all()[0].get_metric()[0]), [pair("exported_instance", "3d8d")]);
    }
}
