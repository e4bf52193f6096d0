//! The process groups of an app, and the sections that apply to each.

use serde_json::Value;

use crate::model::{AppConfig, VmSection};
use crate::sizes::{Preset, amount, preset};

/// The process group of an app whose file has no `[processes]`.
const DEFAULT_GROUP: &str = "app";

/// A volume that each Machine of a process group has for itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The name of the volume.
    pub source: String,
    /// The path in the Machine.
    pub destination: String,
    /// The size of a new volume in gigabytes, if the file specifies one.
    pub size_gb: Option<u32>,
    /// How many days the snapshots of a new volume are kept, if the file specifies it.
    pub snapshot_retention_days: Option<u32>,
}

impl AppConfig {
    /// The names of the process groups, sorted; `app` alone when the file has no `[processes]`.
    pub fn groups(&self) -> Vec<&str> {
        if self.processes.is_empty() {
            return vec![DEFAULT_GROUP];
        }
        self.processes.keys().map(String::as_str).collect()
    }

    /// The process group of sections that name none: `app` if there is such a group, otherwise the first by
    /// name.
    pub fn default_group(&self) -> &str {
        match self.processes.keys().next() {
            Some(first) if !self.processes.contains_key(DEFAULT_GROUP) => first,
            Some(_) | None => DEFAULT_GROUP,
        }
    }

    /// Whether a section with these `processes` applies to a process group. An empty list means the default group,
    /// except in `[[vm]]`, which has its own rule.
    pub fn applies_to(&self, processes: &[String], group: &str) -> bool {
        if processes.is_empty() {
            group == self.default_group()
        } else {
            processes.iter().any(|name| name == group)
        }
    }

    /// The tables of a kept section that may be one table or a list, such as `files`.
    pub fn tables(&self, section: &str) -> &[Value] {
        tables(self.kept.get(section))
    }

    /// The `machine_checks` of the file and of a process group's services.
    pub fn machine_checks(&self, group: &str) -> Vec<&Value> {
        let http = self.http_service.iter().map(|service| (&service.settings.processes, &service.kept));
        let services =
            http.chain(self.services.iter().map(|service| (&service.settings.processes, &service.kept)));
        let own = services.filter(|(processes, _)| self.applies_to(processes, group)).map(|(_, kept)| kept);
        own.chain([&self.kept]).flat_map(|kept| tables(kept.get("machine_checks"))).collect()
    }

    /// The volumes of each Machine of a process group, from `[[mounts]]`.
    pub fn mounts(&self, group: &str) -> Vec<Mount> {
        let sections = self.kept.get("mounts").and_then(Value::as_array).into_iter().flatten();
        let mount = |section: &Value| {
            let text = |key: &str| section.get(key).and_then(Value::as_str).map(str::to_owned);
            let names = section.get("processes").and_then(Value::as_array).into_iter().flatten();
            let processes: Vec<String> = names.filter_map(Value::as_str).map(str::to_owned).collect();
            // In gigabytes of 1000³ bytes.
            let size = text("initial_size").and_then(|size| amount(&size, 1000, 3));
            let retention = section.get("snapshot_retention").and_then(Value::as_f64);
            let mount = Mount {
                source: text("source")?,
                destination: text("destination")?,
                size_gb: size.map(|gb| gb as u32),
                snapshot_retention_days: retention.map(|days| days as u32),
            };
            self.applies_to(&processes, group).then_some(mount)
        };
        sections.filter_map(mount).collect()
    }
}

fn tables(value: Option<&Value>) -> &[Value] {
    value.map_or(&[], |value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice))
}

impl VmSection {
    /// The preset whose values replace those that the section leaves out. As in flyctl, a section without
    /// `size` has `shared-cpu-1x`, or `performance-8x` with a GPU.
    pub fn preset(&self) -> Option<Preset> {
        let has_gpu = self.kept.get("gpu_kind").is_some_and(|kind| kind != "");
        preset(self.size.as_deref().unwrap_or(if has_gpu { "performance-8x" } else { "shared-cpu-1x" }))
    }
}
