//! `/metrics`: the metrics of the node's parts, and those of the node as a whole.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use folder_tree::Disk;
use skein_clock as clock;
use skein_cluster::backhaul::{LinkTraffic, PeerReport};
use skein_cluster::certificate_time;
use skein_cluster::identity::expires_at_ms;
use skein_cluster::metrics::Families;
use skein_descriptors as descriptors;
use skein_model::build::Build;
use skein_node::{ApiTask, NodeHandle, policies};
use skein_storage::cluster_store::Outdated;

use crate::ApiState;

/// Returns the node's metrics in the Prometheus text format.
pub(super) async fn metrics(State(state): State<ApiState>) -> Response {
    let mut response = collect(state.node()).await.text().into_response();
    let text = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, text);
    response
}

/// The task that sends the node's metrics to its collectors, if the environment asks for that.
pub(crate) fn export_task(node: &NodeHandle) -> Option<(&'static str, ApiTask)> {
    let exporter = node.events.exporter().clone();
    let interval = exporter.metrics_interval()?;
    let node = node.clone();
    let task = move || -> skein_cluster::BoxFuture<'static, ()> {
        let node = node.clone();
        let exporter = exporter.clone();
        Box::pin(async move {
            loop {
                exporter.send_metrics(&collect(&node).await);
                skein_progress::succeeded();
                tokio::time::sleep(interval).await;
            }
        })
    };
    Some(("export of metrics", Arc::new(task)))
}

async fn collect(node: &NodeHandle) -> Families {
    let restarts = node.actors.metrics().await;
    let usage = node.machines.metrics().await;
    let mut families = Families::default();
    add_process(&mut families, node);
    add_disk(&mut families, node);
    add_versions(&mut families, node);
    add_cluster_state(&mut families, node);
    add_backhaul(&mut families, node);
    add_edges(&mut families, node);
    let parts = [
        node.edge.metrics(),
        usage,
        node.dns.metrics(),
        node.packet_router.metrics(),
        policies::metrics(node.packet_router.denied(), &node.cluster_store.state()),
        node.links.metrics(),
        node.events.metrics(),
        node.receiver.metrics(),
        restarts,
        families,
    ];
    parts.into_iter().collect()
}

fn add_disk(families: &mut Families, node: &NodeHandle) {
    let disk = Disk::at(&node.config.data_dir);
    let of_disk = |of: fn(Disk) -> u64| [(vec![], disk.as_ref().map_or(f64::NAN, |disk| of(*disk) as f64))];
    families.gauges("skein_disk_size_bytes", "Size of the disk of data_dir.", of_disk(|disk| disk.size));
    families.gauges("skein_disk_free_bytes", "Free space on that disk.", of_disk(|disk| disk.free));
    let help = "Free space that only the node's own files and volumes may take.";
    families.gauges("skein_disk_reserve_bytes", help, of_disk(Disk::reserve));
    families.gauges(
        "skein_disk_inodes",
        "Inodes of that disk; 0 if it has no fixed number.",
        of_disk(|disk| disk.inodes),
    );
    families.gauges("skein_disk_free_inodes", "Free inodes of that disk.", of_disk(|disk| disk.free_inodes));
    let facts = node.cluster_store.state();
    let mut sizes = Vec::new();
    let mut shares = Vec::new();
    for (id, used) in node.machines.volume_sizes() {
        let Some(volume) = facts.volume(&id) else { continue };
        let app = facts.app(volume.app).map(|app| app.name.to_string()).unwrap_or_default();
        let labels = vec![("app", app), ("id", id.to_string())];
        let size = (u64::from(volume.size_gb) << 30) as f64;
        sizes.push((labels.clone(), size));
        shares.push((labels, 100.0 * used as f64 / size));
    }
    families.gauges("fly_volume_size_bytes", "The size that a volume was given.", sizes);
    families.gauges(
        "fly_volume_used_pct",
        "Per cent of its size that a volume takes. It can exceed 100.",
        shares,
    );
}

/// The metrics of file descriptors have the names that Prometheus' own client libraries use.
fn add_process(families: &mut Families, node: &NodeHandle) {
    let open_descriptors = descriptors::used().map_or(f64::NAN, |used| used as f64);
    families.gauges("process_open_fds", "Number of open file descriptors.", [(vec![], open_descriptors)]);
    let limit = descriptors::limit() as f64;
    families.gauges("process_max_fds", "Maximum number of open file descriptors.", [(vec![], limit)]);
    let help = "This node's wall clock, in seconds since 1970.";
    families.gauges("skein_time_seconds", help, [(vec![], clock::unix_us() as f64 / 1e6)]);
    let help = "Time that work waited for a thread that handles requests, sampled once a second.";
    families.histograms("skein_edge_thread_delay_seconds", help, [(vec![], &*node.thread_delays)]);
}

/// Each node reports all edges, since a dead one can't report itself.
fn add_edges(families: &mut Families, node: &NodeHandle) {
    let edges = node.edges.current();
    let gauges = edges.all.iter().flat_map(|known| {
        let availability = edges.availability(known.edge.node).unwrap_or_default();
        let problem = known.route.and_then(|route| route.problem());
        let reason =
            known.edge.unready.map(|unready| unready.words()).or(problem).map_or("", |(name, _)| name);
        [("dns", availability.in_dns), ("anycast", availability.announced)].into_iter().filter_map(
            move |(way, yes)| {
                let labels = vec![
                    ("edge", known.name.to_string()),
                    ("by", way.to_owned()),
                    ("reason", reason.to_owned()),
                ];
                Some((labels, f64::from(yes?)))
            },
        )
    });
    let help =
        "1 while DNS or anycast sends clients to an edge, as this node sees it. `reason` names its problem.";
    families.gauges("skein_edge_offered", help, gauges);
}

fn add_versions(families: &mut Families, node: &NodeHandle) {
    let cluster_level = node.cluster_store.state().level();
    let build = Build::from_record(&node.record.borrow().build, cluster_level);
    let labels = vec![
        ("version", build.version.unwrap_or_default()),
        ("format_level", build.format_level.unwrap_or_default().to_string()),
        ("commit", build.commit.unwrap_or_default()),
    ];
    let help = "Always 1. The labels name this node's binary, and the newest format level that it reads.";
    families.gauges("skein_build_info", help, [(labels, 1.0)]);
    let help = "The format level that the cluster uses. It rises when all nodes read a newer one.";
    families.gauges("skein_cluster_format_level", help, [(vec![], f64::from(cluster_level))]);
}

/// Gossip, the cluster store, and the cluster view that is made from them.
fn add_cluster_state(families: &mut Families, node: &NodeHandle) {
    let gossip = node.gossip.counters();
    let skipped = gossip.bad_entries + gossip.unknown_keys + gossip.unknown_versions;
    let help = "Entries of other nodes in gossip that this node could not read.";
    families.counters("skein_gossip_unreadable_entries", help, [(vec![], skipped)]);
    let help = "Bytes of gossip that this node has sent.";
    families.counters("skein_gossip_sent_bytes", help, [(vec![], gossip.sent_bytes)]);
    let help = "Time until the disk had stored a write of the cluster store.";
    families.histograms("skein_registry_sync_seconds", help, [(vec![], node.cluster_store.disk_syncs())]);
    let outdated = node.cluster_store.outdated().filter(|outdated| *outdated != Outdated::Starting);
    let help = "1 while this node can't trust its cluster store: it is behind, cut off, restored or differs from the leader's.";
    families.gauges("skein_registry_outdated", help, [(vec![], f64::from(outdated.is_some()))]);
    let help =
        "1 while this node and the leader have different facts after the same entry of the cluster store.";
    let has_diverged = matches!(outdated, Some(Outdated::Diverged(_)));
    families.gauges("skein_registry_diverged", help, [(vec![], f64::from(has_diverged))]);
    let help = "Time since this node was last known to have all changes of the cluster store.";
    let age = node.cluster_store.current_ago().map(|ago| (vec![], ago.as_secs_f64()));
    families.gauges("skein_registry_age_seconds", help, age);
    let plan = node.cluster_store.state().backup_plan().cloned();
    let help = "1 while the last backup of the cluster has failed or has gaps, or the next one is overdue.";
    let has_trouble = plan.is_some_and(|plan| skein_backups::trouble(&plan, clock::unix_ms()).is_some());
    families.gauges("skein_backup_failing", help, [(vec![], f64::from(has_trouble))]);
    let is_stale = node.publish_status.is_stale(clock::monotonic_ms());
    let help = "1 while the update of this node's view of the cluster is stuck.";
    families.gauges("skein_view_stale", help, [(vec![], f64::from(is_stale))]);
    let help = "Changes that this node could not apply to its view of the cluster.";
    families.counters("skein_view_skipped_changes", help, [(vec![], node.publish_status.left_out())]);
}

fn add_links(families: &mut Families, node: &NodeHandle) {
    let facts = node.cluster_store.state();
    let with_labels =
        |peer: PeerReport| Some((vec![("peer", facts.node(peer.node)?.name.to_string())], peer));
    let peers: Vec<_> = node.peers.report().into_iter().filter_map(with_labels).collect();
    let answering = peers.iter().filter(|(_, peer)| peer.measured && !peer.suspect);
    let rtts = answering.map(|(labels, peer)| (labels.clone(), peer.rtt.as_secs_f64()));
    families.gauges("skein_backhaul_rtt_seconds", "The round trip to a node that answers.", rtts);
    let refused = peers.iter().map(|(labels, peer)| (labels.clone(), peer.refused_requests));
    let help = "Requests that were refused because the link to a node was full.";
    families.counters("skein_backhaul_refused_requests", help, refused);
    let mut counter = |name, help, read: fn(LinkTraffic) -> u64| {
        let samples = peers
            .iter()
            .map(|(labels, peer)| (labels.clone(), node.backhaul.traffic(peer.node).map_or(0, read)));
        families.counters(name, help, samples);
    };
    counter("skein_backhaul_sent_packets", "Packets sent on the connection to a node.", |link| {
        link.sent_packets
    });
    counter("skein_backhaul_lost_packets", "Packets lost on their way to a node.", |link| link.lost_packets);
    counter("skein_backhaul_sent_bytes", "Bytes sent on the connection to a node.", |link| link.sent_bytes);
    counter("skein_backhaul_received_bytes", "Bytes received on the connection to a node.", |link| {
        link.received_bytes
    });
}

fn add_backhaul(families: &mut Families, node: &NodeHandle) {
    add_links(families, node);
    let counts = node.backhaul.counts();
    let help =
        "Backhaul connections that were refused: from removed nodes, copies of this node, or other clusters.";
    families.counters("skein_backhaul_refused_connections", help, [(vec![], counts.refused_connections)]);
    let help = "Attempts to connect to another node that failed.";
    families.counters("skein_backhaul_failed_dials", help, [(vec![], counts.failed_dials)]);
    let ends_ms =
        [node.identity.authority_certificate(), node.identity.certificate()].map(|der| expires_at_ms(&der));
    let remaining =
        ends_ms.into_iter().flatten().min().map(|end_ms| {
            (vec![], (end_ms as f64 - certificate_time::node_certificate_time_ms() as f64) / 1e3)
        });
    let help = "Time until this node's certificate or the cluster's CA expires.";
    families.gauges("skein_node_certificate_expires_seconds", help, remaining);
}
