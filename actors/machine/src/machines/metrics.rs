//! The processor, memory and network of each Machine, under the names of
//! [the platform's metrics](https://fly.io/docs/monitoring/metrics/).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use skein_clock as clock;
use skein_cluster::Upstream;
use skein_cluster::metrics::{Families, Labels};
use skein_model::MachineId;
use tokio::task::spawn_blocking;

use super::handle::Machines;
use crate::processes::traffic::COUNTERS;
use crate::processes::usage::{ProcessTree, TrafficOfRuns, Usage};
use crate::state::table::Entry;

/// How long a reading is reused, since it goes through all processes of the host.
const MAX_AGE_MS: u64 = 2_000;
const READ_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// A Machine whose process runs.
struct Measured {
    labels: Labels,
    usage: Usage,
    memory_bytes: u64,
    cpus: u32,
}

impl Machines {
    pub async fn metrics(&self) -> Families {
        // A process that waits for a FUSE daemon can hold up the readers of its files in `/proc`.
        tokio::time::timeout(READ_TIMEOUT, self.recent_metrics()).await.unwrap_or_else(|_| {
            tracing::warn!("the usage of Machines can't be read in time");
            Families::default()
        })
    }

    /// The lock lasts as long as the measurement, so that at most one thread waits for it.
    async fn recent_metrics(&self) -> Families {
        let mut measurements = Arc::clone(&self.shared.usage).lock_owned().await;
        let now_ms = clock::monotonic_ms();
        if let Some((_, families)) =
            measurements.last.as_ref().filter(|(at_ms, _)| now_ms - at_ms < MAX_AGE_MS)
        {
            return families.clone();
        }
        let this = self.clone();
        let measure = move || {
            let families = report(&this.measure_all(&mut measurements.traffic));
            measurements.last = Some((now_ms, families.clone()));
            families
        };
        spawn_blocking(measure).await.unwrap_or_else(|error| {
            tracing::error!(%error, "the usage of Machines can't be read");
            Families::default()
        })
    }

    fn measure_all(&self, traffic: &mut TrafficOfRuns) -> Vec<Measured> {
        let mut tree = None;
        let entries = self.shared.table.entries();
        entries.iter().filter_map(|(id, entry)| self.measure(*id, entry, &mut tree, traffic)).collect()
    }

    fn measure(
        &self,
        id: MachineId,
        entry: &Entry,
        tree: &mut Option<ProcessTree>,
        traffic: &mut TrafficOfRuns,
    ) -> Option<Measured> {
        let init = Some(entry.init_pid.load(Ordering::Relaxed)).filter(|pid| *pid > 0)?;
        let has_network = matches!(self.shared.table.local(id)?.upstream, Upstream::Inside(..));
        let tree = tree.get_or_insert_with(|| {
            let tree = ProcessTree::read();
            tree.retain_running(traffic);
            tree
        });
        let usage = tree.take_usage(init, has_network.then_some(traffic))?;

        let view = Arc::clone(&entry.view.borrow());
        let node = &self.shared.config;
        let limits = node.sizes.limits(&view.stored.config);
        let guest = view.stored.config.guest.as_ref();
        let size = |limit: Option<u32>, stated: Option<u32>, default| {
            limit.or(stated.filter(|size| *size > 0)).unwrap_or(default)
        };
        Some(Measured {
            labels: vec![
                ("app", view.stored.app_name.to_string()),
                ("region", node.region.to_string()),
                ("host", node.node_name.to_string()),
                ("instance", id.to_string()),
            ],
            usage,
            memory_bytes: u64::from(size(limits.memory_mb, guest.and_then(|guest| guest.memory_mb), 256))
                << 20,
            cpus: size(limits.cpus, guest.and_then(|guest| guest.cpus), 1),
        })
    }
}

fn with(labels: &Labels, more: &[(&'static str, &str)]) -> Labels {
    labels.iter().cloned().chain(more.iter().map(|(name, value)| (*name, (*value).to_owned()))).collect()
}

fn report(machines: &[Measured]) -> Families {
    let mut families = Families::default();
    let times = machines.iter().flat_map(|Measured { labels, usage, cpus, .. }| {
        let idle_cs =
            ((usage.age_s * 100.0) as u64 * u64::from(*cpus)).saturating_sub(usage.user_cs + usage.system_cs);
        let modes = [("user", usage.user_cs), ("system", usage.system_cs), ("idle", idle_cs)];
        modes.map(|(mode, time)| (with(labels, &[("cpu_id", "0"), ("mode", mode)]), time))
    });
    families.counters("fly_instance_cpu", "Time of all processors of a Machine, in centiseconds.", times);
    let total = machines.iter().map(|machine| (machine.labels.clone(), machine.memory_bytes as f64));
    families.gauges("fly_instance_memory_mem_total", "The memory that a Machine was given, in bytes.", total);
    for name in ["fly_instance_memory_mem_available", "fly_instance_memory_mem_free"] {
        let left = |machine: &Measured| {
            (machine.labels.clone(), machine.memory_bytes.saturating_sub(machine.usage.memory_bytes) as f64)
        };
        families.gauges(
            name,
            "The part of that memory which its processes do not use.",
            machines.iter().map(left),
        );
    }
    let used = machines.iter().map(|machine| (machine.labels.clone(), machine.usage.memory_bytes as f64));
    families.gauges(
        "skein_instance_memory_used_bytes",
        "The memory of a Machine's processes. Without a limit it can exceed the size.",
        used,
    );
    for (index, (name, help)) in COUNTERS.into_iter().enumerate() {
        let samples = machines.iter().flat_map(|Measured { labels, usage, .. }| {
            usage
                .devices
                .iter()
                .map(move |(device, counts)| (with(labels, &[("device", device)]), counts[index]))
        });
        families.counters(&format!("fly_instance_net_{name}"), help, samples);
    }
    families
}
