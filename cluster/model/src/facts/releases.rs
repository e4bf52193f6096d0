//! Releases. An app has at most one that has not ended, and only one node carries it out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::{Fact, FactKey};
use super::types::releases::{
    DueRestart, KEPT_RELEASES, MAX_RELEASE_LINES, Mounts, Release, ReleaseProgress, ReleaseStatus,
    ReleasedMachine,
};
use crate::id::{AppId, MachineId, NodeNumber};

impl Facts {
    /// The oldest first.
    pub fn releases_of(&self, app: AppId) -> impl DoubleEndedIterator<Item = &Arc<Release>> {
        self.releases.range((app, 0)..=(app, u32::MAX)).map(|(_, release)| release)
    }

    pub fn app_release(&self, app: AppId, number: u32) -> Option<&Arc<Release>> {
        self.releases.get(&(app, number))
    }

    pub fn latest_release(&self, app: AppId) -> Option<&Arc<Release>> {
        self.releases_of(app).next_back()
    }

    /// The latest release of each app that has one.
    pub fn latest_releases(&self) -> impl Iterator<Item = &Arc<Release>> {
        let mut all = self.releases.values().peekable();
        std::iter::from_fn(move || {
            loop {
                let release = all.next()?;
                if all.peek().is_none_or(|next| next.app != release.app) {
                    return Some(release);
                }
            }
        })
    }

    /// The release that the app should run: the last complete one.
    pub fn current_release(&self, app: AppId) -> Option<&Arc<Release>> {
        self.releases_of(app).rfind(|release| release.status == ReleaseStatus::Complete)
    }

    pub fn mounts(&self, app: AppId, release: u32) -> Option<&Arc<Mounts>> {
        self.mounts.get(&(app, release))
    }

    pub fn due_restarts(&self) -> impl Iterator<Item = &DueRestart> {
        self.due_restarts.values()
    }

    pub(super) fn begin_release(
        &mut self,
        release: &Release,
        kept: &BTreeSet<u32>,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let app = release.app;
        if !self.apps.contains_key(&app) {
            return Err(Refusal::NotFound("app".into()));
        }
        let latest = self.latest_release(app);
        let number = latest.map_or(0, |latest| latest.number);
        if latest.is_some_and(|latest| !latest.status.has_ended()) || release.number != number + 1 {
            return Err(Refusal::ReleaseUnderWay(number));
        }
        let current = self.current_release(app).map(|current| current.number);
        let old = self
            .releases_of(app)
            .rev()
            .skip(KEPT_RELEASES - 1)
            .filter(|old| Some(old.number) != current && !kept.contains(&old.number));
        for number in old.map(|old| old.number).collect::<Vec<_>>() {
            self.remove_release(app, number, changed);
        }
        self.put_release(release.clone(), changed)
    }

    pub(super) fn advance_release(
        &mut self,
        key: (AppId, u32, NodeNumber),
        progress: &ReleaseProgress,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let mut release = self.driven_release(key)?;
        let ReleaseProgress { status, lines, error, machines } = progress.clone();
        if release.log.len() < MAX_RELEASE_LINES || status.is_some() {
            release.log.extend(lines);
        }
        release.status = status.unwrap_or(release.status);
        release.error = error.or(release.error);
        release.machines = machines.unwrap_or(release.machines);
        if status == Some(ReleaseStatus::RollingBack) {
            self.restore_secrets(release.app, changed);
        } else if release.status.has_ended() {
            self.end_rollout(release.app, changed);
        }
        self.put_release(release, changed)
    }

    pub(super) fn hand_over_release(
        &mut self,
        key: (AppId, u32, NodeNumber),
        driver: NodeNumber,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let release = self.driven_release(key)?;
        self.put_release(Release { driver, ..release }, changed)
    }

    /// Replaces what the latest release says of one node's Machines.
    pub(super) fn report_machines(
        &mut self,
        (app, number, node): (AppId, u32, NodeNumber),
        machines: &BTreeMap<MachineId, ReleasedMachine>,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let mut release = Release::clone(self.ended_latest_release(app, number)?);
        if self.removed_node(node).is_some() {
            // A removed node destroys its Machines, and they are missing all the same.
            return Err(Refusal::NotFound("node".into()));
        }
        release.machines.retain(|_, machine| machine.node != node);
        release.machines.extend(machines.clone());
        self.put_release(release, changed)
    }

    pub(super) fn report_mounts(
        &mut self,
        app: AppId,
        number: u32,
        mounts: &Mounts,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let mut all = self.mounts(app, number).map(|known| Mounts::clone(known)).unwrap_or_default();
        // A volume has one entry at most, so the number of volumes bounds that of the entries.
        let taken: BTreeSet<_> = mounts.values().flat_map(BTreeMap::values).collect();
        let is_left = |id| !taken.contains(&id) && self.volume(&id).is_some();
        let machines = &self.ended_latest_release(app, number)?.machines;
        all.retain(|machine, volumes| {
            machines.contains_key(machine) || volumes.values().cloned().all(is_left)
        });
        all.extend(mounts.clone());
        Ok(self.put(Fact::Mounts(app, number, all), changed))
    }

    fn ended_latest_release(&self, app: AppId, number: u32) -> Result<&Arc<Release>, Refusal> {
        let latest = self.latest_release(app).ok_or_else(|| Refusal::NotFound("release".into()))?;
        if latest.number != number || !latest.status.has_ended() {
            return Err(Refusal::ReleaseUnderWay(latest.number));
        }
        Ok(latest)
    }

    /// The Machines that were destroyed while their node was unreachable must not be missing after its removal.
    pub(super) fn forget_destroyed_machines(&mut self, node: NodeNumber, changed: &mut BTreeSet<FactKey>) {
        for deferred in self.deferred_for(node).cloned().collect::<Vec<_>>() {
            if self.is_destroyed(deferred.machine)
                && let Some(latest) = self.latest_release(deferred.app)
            {
                let mut release = Release::clone(latest);
                release.machines.remove(&deferred.machine);
                self.put(Fact::Release(release), changed);
            }
        }
    }

    fn remove_release(&mut self, app: AppId, number: u32, changed: &mut BTreeSet<FactKey>) {
        self.releases.remove(&(app, number));
        changed.insert(FactKey::Release(app, number));
        changed.extend(self.mounts.remove(&(app, number)).map(|_| FactKey::Mounts(app, number)));
    }

    pub(super) fn set_due_restart(
        &mut self,
        restart: DueRestart,
        is_due: bool,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let key = (restart.app, restart.node);
        if !self.apps.contains_key(&restart.app) || !self.nodes.contains_key(&restart.node) {
            return Err(Refusal::NotFound("app or node".into()));
        } else if is_due {
            self.due_restarts.insert(key, restart);
        } else if self.due_restarts.get(&key) == Some(&restart) {
            self.due_restarts.remove(&key);
        }
        changed.insert(FactKey::DueRestart(key.0, key.1));
        Ok(Outcome::Done)
    }

    pub(super) fn remove_releases_of(&mut self, app: AppId, changed: &mut BTreeSet<FactKey>) {
        for number in self.releases_of(app).map(|release| release.number).collect::<Vec<_>>() {
            self.remove_release(app, number, changed);
        }
        self.end_rollout(app, changed);
        self.remove_due_restarts_if(|restart| restart.app == app, changed);
    }

    pub(super) fn remove_due_restarts_if(
        &mut self,
        condition: impl Fn(&DueRestart) -> bool,
        changed: &mut BTreeSet<FactKey>,
    ) {
        for DueRestart { app, node, .. } in self.due_restarts().copied().filter(condition).collect::<Vec<_>>()
        {
            self.due_restarts.remove(&(app, node));
            changed.insert(FactKey::DueRestart(app, node));
        }
    }

    pub(super) fn driven_release(
        &self,
        (app, number, driver): (AppId, u32, NodeNumber),
    ) -> Result<Release, Refusal> {
        let release = self
            .app_release(app, number)
            .filter(|release| release.driver == driver && !release.status.has_ended());
        release
            .map(|release| Release::clone(release))
            .ok_or_else(|| Refusal::NotFound("release of this node".into()))
    }

    fn put_release(&mut self, release: Release, changed: &mut BTreeSet<FactKey>) -> Result<Outcome, Refusal> {
        changed.insert(FactKey::Release(release.app, release.number));
        self.releases.insert((release.app, release.number), Arc::new(release));
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use ulid::Ulid;

    use super::*;
    use crate::facts::{Command, NEWEST_LEVEL, Proposal};
    use crate::testing;

    const APP: AppId = AppId(Ulid(5));

    #[test]
    fn one_release_runs_at_a_time_on_one_node_and_the_current_one_is_kept() {
        let mut facts =
            testing::state([testing::create_app(APP, "shop"), Command::RaiseLevel { level: NEWEST_LEVEL }]);
        let mut request = 100;
        let mut apply = |command| {
            request += 1;
            facts.apply(&Proposal { request: Ulid(request), now_ms: 5, command }).0.is_ok()
        };
        let begin = |number| Command::BeginRelease {
            release: Release {
                app: APP,
                number,
                status: ReleaseStatus::Running,
                driver: NodeNumber(1),
                created_ms: 0,
                who: String::new(),
                by_operator: false,
                description: String::new(),
                target: Vec::new(),
                images: Vec::new(),
                machines: BTreeMap::new(),
                log: Vec::new(),
                error: None,
            },
        };
        let end = |number, driver, status| Command::AdvanceRelease {
            app: APP,
            number,
            driver: NodeNumber(driver),
            progress: ReleaseProgress { status: Some(status), ..ReleaseProgress::default() },
        };
        assert!(apply(begin(1)) && !apply(begin(2)));
        assert!(apply(Command::HandOverRelease {
            app: APP,
            number: 1,
            from: NodeNumber(1),
            to: NodeNumber(2)
        }));
        assert!(!apply(end(1, 1, ReleaseStatus::Failed)) && apply(end(1, 2, ReleaseStatus::Complete)));
        assert!(!apply(end(1, 2, ReleaseStatus::Failed)) && !apply(begin(1)));
        assert!(
            (2..50).all(|number| apply(begin(number)) && apply(end(number, 1, ReleaseStatus::RolledBack)))
        );
        assert_eq!(
            (facts.releases_of(APP).count(), facts.current_release(APP).unwrap().number),
            (KEPT_RELEASES + 1, 1)
        );
    }
}
