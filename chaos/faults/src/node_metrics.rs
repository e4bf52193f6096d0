//! The metrics of a node that a run of `skein chaos` reads.

use std::collections::BTreeMap;

use skein_model::MachineId;

use crate::metrics::{Sample, samples};

/// The values of a node's `/metrics` page. Counters begin again at 0 when the node restarts.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeMetrics {
    /// Packets to other nodes that a link rule affected, by peer and effect, such as `dropped`.
    pub packets: BTreeMap<(String, String), u64>,
    pub machines: BTreeMap<MachineId, MachineTraffic>,
    /// What faults have done in the private network, by their ids.
    pub app_faults: BTreeMap<String, AppFaultEffects>,
    /// The node's wall clock, in seconds since 1970.
    pub clock_s: f64,
    /// The writes of the cluster store to the node's disk.
    pub disk: DurationTotal,
    /// The queries that the node's DNS server has sent on to upstream servers.
    pub dns: DurationTotal,
    /// The DNS queries that have failed.
    pub failed_dns: u64,
    /// The TLS handshakes that have failed, by the host name that the client asked for.
    pub failed_handshakes: BTreeMap<String, u64>,
    /// The entries in gossip that the node could not read.
    pub unreadable_gossip: u64,
    pub refused_connections: u64,
    /// How long work has waited for the threads that handle requests.
    pub thread_delays: DurationTotal,
    /// The time until the node's certificate expires, in seconds.
    pub certificate_expires_s: f64,
    /// The restarts of actors, by their kind.
    pub actor_restarts: BTreeMap<String, u64>,
    /// All samples, by the name of the metric and the values of its labels.
    pub series: BTreeMap<(String, Vec<String>), f64>,
}

/// What one fault has done in the private network.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AppFaultEffects {
    /// Packets and connections, by a result such as `dropped` or `reset`.
    pub counts: BTreeMap<String, u64>,
    /// The shortest time until a stopped Machine has answered another one; `None` if it has answered none.
    pub shortest_wait_s: Option<f64>,
    pub longest_wait_s: f64,
}

/// The traffic of one Machine since the start of its node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MachineTraffic {
    pub app: String,
    pub region: String,
    pub answers: DurationTotal,
    pub in_flight: u32,
}

/// The number of operations, and the sum of their durations.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct DurationTotal {
    pub count: u64,
    pub sum_s: f64,
}

impl DurationTotal {
    /// The average time in seconds.
    pub fn mean_s(self) -> f64 {
        if self.count == 0 { 0.0 } else { self.sum_s / self.count as f64 }
    }

    /// The average of the times since `before`, and how much longer it is than the average until then. Both are in
    /// seconds. Returns `None` if nothing happened since then, or if the node has restarted.
    pub fn slowdown_since(self, before: Self) -> Option<(f64, f64)> {
        let count = self.count.checked_sub(before.count).filter(|count| *count > 0)?;
        let mean = (self.sum_s - before.sum_s) / count as f64;
        Some((mean, mean - before.mean_s()))
    }
}

impl NodeMetrics {
    pub fn read(page: &str) -> Self {
        let mut metrics = Self::default();
        for Sample { name, labels, value } in samples(page) {
            let label = |name: &str| labels.get(name).cloned().unwrap_or_default();
            metrics.series.insert((name.to_owned(), labels.values().cloned().collect()), value);
            match name {
                "skein_link_packets" => {
                    metrics.packets.insert((label("peer"), label("result")), value as u64);
                }
                "skein_app_fault_effects" => {
                    metrics
                        .app_faults
                        .entry(label("fault"))
                        .or_default()
                        .counts
                        .insert(label("result"), value as u64);
                }
                "skein_app_fault_wait_seconds" => {
                    let effects = metrics.app_faults.entry(label("fault")).or_default();
                    match label("bound").as_str() {
                        "shortest" => effects.shortest_wait_s = Some(value),
                        _ => effects.longest_wait_s = value,
                    }
                }
                "skein_actor_restarts" => {
                    metrics.actor_restarts.insert(label("kind"), value as u64);
                }
                "skein_time_seconds" => metrics.clock_s = value,
                "skein_registry_sync_seconds_count" => metrics.disk.count = value as u64,
                "skein_registry_sync_seconds_sum" => metrics.disk.sum_s = value,
                "skein_dns_upstream_seconds_count" => metrics.dns.count = value as u64,
                "skein_dns_upstream_seconds_sum" => metrics.dns.sum_s = value,
                "skein_dns_queries" if label("outcome") == "failed" => metrics.failed_dns = value as u64,
                "skein_gossip_unreadable_entries" => metrics.unreadable_gossip = value as u64,
                "skein_backhaul_refused_connections" => metrics.refused_connections = value as u64,
                "skein_edge_thread_delay_seconds_count" => metrics.thread_delays.count = value as u64,
                "skein_edge_thread_delay_seconds_sum" => metrics.thread_delays.sum_s = value,
                "skein_node_certificate_expires_seconds" => metrics.certificate_expires_s = value,
                // There is a sample for each code.
                "fly_edge_tls_handshake_errors" => {
                    *metrics.failed_handshakes.entry(label("servername")).or_default() += value as u64;
                }
                "fly_app_http_response_time_seconds_count"
                | "fly_app_http_response_time_seconds_sum"
                | "fly_app_concurrency" => {
                    let Ok(id) = label("instance").parse() else { continue };
                    let machine = metrics.machines.entry(id).or_default();
                    machine.app = label("app");
                    machine.region = label("region");
                    match name {
                        "fly_app_concurrency" => machine.in_flight = value as u32,
                        // There is a sample for each status.
                        "fly_app_http_response_time_seconds_count" => machine.answers.count += value as u64,
                        _ => machine.answers.sum_s += value,
                    }
                }
                _ => {}
            }
        }
        metrics
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_page_of_a_node_is_read() {
        let page = "skein_link_packets{peer=\"lhr-1\",result=\"dropped\"} 7\n\
             skein_time_seconds 1700000000.5\n\
             skein_registry_sync_seconds_sum 1.5\nskein_registry_sync_seconds_count 3\n\
             skein_dns_upstream_seconds_sum 4.5\nskein_dns_upstream_seconds_count 1\n\
             skein_dns_queries{outcome=\"answered\"} 9\nskein_dns_queries{outcome=\"failed\"} 1\n\
             skein_gossip_unreadable_entries 2\n\
             fly_edge_tls_handshake_errors{code=\"PT03\",servername=\"a.b\"} 1\n\
             fly_edge_tls_handshake_errors{code=\"PT04\",servername=\"a.b\"} 2\n\
             fly_app_concurrency{app=\"hello\",region=\"iad\",instance=\"0123456789abcd\"} 4\n\
             fly_app_http_response_time_seconds_sum{app=\"hello\",region=\"iad\",instance=\"0123456789abcd\",status=\"200\"} 2\n\
             fly_app_http_response_time_seconds_count{app=\"hello\",region=\"iad\",instance=\"0123456789abcd\",status=\"200\"} 8\n\
             fly_app_http_response_time_seconds_count{app=\"hello\",region=\"iad\",instance=\"0123456789abcd\",status=\"500\"} 2\n";
        let read = NodeMetrics::read(page);
        assert_eq!(read.packets[&("lhr-1".into(), "dropped".into())], 7);
        assert_eq!((read.clock_s, read.failed_dns, read.unreadable_gossip), (1_700_000_000.5, 1, 2));
        assert_eq!(read.disk, DurationTotal { count: 3, sum_s: 1.5 });
        assert_eq!(read.dns, DurationTotal { count: 1, sum_s: 4.5 });
        assert_eq!(read.failed_handshakes["a.b"], 3);
        let machine = read.machines.values().next().unwrap();
        assert_eq!((machine.app.as_str(), machine.in_flight), ("hello", 4));
        assert_eq!(machine.answers, DurationTotal { count: 10, sum_s: 2.0 });
    }

    #[test]
    fn slowdown_is_measured_against_the_average_before() {
        let before = DurationTotal { count: 10, sum_s: 1.0 };
        let (mean, added) = DurationTotal { count: 12, sum_s: 2.0 }.slowdown_since(before).unwrap();
        assert!((mean - 0.5).abs() < 1e-9 && (added - 0.4).abs() < 1e-9, "{mean} {added}");
        assert_eq!(before.slowdown_since(before), None, "nothing happened");
        assert_eq!(
            DurationTotal { count: 2, sum_s: 9.0 }.slowdown_since(before),
            None,
            "the node has restarted"
        );
    }
}
