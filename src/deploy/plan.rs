//! Plans a deploy: pure functions of the file and the current state of the app.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use fly_toml::{Addresses, AppConfig};
use skein_api_types::address_check;
use skein_api_types::ips::{self, IpJson};
use skein_app_config::machine_config;
use skein_model::facts::AddressKind;
use skein_model::machine::{EXTERNAL_KEY, Init, MachineConfig};
use skein_model::service::HandlerChain;
use skein_model::{NodeName, ProcessGroup, RegionCode};

use skein_releases::Role;
use skein_releases::plan::Step;

use super::project::Project;

/// The kinds of addresses at which the Internet reaches an app.
pub(super) const PUBLIC_KINDS: [&str; 3] = ["v4", "v6", "shared_v4"];
/// The `PORT` of a Procfile's command without a service, which is the default of `internal_port`.
const DEFAULT_PORT: u16 = 8080;

/// The configurations of Machines by process group.
pub(super) type Configs = BTreeMap<ProcessGroup, MachineConfig>;

/// Builds the configuration of the Machines in each process group. With `external`, the address of a server that runs
/// already, they have no process.
///
/// # Errors
/// When there is nothing to run, or the API would refuse a configuration.
pub(super) fn configs(
    file: &AppConfig,
    project: &Project,
    external: Option<&str>,
) -> anyhow::Result<Configs> {
    let mut configs = Configs::new();
    for group in file.groups() {
        let mut config = machine_config(file, group).context("invariant: a group has a configuration")?;
        if let Some(address) = external {
            config.metadata.insert(EXTERNAL_KEY.to_owned(), address.to_owned());
            config.init = Init::default();
            config.image = String::new();
        } else if let Some(command) = project.commands.get(group) {
            if config.init.exec.is_empty() && config.init.cmd.is_empty() {
                config.image = String::new();
            }
            config.init = Init { exec: command.clone(), ..Init::default() };
            config.env = project.env.clone().into_iter().chain(config.env).collect();
            if project.procfile_groups.contains(group) {
                let service = config.services.iter().find(|service| service.is_tcp());
                let port = service.map_or(DEFAULT_PORT, |service| service.internal_port);
                config.env.entry("PORT".to_owned()).or_insert_with(|| port.to_string());
            }
            if let Some(signal) = &project.stop_signal {
                config.stop_config.get_or_insert_default().signal = Some(signal.clone());
            }
        }
        // The API makes the same check, but only after the app was created.
        skein_machine::validate::check_config(&config).with_context(|| format!("process group {group}"))?;
        configs.insert(group.parse()?, config);
    }
    Ok(configs)
}

/// The kinds of addresses that a deploy allocates. Only the first one makes an app public.
pub(super) fn new_addresses(
    configs: &Configs,
    existing: &[IpJson],
    wanted: Addresses,
    is_first_deploy: bool,
) -> Vec<&'static str> {
    let mut kinds = match wanted {
        Addresses::Public if is_first_deploy => addresses_to_allocate(configs.values(), existing),
        Addresses::Both if is_first_deploy => {
            let public = Vec::from_iter(existing.iter().filter(|ip| ip.kind != ips::PRIVATE).cloned());
            addresses_to_allocate(configs.values(), &public)
        }
        Addresses::Public | Addresses::Both | Addresses::Private => Vec::new(),
    };
    if wanted != Addresses::Public {
        kinds.extend(private_addresses(configs.values(), existing));
    }
    kinds
}

/// The kinds of public addresses that an app's services need.
pub(super) fn addresses_to_allocate<'a>(
    configs: impl Iterator<Item = &'a MachineConfig> + Clone,
    existing: &[IpJson],
) -> Vec<&'static str> {
    let is_missing = |kind: &str| !existing.iter().any(|ip| ip.kind == kind);
    // The app was made private before its first deploy.
    if !is_missing(ips::PRIVATE) {
        return Vec::new();
    }
    let ports = || configs.clone().flat_map(|config| &config.services).flat_map(|service| &service.ports);
    let serves = |number: u16, chain: HandlerChain| {
        ports().any(|port| {
            port.range().contains(&number) && HandlerChain::parse(&port.handlers).as_ref() == Ok(&chain)
        })
    };
    let http = serves(80, HandlerChain::Http) || serves(443, HandlerChain::TlsHttp);
    let mut kinds = Vec::new();
    if ports().next().is_some() && is_missing("v6") {
        kinds.push("v6");
    }
    if http && is_missing("shared_v4") {
        kinds.push("shared_v4");
    }
    if has_udp_ports(configs) && is_missing("v4") {
        kinds.push("v4");
    }
    kinds
}

/// Whether the UDP services of a public app work over IPv6 only, because the app has no IPv4 address of its own. A
/// datagram names no app, so a shared address serves no UDP.
pub(super) fn is_udp_without_ipv4<'a>(
    configs: impl Iterator<Item = &'a MachineConfig>,
    existing: &[IpJson],
    planned: &[&str],
) -> bool {
    let kinds = || existing.iter().map(|ip| ip.kind.as_str()).chain(planned.iter().copied());
    has_udp_ports(configs) && kinds().any(|kind| kind == "v6") && kinds().all(|kind| kind != "v4")
}

fn has_udp_ports<'a>(configs: impl Iterator<Item = &'a MachineConfig>) -> bool {
    configs.flat_map(|config| &config.services).any(|service| service.is_udp() && !service.ports.is_empty())
}

/// The kinds of addresses that a deploy with `--flycast` allocates.
/// An app without services gets none.
pub(super) fn private_addresses<'a>(
    mut configs: impl Iterator<Item = &'a MachineConfig>,
    existing: &[IpJson],
) -> Vec<&'static str> {
    let has_ports = configs.any(|config| config.services.iter().any(|service| !service.ports.is_empty()));
    if has_ports && !existing.iter().any(|ip| ip.kind == ips::PRIVATE) {
        vec![ips::PRIVATE]
    } else {
        Vec::new()
    }
}

/// Checks the services of an app for Flycast, which carries no UDP. Returns a warning if some of them are left out.
///
/// # Errors
/// When the app has only UDP ports.
pub(super) fn check_flycast<'a>(
    configs: impl Iterator<Item = &'a MachineConfig> + Clone,
) -> anyhow::Result<Option<&'static str>> {
    if !has_udp_ports(configs.clone()) {
        return Ok(None);
    }
    if configs.flat_map(|config| &config.services).all(|service| service.is_udp() || service.ports.is_empty())
    {
        bail!(
            "Flycast carries no UDP, and the app has no other ports; deploy without --flycast and without `addresses` in \
             [skein]. Without [[services.ports]] the app stays private, and Machines reach it by its name in .internal"
        );
    }
    Ok(Some(
        "warning: Flycast carries no UDP; Machines reach the UDP services by the app's name in .internal",
    ))
}

/// Whether any port redirects plain HTTP to HTTPS.
pub(super) fn redirects_to_https<'a>(configs: impl Iterator<Item = &'a MachineConfig>) -> bool {
    configs
        .flat_map(|config| &config.services)
        .flat_map(|service| &service.ports)
        .any(|port| port.force_https)
}

/// Checks that the existing and the planned addresses of the app lead to its ports.
///
/// # Errors
/// When a port can only be a mistake. The message says what to do.
pub(super) fn check_addresses(
    configs: &Configs,
    existing: &[IpJson],
    planned: &[&str],
) -> anyhow::Result<()> {
    let kinds = existing.iter().map(|ip| ip.kind.as_str()).chain(planned.iter().copied());
    let kind = |name| match name {
        "v4" => Some(AddressKind::V4),
        "v6" => Some(AddressKind::V6),
        "shared_v4" => Some(AddressKind::SharedV4),
        // An address kind that this version does not know is not checked.
        _ => None,
    };
    let kinds: Vec<AddressKind> = kinds.filter_map(kind).collect();
    Ok(address_check::check(&kinds, configs.values())?)
}

/// Refuses to create a Machine that `node` may have already, because the Machines of that node are unknown.
///
/// # Errors
/// Unless the user has named other regions than that of the node for all new Machines.
pub(super) fn check_no_duplicates(
    steps: &[Step],
    is_default_region: bool,
    node: &NodeName,
    node_region: RegionCode,
) -> anyhow::Result<()> {
    let is_elsewhere =
        |region: &str| !is_default_region && !region.eq_ignore_ascii_case(node_region.as_str());
    for step in steps {
        if let Step::Create { group, region, role: Role::Member, .. } = step
            && !is_elsewhere(region)
        {
            bail!(
                "{node} does not answer, and may have a Machine of group {group} already; deploy when it is back or \
                 removed, or name other regions than {node_region} with --regions"
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
