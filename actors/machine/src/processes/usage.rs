//! What the processes of a Machine use, from `/proc`.

use std::collections::{BTreeMap, BTreeSet};

use procfs::process::{Process, Stat};
use procfs::{page_size, ticks_per_second};

use super::traffic::{Counts, Traffic, counts_of};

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
    pub(crate) devices: BTreeMap<String, Counts>,
}

/// The traffic of each run, by the id and the start time of its machine-init.
pub(crate) type TrafficOfRuns = BTreeMap<(i32, u64), Traffic>;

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

    /// Forgets the runs that have ended.
    pub(crate) fn retain_running(&self, runs: &mut TrafficOfRuns) {
        let running = BTreeSet::from_iter(self.0.values().flatten().map(|stat| (stat.pid, stat.starttime)));
        runs.retain(|run, _| running.contains(run));
    }

    /// The usage below a machine-init, which is the parent of all orphans of its Machine. `runs` is `None` for a Machine
    /// without a network of its own. Blocks.
    pub(crate) fn take_usage(&mut self, init: i32, runs: Option<&mut TrafficOfRuns>) -> Option<Usage> {
        let init = Process::new(init).and_then(|process| process.stat()).ok()?;
        let run = (init.pid, init.starttime);
        let is_adopted = u32::try_from(init.ppid) != Ok(std::process::id());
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
        if let Some(runs) = runs
            && let Some(Ok(devices)) = first_process.map(|pid| Process::new(pid)?.dev_status())
        {
            let devices = BTreeMap::from_iter(devices).into_iter();
            usage.devices = devices.map(|(name, device)| (name, counts_of(&device))).collect();
            let first = || if is_adopted { Traffic::adopted(&usage.devices) } else { Traffic::default() };
            runs.entry(run).or_insert_with(first).merge(&mut usage.devices);
        }
        Some(usage)
    }
}

fn proportional_bytes(pid: i32) -> Option<u64> {
    let rollup = Process::new(pid).ok()?.smaps_rollup().ok()?;
    rollup.memory_map_rollup.iter().next()?.extension.map.get("Pss").copied()
}
