//! Decides which apps may replay requests to which other apps, from the settings of the target's
//! organization.
//!
//! The settings have their own fact, separate from the organization, so that the data of older builds can
//! still be read. An organization without this fact has the default settings.
//!
//! Source: `networking/dynamic-request-routing` of `superfly/docs`, Cross-Network and Cross-Organization
//! Routing.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::command::Refusal;
use super::fact::FactKey;
use super::types::apps::{MAX_REPLAY_SOURCES, ReplaySettings};
use super::types::cluster::App;
use super::{Facts, Outcome};
use crate::id::OrgId;

/// Why an app may not replay requests to another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayDenied {
    /// The target is on another network of the same organization, which does not allow such replays.
    Network,
    /// The target belongs to another organization, which does not list the source's organization.
    Organization,
}

impl Facts {
    pub fn replay_settings(&self, org: OrgId) -> ReplaySettings {
        self.replay_settings
            .get(&org)
            .map_or_else(|| ReplaySettings::defaults(org), |settings| ReplaySettings::clone(settings))
    }

    /// Checks whether a Machine of `source` may replay a request to `target`.
    pub fn may_replay(&self, source: &App, target: &App) -> Result<(), ReplayDenied> {
        let settings = self.replay_settings.get(&target.org);
        if source.org != target.org {
            // "Cross-organization replays (via the allowlist) are not affected by this setting."
            let listed = settings.is_some_and(|settings| settings.replay_sources.contains(&source.org));
            return if listed { Ok(()) } else { Err(ReplayDenied::Organization) };
        }
        let crossing_allowed = || settings.is_some_and(|settings| settings.cross_network_replays);
        if source.network == target.network || crossing_allowed() {
            Ok(())
        } else {
            Err(ReplayDenied::Network)
        }
    }

    pub(super) fn set_cross_network_replays(
        &mut self,
        org: OrgId,
        enabled: bool,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let settings = self.settings_to_change(org)?;
        self.put_replay_settings(ReplaySettings { cross_network_replays: enabled, ..settings }, changed);
        Ok(Outcome::Done)
    }

    pub(super) fn add_replay_sources(
        &mut self,
        org: OrgId,
        sources: &BTreeSet<OrgId>,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let mut settings = self.settings_to_change(org)?;
        if sources.contains(&org) {
            return Err(Refusal::OwnReplaySource);
        }
        if !sources.iter().all(|source| self.orgs.contains_key(source)) {
            return Err(Refusal::NotFound("organization".into()));
        }
        settings.replay_sources.extend(sources);
        if settings.replay_sources.len() > MAX_REPLAY_SOURCES {
            return Err(Refusal::TooManyReplaySources);
        }
        self.put_replay_settings(settings, changed);
        Ok(Outcome::Done)
    }

    pub(super) fn remove_replay_sources(
        &mut self,
        org: OrgId,
        sources: &BTreeSet<OrgId>,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let mut settings = self.settings_to_change(org)?;
        settings.replay_sources.retain(|source| !sources.contains(source));
        self.put_replay_settings(settings, changed);
        Ok(Outcome::Done)
    }

    fn settings_to_change(&self, org: OrgId) -> Result<ReplaySettings, Refusal> {
        if !self.orgs.contains_key(&org) {
            return Err(Refusal::NotFound("organization".into()));
        }
        Ok(self.replay_settings(org))
    }

    /// Stores the settings. Default settings are removed instead, so that equal settings always have equal
    /// facts.
    fn put_replay_settings(&mut self, settings: ReplaySettings, changed: &mut BTreeSet<FactKey>) {
        let org = settings.org;
        if self.replay_settings(org) == settings {
            return;
        }
        if settings == ReplaySettings::defaults(org) {
            self.replay_settings.remove(&org);
        } else {
            self.replay_settings.insert(org, Arc::new(settings));
        }
        changed.insert(FactKey::ReplaySettings(org));
    }
}

#[cfg(test)]
mod tests;
