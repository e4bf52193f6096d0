//! The replacement of the cluster's CAs and of its data key.

use std::collections::BTreeSet;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::{Fact, FactKey};
use super::types::cluster::Settings;
use super::types::operations::NewAuthorities;

impl Facts {
    pub(super) fn replace_authorities(
        &mut self,
        new: &NewAuthorities,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let settings = self.settings.as_deref().ok_or(Refusal::NotInitialized)?;
        if settings.authority != new.replaces || !self.nodes.keys().eq(&new.prepared) {
            return Err(Refusal::KeysOutdated);
        }
        // The token with which a release calls the API is derived from the data key.
        if let Some(release) = self.releases.values().find(|release| !release.status.has_ended()) {
            return Err(Refusal::ReleaseUnderWay(release.number));
        }
        let authority = new.nodes.certificate.clone();
        let authority_key = new.nodes.key.clone();
        self.put(Fact::Settings(Settings { authority, authority_key, ..settings.clone() }), changed);
        self.put(Fact::AppAuthority(new.apps.clone()), changed);
        self.put(Fact::PrivateAuthority(new.private.clone()), changed);
        // A thief of the former data key knows their private keys.
        self.discard_kept_certificates(|_| true, changed);
        changed.extend(std::mem::take(&mut self.join_tokens).keys().map(|id| FactKey::JoinToken(*id)));
        Ok(Outcome::Done)
    }

    pub(super) fn reseal(&mut self, facts: &[(Fact, Fact)], changed: &mut BTreeSet<FactKey>) -> Outcome {
        for (before, after) in facts {
            if self.fact(&after.key()).as_ref() == Some(before) {
                self.put(after.clone(), changed);
            }
        }
        Outcome::Done
    }
}
