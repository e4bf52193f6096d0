//! Finds the regions that the steps of a scenario have removed or left stopped. Apps need not answer there afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use skein_api_client::{CallError, Client};
use skein_model::machine::{MachineEvent, MachineJson, MachineState};
use skein_model::{AppName, RegionCode};

use crate::scenario::Scenario;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Where the nodes and the apps run.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::run) struct Presence {
    nodes: BTreeSet<RegionCode>,
    apps: BTreeSet<(AppName, RegionCode)>,
}

impl Presence {
    /// Only steps remove or stop anything for good, since each fault is healed.
    pub(in crate::run) async fn of(client: &Client, scenario: &Scenario) -> Result<Self, CallError> {
        if scenario.workloads.is_empty() || scenario.steps.is_empty() {
            return Ok(Self::default());
        }
        let client = client.with_timeout(TIMEOUT);
        let nodes = client.testbed().await?.nodes.iter().map(|node| node.region).collect();

        let mut apps = BTreeSet::new();
        let names: BTreeSet<AppName> =
            client.seen_machines().await?.into_iter().filter_map(|machine| machine.app).collect();
        for app in names {
            let Some(list) = client.machines(&app).optional().await? else { continue };
            let present = list.machines.iter().filter(|machine| !is_left_stopped(machine));
            apps.extend(present.map(|machine| (app.clone(), machine.region)));
        }
        Ok(Self { nodes, apps })
    }

    /// The regions that have lost their nodes, or all Machines of an app.
    pub(in crate::run) fn lost_since(&self, before: &Self) -> BTreeSet<RegionCode> {
        let of_apps = before.apps.difference(&self.apps).map(|(_, region)| *region);
        before.nodes.difference(&self.nodes).copied().chain(of_apps).collect()
    }
}

fn is_left_stopped(machine: &MachineJson) -> bool {
    let is_down = matches!(
        machine.state,
        MachineState::Stopping | MachineState::Stopped | MachineState::Suspending | MachineState::Suspended
    );
    let is_gone = matches!(machine.state, MachineState::Destroying | MachineState::Destroyed);
    is_gone || (is_down && was_stopped_by_user(&machine.events))
}

/// A Machine that has crashed, or that the proxy has stopped, is still expected to serve. The newest event is first.
fn was_stopped_by_user(events: &[MachineEvent]) -> bool {
    let mut since_start = events.iter().take_while(|event| event.kind != "start");
    since_start.any(|event| event.source == "user" && ["stop", "suspend"].contains(&event.kind.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stop_by_the_user_since_the_last_start_counts() {
        let stopped = |events: &[(&str, &str)]| {
            let event = |(kind, source): &(&str, &str)| MachineEvent {
                id: String::new(),
                kind: (*kind).to_owned(),
                status: String::new(),
                source: (*source).to_owned(),
                timestamp: 0,
                request: None,
            };
            was_stopped_by_user(&Vec::from_iter(events.iter().map(event)))
        };

        assert!(stopped(&[("exit", "flyd"), ("stop", "user"), ("start", "user")]));
        assert!(!stopped(&[("exit", "flyd"), ("stop", "proxy"), ("start", "user")]));
        assert!(!stopped(&[("exit", "flyd"), ("start", "proxy"), ("stop", "user")]));
    }
}
