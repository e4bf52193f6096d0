//! The releases that belong to the removal of a node, and to a restore.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skein_api_types::backups::{AttachmentJson, RestoreBackup, RestoredJson};
use skein_api_types::releases::{Change, CrowdedJson, MissingJson};
use skein_model::facts::{PLACEMENT_LEVEL, Refusal, Release, SecretsChange};
use skein_model::{AppId, AppName, NodeNumber};
use skein_releases::TargetError;
use skein_storage::cluster_store::ProposeError;

use crate::caller::Caller;
use crate::control::Control;
use crate::error::{ControlError, SilenceError};

/// The pause after another release has come first.
const RETRY_PAUSE: Duration = Duration::from_millis(300);

impl Control {
    /// What the apps that the caller can see have lost with removed nodes.
    pub fn missing(&self, caller: Caller) -> BTreeMap<AppName, MissingJson> {
        let facts = self.facts();
        let mut all = BTreeMap::new();
        for app in facts.apps().filter(|app| caller.can_access_app(app)) {
            match skein_releases::missing(&facts, app.id) {
                Ok(missing) if missing == MissingJson::default() => {}
                Ok(missing) => drop(all.insert(app.name.clone(), missing)),
                Err(error) => {
                    tracing::warn!(app = %app.name, %error, "it is unknown which Machines are missing")
                }
            }
        }
        all
    }

    /// The Machines of the apps that the caller can see which share a server needlessly.
    pub fn crowded(&self, caller: Caller) -> BTreeMap<AppName, Vec<CrowdedJson>> {
        let cluster_view = self.node().reader.load();
        let nodes = self.nodes_from(self.node().region);
        let apps = cluster_view.apps.values().filter(|view| caller.can_access_app(&view.app));
        apps.map(|view| {
            (view.app.name.clone(), skein_releases::crowded(view, &cluster_view.cluster_store, &nodes))
        })
        .filter(|(_, crowded)| !crowded.is_empty())
        .collect()
    }

    /// Replaces a live node's deployed Machines without volumes by new ones in its region, one app after the other. Those
    /// for which the region has no room stay, and are missing once the node is removed.
    pub async fn evacuate(&self, caller: Caller, node: NodeNumber) -> Result<(), ControlError> {
        caller.require_operator()?;
        let facts = self.facts();
        let name = &facts.node(node).ok_or(ControlError::NotFound("node"))?.name;
        if facts.level() < PLACEMENT_LEVEL {
            return Ok(());
        }
        let deployed = facts.apps().filter(|app| facts.latest_release(app.id).is_some());
        let apps: Vec<_> = deployed.filter(|app| self.nodes_of(app.id).contains(&node)).collect();
        for app in apps {
            let number = match self
                .begin_in_turn(caller, app.id, &Change::Replace { leaving: Some(name.clone()) })
                .await
            {
                Err(ControlError::Target(TargetError::NothingToReplace)) => continue,
                begun => begun?.number,
            };
            self.until_ended(app.id, number).await?;
            if let Some(reason) =
                self.facts().app_release(app.id, number).and_then(|release| release.error.clone())
            {
                return Err(ControlError::NotEvacuated {
                    node: name.clone(),
                    app: app.name.clone(),
                    number,
                    reason,
                });
            }
        }
        Ok(())
    }

    /// Restores a backup. If the request says so, it also begins the releases that give restored volumes their Machines.
    pub async fn restore(
        &self,
        caller: Caller,
        request: RestoreBackup,
    ) -> Result<RestoredJson, ControlError> {
        caller.require_operator()?;
        let attaches = request.attach;
        let mut restored = self.node().backups.restore(request).await?;
        if !attaches {
            return Ok(restored);
        }
        for attachment in &mut restored.attachments {
            match self.attach(caller, attachment).await {
                Ok(number) => attachment.release = Some(number),
                Err(error) => {
                    tracing::warn!(app = %attachment.app, %error, "it is left to the client to give restored volumes a Machine")
                }
            }
        }
        Ok(restored)
    }

    async fn attach(
        &self,
        caller: Caller,
        AttachmentJson { app, group, volumes, .. }: &AttachmentJson,
    ) -> Result<u32, ControlError> {
        let app = caller.app(&self.facts(), app.as_str())?.id;
        let change = Change::Attach { volumes: volumes.clone(), group: Some(group.clone()) };
        Ok(self.begin_in_turn(caller, app, &change).await?.number)
    }

    /// Begins a release once no other of the app is under way.
    async fn begin_in_turn(
        &self,
        caller: Caller,
        app: AppId,
        change: &Change,
    ) -> Result<Arc<Release>, ControlError> {
        loop {
            match Box::pin(self.begin_release(caller, app, change.clone(), SecretsChange::default(), None))
                .await
            {
                Err(ControlError::Store(ProposeError::Refused(Refusal::ReleaseUnderWay(number)))) => {
                    self.until_ended(app, number).await?
                }
                Err(ControlError::Target(TargetError::NodesChanged)) => {}
                result => return result,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn until_ended(&self, app: AppId, number: u32) -> Result<(), SilenceError> {
        let mut states = self.node().cluster_store.watch();
        let ended = states.wait_for(|(_, facts)| {
            facts.app_release(app, number).is_none_or(|release| release.status.has_ended())
        });
        ended.await.map(drop).map_err(|_| SilenceError::ReleaseUnknown)
    }
}
