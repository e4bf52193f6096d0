//! Finds out during a run which Machines a project has, and what they call.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use skein_api_client::{CallError, Client};
use skein_api_types::ClusterJson;
use skein_chaos::explore::{Member, Topology};
use skein_model::AppName;
use skein_model::dependency_use::DependencyUse;

use crate::ctx::testbed_client;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The nodes of a running cluster stop by themselves after this time, if the job is killed.
const LONGEST_RECORDING: Duration = Duration::from_secs(60 * 60);

pub(super) struct Survey {
    client: Client,
    is_recording: bool,
}

impl Survey {
    /// Begins before the deploys, since a release command may use a database outside the cluster.
    pub(super) async fn begin(cluster: &ClusterJson) -> anyhow::Result<Self> {
        let client = testbed_client(cluster)?.with_timeout(CALL_TIMEOUT);
        // The connections of portable Machines do not pass through their node.
        let mut is_recording = cluster.isolation != "portable";
        for node in &cluster.nodes {
            is_recording =
                is_recording && is_known(client.at(&node.api).record_dependencies(LONGEST_RECORDING).await)?;
        }
        Ok(Self { client, is_recording })
    }

    /// Leaves out what is not of these `apps`.
    pub(super) async fn end(self, apps: &BTreeSet<AppName>) -> anyhow::Result<Topology> {
        let dependencies = if self.is_recording { Some(self.dependencies(apps).await?) } else { None };

        let nodes = self.client.nodes().await?;
        let mut members = Vec::new();
        for seen in self.client.seen_machines().await?.into_iter().filter(|seen| !seen.state.is_final()) {
            let Some(app) = seen.app.filter(|app| apps.contains(app)) else { continue };
            // A step may have destroyed it, and gossip still has it.
            let Some(machine) = self.client.machine(&app, &seen.id).optional().await? else { continue };
            let node = nodes.iter().find(|node| node.number == seen.node).context("a Machine has no node")?;
            members.push(Member {
                app,
                group: machine.config.process_group(),
                region: seen.region,
                node: node.name.clone(),
                has_volume: !machine.config.mounts.is_empty(),
                is_external: seen.external,
            });
        }
        members.sort_by(|one, other| (&one.app, &one.node).cmp(&(&other.app, &other.node)));
        Ok(Topology { members, dependencies })
    }

    async fn dependencies(&self, apps: &BTreeSet<AppName>) -> Result<Vec<DependencyUse>, CallError> {
        let mut uses = BTreeSet::new();
        // A step may have added, removed or restarted nodes.
        for node in self.client.testbed().await?.nodes {
            let client = self.client.at(&node.api);
            uses.extend(client.used_dependencies().await?);
            client.record_dependencies(Duration::ZERO).await?;
        }
        Ok(uses.into_iter().filter(|used| apps.contains(&used.caller)).collect())
    }
}

/// Whether a node has the route of a call. One of an earlier version may not.
fn is_known(result: Result<(), CallError>) -> Result<bool, CallError> {
    match result {
        Ok(()) => Ok(true),
        Err(CallError::Refused { status: 404 | 405, .. }) => Ok(false),
        Err(error) => Err(error),
    }
}
