//! What a deploy would do, by the planner of the cluster. Mistakes show here before an image is built.

use anyhow::bail;
use serde::Serialize;
use skein_api_types::releases::{Change, Deployment, Scope, Target};
use skein_model::region::Regions;
use skein_releases::TargetError;
use skein_releases::history::{History, Sources};
use skein_releases::inventory::Inventory;
use skein_releases::placement::PlacementError;
use skein_releases::plan::{Planner, Stage};
use skein_releases::target::{VolumeChange, target};

use crate::out::{self, Confirmed};

#[derive(Debug, Serialize)]
pub(super) struct Preview {
    #[serde(skip)]
    pub(super) target: Target,
    pub(super) stages: Vec<Stage>,
    volumes: Vec<VolumeChange>,
}

impl Preview {
    pub(super) fn of(deployment: Deployment, inventory: &Inventory) -> anyhow::Result<Self> {
        let Scope { only_regions, exclude_regions, .. } = &deployment.scope;
        for region in only_regions.iter().chain(exclude_regions) {
            Regions::default().find(&region.trim().to_ascii_lowercase())?;
        }
        let change = Change::Deploy(Box::new(Deployment { may_detach_volumes: true, ..deployment }));
        // The cluster gives the release its real number.
        let target = target(change, u32::MAX, &History::default(), inventory, fastrand::u64(..));
        if let Err(TargetError::Placement(PlacementError::EmptyRegion { region, .. })) = &target {
            Regions::default().find(region)?;
        }
        let target = target?;
        let plan = Planner { target: &target, inventory, sources: &Sources::default().with(&target, true) }
            .forward();
        let stages =
            plan.stages.into_iter().chain([plan.removals]).filter(|stage| !stage.is_empty()).collect();
        Ok(Self { stages, volumes: VolumeChange::all(&target, inventory), target })
    }

    pub(super) fn print(&self) -> anyhow::Result<()> {
        for (stage, number) in self.stages.iter().zip(1..) {
            stage.iter().try_for_each(|step| out::data(&format!("{number}. {step}")))?;
        }
        self.volumes.iter().try_for_each(|change| out::data(&change.to_string()))
    }

    /// Returns whether the user allows that volumes are taken from Machines. Nodes of earlier versions also take those of
    /// a group that is renamed.
    pub(super) fn confirm_volumes(&self, confirmed: Confirmed, has_rollouts: bool) -> anyhow::Result<bool> {
        let mut target = self.target.clone();
        let renamed = self
            .target
            .before()
            .iter()
            .filter(|machine| !has_rollouts && !self.target.groups.contains_key(&machine.group));
        for machine in renamed {
            target.machines.get_or_insert_default().retain(|wanted| wanted.id != machine.id);
        }
        let detached = VolumeChange::detached(&target);
        if detached.is_empty() {
            return Ok(confirmed.is_given());
        }
        if !confirmed.confirm_irreversible(&format!(
            "This deploy takes the app off its data: {}.",
            VolumeChange::list(&detached)
        ))? {
            bail!("nothing was deployed");
        }
        Ok(true)
    }

    /// On the platform, `--regions` limits a deploy.
    pub(super) fn note_other_regions(&self, named: &[String]) {
        let named = Scope { only_regions: named.to_vec(), ..Scope::default() };
        let updated = self
            .target
            .wanted()
            .iter()
            .filter(|machine| self.target.changes(machine) && !named.has_region(&machine.region));
        let others: std::collections::BTreeSet<_> = updated.map(|machine| machine.region.as_str()).collect();
        if !others.is_empty() {
            let others = Vec::from_iter(others).join(", ");
            out::note(&format!(
                "--regions adds Machines, and those in {others} are updated too; --only-regions limits a deploy"
            ));
        }
    }
}
