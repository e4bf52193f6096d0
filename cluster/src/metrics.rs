//! Counters of a node, and their output in Prometheus' text format.
//!
//! Counting uses only atomic additions and no lock: a [`Table`] replaces its map only when a key is
//! new. [`Families`] are built from the counters for each read of `/metrics`.

use crate::server_errors::ServerErrors;
use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use prometheus::TextEncoder;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};
use skein_model::latency::LATENCY_BUCKETS as BUCKETS;

/// The names and values of labels. A value may be any string.
pub type Labels = Vec<(&'static str, String)>;

/// A histogram of durations, with the buckets [`BUCKETS`].
#[derive(Debug, Default)]
pub struct Durations {
    buckets: [AtomicU64; BUCKETS.len() + 1],
    sum_us: AtomicU64,
}

impl Durations {
    pub fn add(&self, duration: Duration) {
        let seconds = duration.as_secs_f64();
        let bucket = BUCKETS.iter().position(|bound| seconds <= *bound).unwrap_or(BUCKETS.len());
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_us.fetch_add(duration.as_micros() as u64, Ordering::Relaxed);
    }

    /// Returns the number of durations so far in each bucket.
    pub fn counts(&self) -> [u64; BUCKETS.len() + 1] {
        std::array::from_fn(|bucket| self.buckets[bucket].load(Ordering::Relaxed))
    }

    /// Returns the number of durations so far.
    pub fn count(&self) -> u64 {
        self.counts().iter().sum()
    }

    /// Returns the sum of the durations so far.
    pub fn sum(&self) -> Duration {
        Duration::from_micros(self.sum_us.load(Ordering::Relaxed))
    }

    fn histogram(&self) -> Histogram {
        let mut sum = 0;
        // The encoder derives the last bucket, which has no upper bound, from the count.
        let buckets = self.buckets.iter().zip(BUCKETS).map(|(count, bound)| {
            sum += count.load(Ordering::Relaxed);
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(bound);
            bucket.set_cumulative_count(sum);
            bucket
        });
        let buckets = buckets.collect();
        let mut histogram = Histogram::default();
        histogram.set_bucket(buckets);
        histogram.set_sample_count(self.count());
        histogram.set_sample_sum(self.sum_us.load(Ordering::Relaxed) as f64 / 1e6);
        histogram
    }
}

/// Counters for each key, such as an app or a status.
#[derive(Debug)]
pub struct Table<K, V>(ArcSwap<BTreeMap<K, Arc<V>>>);

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self(ArcSwap::default())
    }
}

impl<K: Ord + Clone, V: Default> Table<K, V> {
    /// Returns the counters of a key. They are created if the key is new.
    pub fn of(&self, key: &K) -> Arc<V> {
        if let Some(known) = self.0.load().get(key) {
            return Arc::clone(known);
        }
        let fresh = Arc::new(V::default());
        self.0.rcu(|all| {
            let mut all = BTreeMap::clone(all);
            all.entry(key.clone()).or_insert_with(|| Arc::clone(&fresh));
            all
        });
        self.0.load().get(key).map_or(fresh, Arc::clone)
    }

    /// Forgets the keys for which `keep` is false.
    pub fn retain(&self, keep: impl Fn(&K) -> bool) {
        if self.0.load().keys().all(&keep) {
            return;
        }
        self.0.rcu(|all| {
            let mut all = BTreeMap::clone(all);
            all.retain(|key, _| keep(key));
            all
        });
    }

    /// Returns the counters of all keys so far.
    pub fn all(&self) -> Arc<BTreeMap<K, Arc<V>>> {
        self.0.load_full()
    }
}

/// Counters of the traffic between this node's proxy and one of its Machines.
#[derive(Debug, Default)]
pub struct MachineCounters {
    /// The time from a request to the end of its response, by status.
    pub responses: Table<u16, Durations>,
    /// The time to establish a connection.
    pub connects: Durations,
    /// The number of closed connections.
    pub disconnects: AtomicU64,
    pub server_errors: Arc<ServerErrors>,
}

/// Counts one connection to a Machine: its start when the value is created, and its end when it is
/// dropped.
#[derive(Debug)]
pub struct MachineConnection(Arc<MachineCounters>);

impl MachineConnection {
    /// `duration` is the time to establish the connection.
    pub fn new(counters: &Arc<MachineCounters>, duration: Duration) -> Self {
        counters.connects.add(duration);
        Self(Arc::clone(counters))
    }
}

impl Drop for MachineConnection {
    fn drop(&mut self) {
        self.0.disconnects.fetch_add(1, Ordering::Relaxed);
    }
}

/// Metrics, each with its help text and samples. A metric without samples is left out.
#[derive(Debug, Clone, Default)]
pub struct Families(Vec<MetricFamily>);

impl FromIterator<Self> for Families {
    fn from_iter<T: IntoIterator<Item = Self>>(parts: T) -> Self {
        Self(parts.into_iter().flat_map(|part| part.0).collect())
    }
}

impl Families {
    /// Adds a metric whose value only increases.
    pub fn counters(&mut self, name: &str, help: &str, samples: impl IntoIterator<Item = (Labels, u64)>) {
        self.add(MetricType::COUNTER, name, help, samples, |metric, value| {
            let mut counter = Counter::default();
            counter.set_value(value as f64);
            metric.set_counter(counter);
        });
    }

    /// Adds a metric whose value can increase and decrease.
    pub fn gauges(&mut self, name: &str, help: &str, samples: impl IntoIterator<Item = (Labels, f64)>) {
        self.add(MetricType::GAUGE, name, help, samples, |metric, value| {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            metric.set_gauge(gauge);
        });
    }

    /// Adds a histogram in seconds.
    pub fn histograms<T: Borrow<Durations>>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (Labels, T)>,
    ) {
        self.add(MetricType::HISTOGRAM, name, help, samples, |metric, durations| {
            metric.set_histogram(durations.borrow().histogram());
        });
    }

    fn add<V>(
        &mut self,
        kind: MetricType,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (Labels, V)>,
        set: impl Fn(&mut Metric, V),
    ) {
        let metrics = samples.into_iter().map(|(labels, value)| {
            let pairs = labels.into_iter().map(|(name, value)| {
                let mut pair = LabelPair::default();
                pair.set_name(name.to_owned());
                pair.set_value(value);
                pair
            });
            let mut metric = Metric::from_label(pairs.collect());
            set(&mut metric, value);
            metric
        });
        let metrics: Vec<Metric> = metrics.collect();
        if metrics.is_empty() {
            return;
        }
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(kind);
        family.set_metric(metrics);
        self.0.push(family);
    }

    pub fn all(&self) -> &[MetricFamily] {
        &self.0
    }

    /// Returns the metrics in Prometheus' text format.
    pub fn text(&self) -> String {
        TextEncoder::new().encode_to_string(&self.0).unwrap_or_else(|error| {
            tracing::error!(%error, "metrics cannot be written");
            String::new()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_cumulative_buckets_and_escaped_labels() {
        let table = Table::<u16, Durations>::default();
        let mut families = Families::default();
        table.of(&200).add(Duration::from_millis(3));
        table.of(&200).add(Duration::from_secs(60));
        let status = |(status, times): (&u16, &Arc<Durations>)| {
            (vec![("status", status.to_string())], Arc::clone(times))
        };
        families.histograms("took_seconds", "Durations.", table.all().iter().map(status));
        families.counters("seen_count", "Seen.", [(vec![("source", "a\"b\\c\nd".to_owned())], 7)]);
        families.gauges("left", "Left.", [(Labels::new(), -1.5)]);
        families.gauges("nothing", "A metric without samples.", []);
        let text = families.text();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[..2], ["# HELP took_seconds Durations.", "# TYPE took_seconds histogram"]);
        for line in [
            "took_seconds_bucket{status=\"200\",le=\"0.0025\"} 0",
            "took_seconds_bucket{status=\"200\",le=\"0.005\"} 1",
            "took_seconds_bucket{status=\"200\",le=\"30\"} 1",
            "took_seconds_bucket{status=\"200\",le=\"+Inf\"} 2",
            "took_seconds_sum{status=\"200\"} 60.003",
            "took_seconds_count{status=\"200\"} 2",
            "# TYPE seen_count counter",
            "seen_count{source=\"a\\\"b\\\\c\\nd\"} 7",
            "left -1.5",
        ] {
            assert!(lines.contains(&line), "{line}: {text}");
        }
        assert!(!text.contains("nothing"));
    }
}
