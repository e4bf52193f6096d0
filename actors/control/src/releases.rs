//! Begins and cancels releases. A call only records one; the driver of `skein_releases` carries it out.

mod fleet;
mod host;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skein_api_types::releases::{Change, Scope, Target};
use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_entropy::Entropy;
use skein_images::{CLUSTER_REGISTRY, ImageName};
use skein_machine::MachineError;
use skein_machine::life::Settings;
use skein_machine::validate::check_and_set_defaults;
use skein_model::facts::{
    Command, DueRestart, Facts, PLACEMENT_LEVEL, RELEASES_LEVEL, ROLLOUTS_LEVEL, Refusal, Release,
    SUCCESSORS_LEVEL, SecretsChange,
};
use skein_model::machine::MachineConfig;
use skein_model::{AppId, NodeName, TokenId};
use skein_releases::history::Entry;
use skein_releases::placement::PlacementError;
use skein_releases::record::{AppReport, Request, next_number};
use skein_releases::{Role, TargetError, controller};
use skein_storage::cluster_store::ProposeError;
use tokio::time::timeout;

use self::fleet::NodeFleet;
pub use self::host::NodeHost;
use crate::caller::{Call, Caller};
use crate::control::{Control, READ_YOUR_WRITES};
use crate::convergence::ConvergenceError;
use crate::error::{ControlError, RequestError, SilenceError};

impl Control {
    /// `secrets` are those of [`Change::Restart`], encrypted. Another call with the same `call_id` returns the same release.
    pub async fn begin_release(
        &self,
        caller: Caller,
        app: AppId,
        change: Change,
        secrets: SecretsChange,
        call_id: Option<u64>,
    ) -> Result<Arc<Release>, ControlError> {
        let mut facts = self.facts();
        check_allowed(&facts, caller, &change)?;
        if let Some(begun) = call_id.and_then(|id| begun_by_call(&facts, app, id)) {
            return Ok(Arc::clone(begun));
        }
        let latest = next_number(&facts, app) - 1;
        let under_way = |number| ControlError::Store(ProposeError::Refused(Refusal::ReleaseUnderWay(number)));
        if facts.latest_release(app).is_some_and(|latest| !latest.status.has_ended()) {
            return Err(under_way(latest));
        }
        // The facts from before the survey match it: a node may catch up after it has answered.
        let survey = AppReport::of(&NodeFleet::of_release(self, app, latest)).await;
        if self.facts().app_release(app, latest + 1).is_some() {
            return Err(under_way(latest + 1));
        }
        let survey = survey?;
        let own = self.node().number;
        if let Some(adoption) = survey.adopt(&facts, app, own)? {
            self.propose(adoption).await?;
            facts = self.facts();
        }
        let name = facts.token(caller.token).map(|token| token.name.clone()).filter(|name| !name.is_empty());
        let unnamed = || if caller == Caller::LOCAL { "root".to_owned() } else { caller.token.to_string() };
        let request = Request {
            change,
            secrets,
            who: name.unwrap_or_else(unnamed),
            by_operator: caller.is_operator(),
            call_id,
        };
        let begun = survey.begin(&facts, app, own, request);
        if let Err(TargetError::Placement(PlacementError::EmptyRegion { region, .. })) = &begun {
            self.node().regions.find(region).map_err(RequestError::Region)?;
        }
        let (command, target) = begun?;
        if target.restart.is_none() && target.moved.is_none() {
            self.check_target(app, &target)?;
        }
        self.propose(command).await?;
        Ok(self
            .facts()
            .app_release(app, next_number(&facts, app))
            .cloned()
            .ok_or(SilenceError::ReleaseUnknown)?)
    }

    /// Refuses what a node would refuse at a later step.
    fn check_target(&self, app: AppId, target: &Target) -> Result<(), ControlError> {
        for (name, group) in &target.groups {
            for config in std::iter::once(&group.config).chain(&group.checks) {
                check_and_set_defaults(&mut config.clone())?;
                Settings::of(config).map_err(MachineError::Argument)?;
            }
            if group.config.process_group() != *name {
                return Err(RequestError::OtherGroup(name.clone()).into());
            }
            let image =
                group.config.image.parse::<ImageName>().ok().filter(|image| image.host() == CLUSTER_REGISTRY);
            if image.is_some_and(|image| self.node().images.find(app, &image, true).is_none()) {
                return Err(ControlError::ImageGone(group.config.image.clone()));
            }
        }
        Ok(())
    }

    pub async fn cancel_release(&self, release: &Release) -> Result<(), ControlError> {
        let Release { app, number, .. } = *release;
        match self.propose(Command::CancelRollout { app, number }).await {
            Err(error) if error.is_not_found() => Err(ControlError::ReleaseCommitted(number)),
            result => result,
        }
    }

    /// Has a node restart the Machines of an app when it is back.
    pub async fn restart_later(&self, app: AppId, node: &NodeName) -> Result<(), ControlError> {
        let facts = self.facts();
        let unknown = || ControlError::unknown_node(node.as_str(), facts.nodes().map(|node| &node.name));
        let node = facts.node_named(node).ok_or_else(unknown)?.number;
        let id = TokenId::generate(clock::unix_ms(), &mut Entropy::default()).0;
        self.propose(Command::SetDueRestart { restart: DueRestart { app, node, id }, is_due: true }).await
    }

    /// Waits until the nodes know the changes of an app, except for slow ones that have none of its Machines.
    pub async fn barrier_for(&self, app: AppId, timeout: Duration) -> Result<(), ConvergenceError> {
        let convergence = self.convergence();
        let own = convergence.own_versions().await?;
        convergence
            .barrier_among(own, &convergence.backhaul, &self.nodes_of(app), &BTreeSet::new(), timeout)
            .await
            .map(drop)
    }

    /// Records a deployed Machine that a client has created, changed or destroyed on this node.
    pub(crate) fn remember<'a>(
        &'a self,
        call: &'a Call,
        app: AppId,
        config: &'a MachineConfig,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if call.caller.release.is_some() || Role::of(config) != Role::Member {
                return;
            }
            let result = timeout(READ_YOUR_WRITES, controller::report(&NodeHost::new(self), app)).await;
            if !matches!(result, Ok(Ok(()))) {
                tracing::debug!(%app, ?result, "the controller records the change of a deployed Machine later");
            }
        })
    }
}

fn check_allowed(facts: &Facts, caller: Caller, change: &Change) -> Result<(), ControlError> {
    let level = match change {
        Change::Move { machine: Some(_), .. } => caller.require_operator().map(|()| SUCCESSORS_LEVEL)?,
        Change::Move { .. } => caller.require_operator().map(|()| ROLLOUTS_LEVEL)?,
        Change::Replace { .. } => caller.require_operator().map(|()| PLACEMENT_LEVEL)?,
        Change::Exchange { .. } => PLACEMENT_LEVEL,
        Change::Restart { .. } | Change::Attach { .. } => ROLLOUTS_LEVEL,
        Change::Deploy(deployment) if deployment.scope != Scope::default() => ROLLOUTS_LEVEL,
        Change::Deploy(_) | Change::Rollback { .. } | Change::Count { .. } | Change::Size { .. } => {
            RELEASES_LEVEL
        }
    };
    if facts.level() < level {
        return Err(ControlError::Unsupported("until every node is upgraded, such a release"));
    }
    Ok(())
}

fn begun_by_call(facts: &Facts, app: AppId, id: u64) -> Option<&Arc<Release>> {
    facts
        .releases_of(app)
        .rfind(|release| Entry::of(release).is_ok_and(|entry| entry.target.call_id == Some(id)))
}
