//! Creates the configuration of Machines from a `fly.toml`, in the same way as flyctl does (`ToMachineConfig`
//! in the package `appconfig` of `superfly/flyctl`).

mod service;

use std::collections::BTreeMap;

use fly_toml::{AppConfig, VmSection, split_words};
use skein_model::machine::{
    Guest, Init, MachineConfig, PROCESS_GROUP_KEY, Restart, RestartPolicy, StopConfig,
};

/// The configuration of the Machines of a process group; `None` when the file has no such group. `image` is
/// empty when the file names none.
pub fn machine_config(file: &AppConfig, group: &str) -> Option<MachineConfig> {
    if !file.groups().contains(&group) {
        return None;
    }
    Some(MachineConfig {
        image: file.build.image.clone().unwrap_or_default(),
        env: environment(file, group),
        init: init(file, group),
        guest: guest(file, group),
        metadata: BTreeMap::from([
            ("fly_platform_version".to_owned(), "v2".to_owned()),
            (PROCESS_GROUP_KEY.to_owned(), group.to_owned()),
        ]),
        services: service::services(file, group),
        checks: service::checks(file, group),
        restart: restart(file, group),
        stop_config: stop_config(file),
        ..MachineConfig::default()
    })
}

fn environment(file: &AppConfig, group: &str) -> BTreeMap<String, String> {
    let mut env = file.env.clone();
    env.insert("FLY_PROCESS_GROUP".into(), group.to_owned());
    if let Some(region) = &file.primary_region {
        env.insert("PRIMARY_REGION".into(), region.clone());
    }
    env
}

fn init(file: &AppConfig, group: &str) -> Init {
    let line = file.processes.get(group).map(String::as_str).unwrap_or_default();
    // An invalid command line is reported when the file is read.
    let words = split_words(line).unwrap_or_default();
    Init {
        exec: file.experimental.exec.clone(),
        entrypoint: file.experimental.entrypoint.clone(),
        cmd: if words.is_empty() { file.experimental.cmd.clone() } else { words },
        rest: file
            .kept
            .get_key_value("swap_size_mb")
            .map(|(key, size)| (key.clone(), size.clone()))
            .into_iter()
            .collect(),
    }
}

/// The last `[[vm]]` section that names the process group, otherwise the first one that names no group.
fn vm_section<'a>(file: &'a AppConfig, group: &str) -> Option<&'a VmSection> {
    let named = file.vm.iter().rfind(|vm| vm.processes.iter().any(|name| name == group));
    named.or_else(|| file.vm.iter().find(|vm| vm.processes.is_empty()))
}

/// The size of a process group without the defaults for what the file leaves out, which must not become limits.
pub fn stated_guest(file: &AppConfig, group: &str) -> Option<Guest> {
    let section = vm_section(file, group)?;
    let guest = guest(file, group)?;
    Some(if section.size.is_some() {
        guest
    } else {
        Guest { cpus: section.cpus, memory_mb: section.memory_mb, ..guest }
    })
}

fn guest(file: &AppConfig, group: &str) -> Option<Guest> {
    let section = vm_section(file, group)?;
    let preset = section.preset();
    let mut rest = BTreeMap::new();
    if let Some(host) = file.kept.get("host_dedication_id") {
        rest.insert("host_dedication_id".to_owned(), host.clone());
    }
    if let Some(kind) = preset.and_then(|preset| preset.gpu_kind) {
        rest.extend([("gpu_kind".to_owned(), kind.into()), ("gpus".to_owned(), 1.into())]);
    }
    // Values of the section take precedence over the preset and over the top level of the file.
    rest.extend(section.kept.clone());
    Some(Guest {
        cpu_kind: section.cpu_kind.clone().or_else(|| preset.map(|preset| preset.cpu_kind.to_owned())),
        cpus: section.cpus.or_else(|| preset.map(|preset| preset.cpus)),
        memory_mb: section.memory_mb.or_else(|| preset.map(|preset| preset.memory_mb)),
        rest,
    })
}

fn restart(file: &AppConfig, group: &str) -> Restart {
    let Some(section) = file.restart.iter().rfind(|section| file.applies_to(&section.processes, group))
    else {
        return Restart::default();
    };
    let policy = match section.policy.as_str() {
        "always" => RestartPolicy::Always,
        "never" => RestartPolicy::No,
        _ => RestartPolicy::OnFailure,
    };
    Restart { policy: Some(policy), max_retries: section.retries, ..Restart::default() }
}

fn stop_config(file: &AppConfig) -> Option<StopConfig> {
    let config = StopConfig { signal: file.kill_signal.clone(), timeout: file.kill_timeout };
    (config != StopConfig::default()).then_some(config)
}
