//! Autostop and autostart: decides which Machines stop, which are started, which node decides, and when a
//! request waits for a start.
//!
//! The functions here only decide, from one cluster view. Timers, requests to other nodes and the
//! Machines themselves are elsewhere. An edge decides for each request whether it needs another Machine
//! ([`wake`]), and reports its demand to the node that decides for the app in a region ([`decider`]). That
//! node starts as many Machines as the load needs ([`start`]) and periodically stops the excess ([`stop`]). A
//! Machine's own node makes the final decision to stop it ([`stop::check_stop`]).
//!
//! Source: `launch/autostop-autostart` and `reference/fly-proxy-autostop-autostart` of `superfly/docs`.

use skein_model::cluster_view::{ClusterView, MachineView};
use skein_model::machine::{Autostop, MachineConfig, Service};
use skein_model::region::RegionCode;
use skein_model::service::PublicPort;

pub mod decider;
pub mod start;
pub mod stop;
pub mod wake;

/// The environment variable in a Machine's configuration that names the app's primary region.
pub const PRIMARY_REGION: &str = "PRIMARY_REGION";

/// How an idle Machine is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IdleAction {
    /// The process is ended.
    Stop,
    /// The process and its memory are kept, where the node supports that.
    Suspend,
}

/// How the Machine is stopped when it is idle; `None` when autostop never stops it.
///
/// A single service with `off` or without the setting keeps the Machine running, regardless of the settings
/// of the other services ("If `off`, Fly Proxy will never stop Machines"). The Machine is suspended only if
/// all its services have `suspend`.
pub fn idle_action(config: &MachineConfig) -> Option<IdleAction> {
    let mut actions = config.services.iter().map(|service| match service.autostop {
        Some(Autostop::Stop) => Some(IdleAction::Stop),
        Some(Autostop::Suspend) => Some(IdleAction::Suspend),
        Some(Autostop::Off) | None => None,
    });
    actions.next()?.and_then(|first| actions.try_fold(first, |action, next| Some(action.min(next?))))
}

/// The minimum number of Machines that keep running in `region`: `min_machines_running` in the primary region
/// and 0 in others ("It has no effect on other regions"). If the configuration names no primary region, the
/// minimum applies to every region.
pub fn min_running(config: &MachineConfig, region: RegionCode) -> u32 {
    let is_other_region = config
        .env
        .get(PRIMARY_REGION)
        .and_then(|primary| primary.parse::<RegionCode>().ok())
        .is_some_and(|primary| primary != region);
    let minimum = config.services.iter().filter_map(|service| service.min_machines_running).max();
    if is_other_region { 0 } else { minimum.unwrap_or(0) }
}

/// Whether traffic on this public port may start the Machine.
pub fn starts_on(config: &MachineConfig, port: impl Into<PublicPort>) -> bool {
    config.service(port.into()).is_some_and(|(_, service, _)| service.starts_on_traffic())
}

/// Whether traffic on at least one port may start the Machine.
pub fn can_autostart(config: &MachineConfig) -> bool {
    config.services.iter().any(Service::starts_on_traffic)
}

/// Whether the Machine's node can start or stop it now: the node is alive and not draining.
fn node_can_act(machine: &MachineView, cluster_view: &ClusterView) -> bool {
    cluster_view.nodes.get(&machine.node).is_some_and(|node| node.alive && !node.record.draining)
}

#[cfg(test)]
mod tests;
