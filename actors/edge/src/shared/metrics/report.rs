//! Renders the edge's counters, with the metric names and labels of Fly.io where they
//! exist.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use skein_cluster::metrics::{Durations, Families, Labels, Table};
use skein_cluster::{LocalMachine, LocalReader};
use skein_model::AppId;
use skein_model::cluster_view::ClusterView;
use skein_model::machine::MachineState;

use super::{AppCounters, HANDSHAKE_ERRORS, Metrics};
use crate::shared::proxy_header_error::ProxyHeaderError;

fn read(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

fn with_label(labels: &Labels, name: &'static str, value: &impl ToString) -> Labels {
    labels.iter().cloned().chain([(name, value.to_string())]).collect()
}

/// The histograms of a table. The key of each becomes an additional label.
fn histograms<K: ToString + Ord + Clone>(
    labels: &Labels,
    name: &'static str,
    table: &Table<K, Durations>,
) -> Vec<(Labels, Arc<Durations>)> {
    table
        .all()
        .iter()
        .map(|(key, durations)| (with_label(labels, name, key), Arc::clone(durations)))
        .collect()
}

impl Metrics {
    /// All metrics of the edge, and of this node's Machines. `hints` counts the hints about free
    /// capacity that this node sent to an edge with a waiting request. `waiting` is the length of the queue.
    pub(crate) fn report(
        &self,
        cluster_view: &ClusterView,
        local: &LocalReader,
        hints: &AtomicU64,
        waiting: usize,
        region: &str,
        host: &str,
    ) -> Families {
        let node: Labels = vec![("region", region.to_owned()), ("host", host.to_owned())];
        let app_labels = |id: &AppId| -> Labels {
            let app = cluster_view.cluster_store.app(*id);
            let name = app.map_or_else(|| id.to_string(), |app| app.name.to_string());
            [("app", name)].into_iter().chain(node.iter().cloned()).collect()
        };
        let mut families = Families::default();
        let apps = self.apps.all();
        add_apps(&mut families, &apps.iter().map(|(id, app)| (app_labels(id), &**app)).collect::<Vec<_>>());
        families.gauges(
            "skein_edge_queue_waiting",
            "Requests that wait until a Machine has room or has started.",
            [(node.clone(), waiting as f64)],
        );
        self.add_connection_errors(&mut families, &node);
        self.add_edge_counters(&mut families, &node, hints);
        let machines = local.load();
        let machines = machines
            .values()
            .map(|machine| (with_label(&app_labels(&machine.app), "instance", &machine.id), &**machine));
        add_machines(&mut families, &machines.collect::<Vec<_>>());
        families
    }

    /// Adds the counters of connections that ended before their first request.
    fn add_connection_errors(&self, families: &mut Families, node: &Labels) {
        let mut errors: BTreeMap<(usize, Box<str>), u64> =
            (0..HANDSHAKE_ERRORS.len()).map(|code| ((code, Box::default()), 0)).collect();
        for ((code, server_name), count) in self.tls.0.all().iter() {
            // At their own addresses, several apps can be asked for the same name.
            let name = server_name.as_ref().map(|server_name| server_name.name.as_str());
            *errors.entry((*code, name.unwrap_or_default().into())).or_default() += read(count);
        }
        families.counters(
            "fly_edge_tls_handshake_errors",
            "TLS handshakes that failed.",
            errors.iter().map(|((code, server_name), count)| {
                let labels = with_label(node, "code", &HANDSHAKE_ERRORS[*code]);
                // Prometheus treats an absent label and an empty one as the same.
                let is_named = !server_name.is_empty();
                (if is_named { with_label(&labels, "servername", server_name) } else { labels }, *count)
            }),
        );
        families.counters(
            "skein_edge_proxy_header_errors",
            "Load balancers' connections closed because of an invalid or incomplete PROXY header.",
            ProxyHeaderError::ALL.map(|error| {
                let labels = with_label(&with_label(node, "code", &error.code()), "reason", &error.reason());
                (labels, read(self.proxy_header_errors.counter(error)))
            }),
        );
    }

    /// Adds the counters that belong to no app.
    fn add_edge_counters(&self, families: &mut Families, node: &Labels, hints: &AtomicU64) {
        for (name, help, counter) in [
            ("skein_edge_tls_resumed_count", "TLS handshakes that resumed a session.", &self.resumed),
            (
                "skein_edge_closed_at_once_count",
                "Connections closed at once, because no service has the port, or because the edge has too many \
                 connections or too few file descriptors.",
                &self.closed_at_once,
            ),
            ("skein_edge_malformed_count", "Connections ended by malformed HTTP.", &self.malformed),
            ("skein_edge_slow_count", "Connections of slow clients that were cut off.", &self.slow),
            ("skein_edge_retries_count", "Attempts after a failure or refusal.", &self.retries),
            (
                "skein_edge_cut_off_count",
                "Responses that ended before the client had received them completely.",
                &self.incomplete_responses,
            ),
            (
                "skein_edge_idle_count",
                "Requests and connections that were ended by the idle_timeout of their port.",
                &self.idle,
            ),
            (
                "skein_edge_unretried_count",
                "Requests that were not tried again because the app's budget for retries was spent.",
                &self.retry_budget_spent,
            ),
            (
                "skein_edge_hints_count",
                "Hints that a Machine of this node has room, sent to an edge where a request was waiting.",
                hints,
            ),
            (
                "skein_edge_relayed_count",
                "Attempts that were relayed by another node because the direct link was down.",
                &self.relayed,
            ),
            ("skein_edge_replays_count", "Replays that were followed.", &self.replays),
            (
                "skein_edge_unfollowed_replays_count",
                "Instructions to replay that were not followed.",
                &self.replays_not_followed,
            ),
            (
                "skein_edge_replay_fallbacks_count",
                "Requests that returned to the Machine that had requested a replay, because the replay \
                 failed.",
                &self.fallbacks,
            ),
            (
                "skein_edge_preferred_missed_count",
                "Requests whose preferred Machine was not available.",
                &self.preferred_missed,
            ),
            (
                "skein_edge_starts_wanted_count",
                "Requests that needed a Machine to be started.",
                &self.starts_wanted,
            ),
        ] {
            families.counters(name, help, [(node.clone(), read(counter))]);
        }
    }
}

/// Adds the metrics of each app's clients at this edge.
fn add_apps(families: &mut Families, apps: &[(Labels, &AppCounters)]) {
    let each = |counter: fn(&AppCounters) -> &AtomicU64| {
        apps.iter().map(move |(labels, app)| (labels.clone(), read(counter(app))))
    };
    let responses: Vec<_> =
        apps.iter().flat_map(|(labels, app)| histograms(labels, "status", &app.responses)).collect();
    families.counters(
        "fly_edge_http_responses_count",
        "Responses to clients.",
        responses.iter().map(|(labels, durations)| (labels.clone(), durations.count())),
    );
    families.histograms(
        "fly_edge_http_response_time_seconds",
        "Time from a request's head to the end of its response.",
        responses,
    );
    families.histograms(
        "skein_edge_queue_wait_seconds",
        "Time that requests spent in the queue, with or without success.",
        apps.iter().map(|(labels, app)| (labels.clone(), &app.queued)),
    );
    families.histograms(
        "fly_edge_tls_handshake_time_seconds",
        "Duration of successful TLS handshakes.",
        apps.iter().flat_map(|(labels, app)| histograms(labels, "version", &app.handshakes)),
    );
    let name = "fly_edge_tcp_connects_count";
    families.counters(name, "Connections that clients opened.", each(|app| &app.connects));
    let name = "fly_edge_tcp_disconnects_count";
    families.counters(name, "Connections of clients that ended.", each(|app| &app.disconnects));
    families.counters("fly_edge_data_in", "Bytes from clients.", each(|app| &app.data_in));
    families.counters("fly_edge_data_out", "Bytes to clients.", each(|app| &app.data_out));
}

/// Adds the metrics of the traffic between this node's proxy and its Machines, and the state of the Machines.
fn add_machines(families: &mut Families, machines: &[(Labels, &LocalMachine)]) {
    let counter = |value: fn(&LocalMachine) -> u64| {
        machines.iter().map(move |(labels, machine)| (labels.clone(), value(machine)))
    };
    let gauge = |value: fn(&LocalMachine) -> Option<f64>| {
        machines.iter().filter_map(move |(labels, machine)| Some((labels.clone(), value(machine)?)))
    };
    families.gauges(
        "fly_app_concurrency",
        "Requests or connections in flight at a Machine.",
        gauge(|machine| Some(machine.slots.iter().map(|slots| slots.in_flight()).sum::<u32>().into())),
    );
    let responses: Vec<_> = machines
        .iter()
        .flat_map(|(labels, machine)| histograms(labels, "status", &machine.counters.responses))
        .collect();
    families.counters(
        "fly_app_http_responses_count",
        "Responses of a Machine.",
        responses.iter().map(|(labels, durations)| (labels.clone(), durations.count())),
    );
    families.histograms(
        "fly_app_http_response_time_seconds",
        "Time from a request to the end of a Machine's response.",
        responses,
    );
    families.histograms(
        "fly_app_connect_time_seconds",
        "Time that it took to connect to a Machine.",
        machines.iter().map(|(labels, machine)| (labels.clone(), &machine.counters.connects)),
    );
    let name = "fly_app_tcp_connects_count";
    families.counters(
        name,
        "Connections to a Machine.",
        counter(|machine| machine.counters.connects.count()),
    );
    families.counters(
        "fly_app_tcp_disconnects_count",
        "Connections to a Machine that ended.",
        counter(|machine| read(&machine.counters.disconnects)),
    );
    families.gauges(
        "fly_instance_up",
        "1 while a Machine runs, otherwise 0.",
        gauge(|machine| Some(f64::from(u8::from(machine.state == MachineState::Started)))),
    );
    families.gauges(
        "fly_instance_exit_code",
        "Exit code of a Machine's process that ended last.",
        gauge(|machine| machine.last_exit.map(|exit| exit.code as f64)),
    );
    families.gauges(
        "fly_instance_exit_oom",
        "1 if the kernel killed a Machine's last process because memory ran out, otherwise 0.",
        gauge(|machine| machine.last_exit.map(|exit| f64::from(u8::from(exit.is_out_of_memory)))),
    );
}
