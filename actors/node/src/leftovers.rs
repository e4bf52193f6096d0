//! Removes what destroyed apps and Machines leave in a node: the local listeners of their addresses, their counters
//! and the directories of their API sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use folder_tree::Anchor;
use skein_edge::MappedPort;
use skein_machine::Machines;
use skein_model::cluster_view::ClusterView;
use skein_model::facts::Facts;
use skein_model::service::PublicPort;
use skein_model::{AppId, MachineId};
use skein_progress as progress;
use tokio_util::sync::CancellationToken;

use crate::handle::NodeHandle;
use crate::machine_api;

/// The least time between two passes.
const INTERVAL: Duration = Duration::from_secs(2);

/// The apps that last had a service on each mapped port of the shared addresses. An app has none while its only
/// Machine is replaced, and its clients keep their local address meanwhile.
#[derive(Debug, Default)]
struct SharedPorts(BTreeMap<PublicPort, BTreeSet<AppId>>);

impl SharedPorts {
    /// Whether a port is still needed. `serving` are the apps that have a service on it now.
    fn is_needed(
        &mut self,
        port: PublicPort,
        serving: BTreeSet<AppId>,
        exists: impl Fn(AppId) -> bool,
    ) -> bool {
        if !serving.is_empty() {
            self.0.insert(port, serving);
            return true;
        }
        // After a start, the configurations of other nodes' Machines may still be unknown.
        self.0.get(&port).is_none_or(|apps| apps.iter().any(|app| exists(*app)))
    }
}

fn is_needed((ip, port): MappedPort, facts: &Facts, view: &ClusterView, shared: &mut SharedPorts) -> bool {
    if facts.app_at(ip, port).is_some() {
        return true;
    }
    let serving = || view.apps.values().filter(|app| app.has_service(port)).map(|app| app.app.id).collect();
    facts.is_shared(ip)
        && (matches!(port, PublicPort::Tcp(80 | 443))
            || shared.is_needed(port, serving(), |app| facts.app(app).is_some()))
}

async fn close_mappings(node: &NodeHandle, shared: &mut SharedPorts) -> anyhow::Result<()> {
    if node.cluster_store.outdated().is_some() {
        return Ok(());
    }
    let mut kept = BTreeSet::new();
    let keep = |mapped: MappedPort| {
        // The facts are read while no mapping can be opened, so they have the address of the newest one.
        let is_needed = is_needed(mapped, &node.cluster_store.state(), &node.reader.load(), shared);
        kept.extend(is_needed.then_some(mapped.1));
        is_needed
    };
    let result = node.mappings.retain(keep).await;
    shared.0.retain(|port, _| kept.contains(port));
    result
}

/// Blocks.
fn remove_api_directories(data_dir: &Anchor, parent: &Path, machines: &Machines) -> io::Result<()> {
    let entries = match data_dir.read_dir(parent) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let machine = entry.file_name().to_str().and_then(|name| name.parse::<MachineId>().ok());
        if machine.is_some_and(|machine| !machines.has(machine)) {
            folder_tree::remove(&entry.path())?;
        }
    }
    Ok(())
}

/// Makes a pass after each change of the cluster view, until cancelled.
pub(super) async fn run(node: NodeHandle, cancel: CancellationToken) {
    let passes = async {
        let mut versions = node.reader.watch();
        let mut records = node.machines.records();
        records.mark_changed();
        let mut shared = SharedPorts::default();
        loop {
            versions.mark_unchanged();
            node.edge.forget_destroyed_apps();
            let mut result = close_mappings(&node, &mut shared).await;
            if records.has_changed().unwrap_or_default() {
                records.mark_unchanged();
                let data_dir = Arc::clone(&node.data_dir);
                let parent = node.config.data_dir.join(machine_api::DIRECTORY);
                let machines = node.machines.clone();
                let removing = tokio::task::spawn_blocking(move || {
                    remove_api_directories(&data_dir, &parent, &machines)
                });
                result =
                    result.and(removing.await.unwrap_or_else(|error| Err(error.into())).map_err(Into::into));
            }
            match result {
                Ok(()) => progress::succeeded(),
                Err(error) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "something of a destroyed app or Machine remains"
                    );
                    progress::failed(&error);
                    records.mark_changed();
                }
            }
            tokio::time::sleep(INTERVAL).await;
            let is_due = node.cluster_store.outdated().is_some() || records.has_changed().unwrap_or_default();
            if !is_due && versions.changed().await.is_err() {
                return;
            }
        }
    };
    cancel.run_until_cancelled(passes).await;
}

#[cfg(test)]
mod tests {
    use skein_entropy::Entropy;

    use super::*;

    #[test]
    fn shared_port_is_needed_until_the_last_app_that_served_it_is_destroyed() {
        let [first, second] = [1, 2].map(|ms| AppId::generate(ms, &mut Entropy::default()));
        let port = PublicPort::Tcp(5432);
        let mut shared = SharedPorts::default();
        assert!(shared.is_needed(port, BTreeSet::new(), |_| false), "its apps may not be known yet");
        assert!(shared.is_needed(port, [first, second].into(), |_| true));
        assert!(
            shared.is_needed(port, BTreeSet::new(), |app| app == second),
            "an app without Machines keeps it"
        );
        assert!(!shared.is_needed(port, BTreeSet::new(), |_| false));
    }
}
