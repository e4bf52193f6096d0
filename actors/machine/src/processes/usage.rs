//! What the processes of a Machine use, from `/proc`.

use std::collections::BTreeMap;

use procfs::net::DeviceStatus;
use procfs::process::{Process, Stat};
use procfs::{page_size, ticks_per_second};

#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// In centiseconds, including processes that have ended.
    pub(crate) user_cs: u64,
    pub(crate) system_cs: u64,
    /// A page that several processes share counts for each in proportion.
    pub(crate) memory_bytes: u64,
    /// The seconds since machine-init started.
    pub(crate) age_s: f64,
    /// Empty for a Machine without a network of its own.
    pub(crate) devices: Vec<DeviceStatus>,
}

/// All processes of the host at one moment, by their parents.
pub(crate) struct ProcessTree(BTreeMap<i32, Vec<Stat>>);

impl ProcessTree {
    /// Blocks.
    pub(crate) fn read() -> Self {
        let mut children: BTreeMap<i32, Vec<Stat>> = BTreeMap::new();
        // A process that ends in the meantime can't be read.
        for stat in procfs::process::all_processes()
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|process| process.stat().ok())
        {
            children.entry(stat.ppid).or_default().push(stat);
        }
        Self(children)
    }

    /// The usage below a machine-init, which is the parent of all orphans of its Machine. Blocks.
    pub(crate) fn take_usage(&mut self, init: i32, has_network: bool) -> Option<Usage> {
        let init = Process::new(init).and_then(|process| process.stat()).ok()?;
        let centiseconds = |ticks: u64| ticks * 100 / ticks_per_second();
        let uptime = <procfs::Uptime as procfs::Current>::current().ok()?.uptime;
        let mut usage = Usage {
            age_s: (uptime - init.starttime as f64 / ticks_per_second() as f64).max(0.0),
            ..Usage::default()
        };
        let mut open = vec![init];
        let mut first_process = None;
        while let Some(stat) = open.pop() {
            usage.user_cs += centiseconds(stat.utime.saturating_add_signed(stat.cutime));
            usage.system_cs += centiseconds(stat.stime.saturating_add_signed(stat.cstime));
            // The processes of machine-init are the node's, and no memory of the Machine.
            if stat.comm != "machine-init" {
                usage.memory_bytes += proportional_bytes(stat.pid).unwrap_or(stat.rss * page_size());
                first_process.get_or_insert(stat.pid);
            }
            open.extend(self.0.remove(&stat.pid).unwrap_or_default());
        }
        if has_network && let Some(Ok(devices)) = first_process.map(|pid| Process::new(pid)?.dev_status()) {
            usage.devices = BTreeMap::from_iter(devices).into_values().collect();
        }
        Some(usage)
    }
}

fn proportional_bytes(pid: i32) -> Option<u64> {
    let rollup = Process::new(pid).ok()?.smaps_rollup().ok()?;
    rollup.memory_map_rollup.iter().next()?.extension.map.get("Pss").copied()
}
