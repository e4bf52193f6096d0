//! The certificates for the apps' own names, `<app>.<base domain>`.
//!
//! Let's Encrypt issues 50 certificates a week for a domain, and 5 for a name. So one wildcard serves all apps where
//! that is possible, and the certificate of a destroyed app is kept for its successor.

use std::collections::BTreeSet;
use std::sync::Arc;

use ulid::Ulid;

use super::command::{Command, Outcome, Refusal};
use super::fact::{Fact, FactKey};
use super::level::ADDRESSES_LEVEL;
use super::tables::Facts;
use super::types::apps::AppChoice;
use super::types::hostnames::{Certificate, HostnameEntry, KeptCertificate, Source};
use crate::id::{AppId, HostName};

/// Stands for the cluster in the [`HostnameEntry`] of `*.<base domain>`. No app has this id.
pub const WILDCARD_OWNER: AppId = AppId(Ulid(0));

impl Facts {
    /// `<app>.<base domain>`; `None` if the app does not exist, or that is no valid host name.
    fn own_name(&self, app: AppId) -> Option<HostName> {
        format!("{}.{}", self.app(app)?.name, self.settings()?.base_domain).parse().ok()
    }

    pub fn is_own_name(&self, app: AppId, host: &str) -> bool {
        let parts = self.app(app).zip(self.settings());
        parts.is_some_and(|(app, settings)| {
            host.split_once('.') == Some((app.name.as_str(), &settings.base_domain))
        })
    }

    /// The command that gets a certificate for an app with a TLS port, unless it has its name, is private, or wants none.
    pub fn own_name_claim(&self, app: AppId) -> Option<Command> {
        let name = self.own_name(app)?;
        let is_wanted = !self.hostnames.contains_key(&name)
            && !self.choices.contains(&(app, AppChoice::DeclinesCertificate))
            && !self.allocations(app).is_empty();
        is_wanted.then_some(Command::ClaimHostname { app, name, acme: true, proof: None, from: None })
    }

    /// `*.<base domain>`.
    pub fn wildcard_name(&self) -> Option<HostName> {
        format!("*.{}", self.settings()?.base_domain).parse().ok()
    }

    /// The entry of that name, if the cluster has or orders a certificate for it.
    pub fn wildcard(&self) -> Option<&Arc<HostnameEntry>> {
        self.hostnames.get(&self.wildcard_name()?).filter(|hostname| hostname.app == WILDCARD_OWNER)
    }

    pub fn wildcard_certificates(&self) -> impl Iterator<Item = &Arc<Certificate>> {
        let of_name = |hostname: &Arc<HostnameEntry>| {
            [Source::Custom, Source::Acme].map(|source| self.certificate(hostname.name.as_str(), source))
        };
        self.wildcard().map(of_name).into_iter().flatten().flatten()
    }

    /// Until when apps order no certificates for their own names, in milliseconds since 1970. The last tenth of the
    /// wildcard's lifetime is left for those orders, in case nothing replaces it.
    pub fn wildcard_suffices_until_ms(&self) -> u64 {
        let end_ms = |certificate: &Arc<Certificate>| {
            certificate.not_after_ms - certificate.not_after_ms.saturating_sub(certificate.not_before_ms) / 10
        };
        self.wildcard_certificates().map(end_ms).max().unwrap_or(0)
    }

    /// The TXT record that the name servers have at `_fly-ownership.<base domain>`. A resolver that finds it shows that
    /// the domain is delegated to them.
    pub fn delegation_mark(&self) -> Option<String> {
        Some(format!("cluster-{}", self.settings()?.cluster))
    }

    pub(super) fn add_wildcard(
        &mut self,
        acme: bool,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let name = self
            .wildcard_name()
            .ok_or_else(|| Refusal::NotFound("base domain of two or more labels".into()))?;
        let acme = acme || self.wildcard().is_some_and(|known| known.acme);
        let created_ms = self.wildcard().map_or(now_ms, |known| known.created_ms);
        Ok(self.put(Fact::Hostname(HostnameEntry { name, app: WILDCARD_OWNER, acme, created_ms }), changed))
    }

    /// Keeps the certificate of an app that is about to be destroyed, and discards those that have expired.
    pub(super) fn keep_own_certificate(&mut self, app: AppId, now_ms: u64, changed: &mut BTreeSet<FactKey>) {
        if self.level() >= ADDRESSES_LEVEL
            && let Some(org) = self.app(app).map(|app| app.org)
            && let Some(certificate) =
                self.own_name(app).and_then(|name| self.certificate(name.as_str(), Source::Acme))
        {
            let certificate = Certificate::clone(certificate);
            self.put(Fact::KeptCertificate(KeptCertificate { org, certificate }), changed);
        }
        self.discard_kept_certificates(|kept| kept.certificate.not_after_ms <= now_ms, changed);
    }

    /// Gives an app the certificate that was kept for this name and its organization.
    pub(super) fn reuse_certificate(
        &mut self,
        app: AppId,
        name: &HostName,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) {
        let Some(kept) = self.kept_certificates.remove(name) else { return };
        changed.insert(FactKey::KeptCertificate(name.clone()));
        if now_ms < kept.certificate.not_after_ms && self.app(app).is_some_and(|app| app.org == kept.org) {
            self.put(Fact::Certificate(kept.certificate.clone()), changed);
        }
    }

    pub(super) fn discard_kept_certificates(
        &mut self,
        is_useless: impl Fn(&KeptCertificate) -> bool,
        changed: &mut BTreeSet<FactKey>,
    ) {
        for (name, _) in self.kept_certificates.clone().into_iter().filter(|(_, kept)| is_useless(kept)) {
            self.kept_certificates.remove(&name);
            changed.insert(FactKey::KeptCertificate(name));
        }
    }
}
