//! Pending ACME challenges (RFC 8555 section 8). They are stored in the cluster store, so that any node can
//! respond to the certificate authority, whichever node orders the certificate.
//!
//! For DNS-01, a customer creates one permanent delegation: `_acme-challenge.<host>` is a CNAME of
//! [`Facts::acme_target`], a name in the zone [`Facts::acme_zone`] that the cluster's own DNS serves. The
//! target contains the app's id. A delegation that a customer forgot to remove therefore proves nothing for
//! another app that adds the host name later.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::command::Refusal;
use super::fact::FactKey;
use super::types::hostnames::{Challenge, ChallengeKind};
use super::{Facts, HostnameEntry, Outcome};
use crate::id::{AppId, HostName};

/// The longest name in DNS, in bytes, without its final dot.
const LONGEST_NAME: usize = 253;

impl Facts {
    /// All pending challenges.
    pub fn challenges(&self) -> impl Iterator<Item = &Arc<Challenge>> {
        self.challenges.values()
    }

    /// The challenge of exactly this host name.
    pub fn challenge(&self, host: &str) -> Option<&Arc<Challenge>> {
        self.challenges.get(host)
    }

    /// The zone of delegated challenges, `_acme.<base domain>`. No app can have this name. `None` before the
    /// cluster is initialized.
    pub fn acme_zone(&self) -> Option<String> {
        Some(format!("_acme.{}", self.settings()?.base_domain))
    }

    /// The CNAME target for `_acme-challenge.<host>`: `<host>.<app id>._acme.<base domain>`, in lower case.
    /// `None` when this is too long for a DNS name.
    pub fn acme_target(&self, hostname: &HostnameEntry) -> Option<String> {
        let host = hostname.name.as_str().trim_start_matches("*.");
        let target = format!("{host}.{}.{}", hostname.app, self.acme_zone()?).to_ascii_lowercase();
        (target.len() <= LONGEST_NAME).then_some(target)
    }

    /// The values of the TXT records at `name`, which is given without its final dot; case is ignored. A host
    /// name and its wildcard share the records.
    ///
    /// Returns `None` when the name does not exist (NXDOMAIN) or is not in this zone. Returns an empty list
    /// when the name exists but has no TXT record. Every name below an app's id exists, because resolvers
    /// query one label after another (RFC 9156).
    pub fn acme_txt(&self, name: &str) -> Option<Vec<&str>> {
        let name = name.to_ascii_lowercase();
        let zone = self.acme_zone()?.to_ascii_lowercase();
        let Some(below) = name.strip_suffix(&zone)?.strip_suffix('.') else {
            return (name == zone).then(Vec::new);
        };
        let (host, app) = below.rsplit_once('.').unwrap_or(("", below));
        let app = app.to_ascii_uppercase().parse::<AppId>().ok().filter(|app| self.app(*app).is_some())?;
        let wildcard = format!("*.{host}");
        let challenges = [host, &wildcard].into_iter().filter_map(|host| self.challenge(host));
        let served = challenges.filter(|challenge| {
            challenge.kind == ChallengeKind::Dns01 && self.belongs_to(&challenge.host, app)
        });
        Some(served.map(|challenge| challenge.answer.as_str()).collect())
    }

    fn belongs_to(&self, host: &HostName, app: AppId) -> bool {
        self.hostname(host.as_str()).is_some_and(|hostname| hostname.app == app)
    }

    pub(super) fn put_challenge(
        &mut self,
        challenge: &Challenge,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if self.hostname(challenge.host.as_str()).is_none() {
            return Err(Refusal::NotFound("host name".into()));
        }
        self.challenges.insert(challenge.host.clone(), Arc::new(challenge.clone()));
        changed.insert(FactKey::Challenge(challenge.host.clone()));
        Ok(Outcome::Done)
    }

    pub(super) fn end_challenge(&mut self, host: &HostName, changed: &mut BTreeSet<FactKey>) {
        if self.challenges.remove(host).is_some() {
            changed.insert(FactKey::Challenge(host.clone()));
        }
    }
}

#[cfg(test)]
mod tests;
