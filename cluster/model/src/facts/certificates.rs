//! Custom host names of apps, and the certificates of host names.
//!
//! A host name belongs to one app. Names at and below the base domain belong to the cluster. Of these, an app
//! can only have a certificate for its own name.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::command::Refusal;
use super::fact::FactKey;
use super::own_names::WILDCARD_OWNER;
use super::types::cluster::App;
use super::types::hostnames::{Certificate, HostnameEntry, MAX_HOSTNAMES, Source};
use super::{Facts, Outcome};
use crate::id::{AppId, HostName};

/// The wildcard name that covers `host`.
fn wildcard(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, parent)| format!("*.{parent}"))
}

impl Facts {
    /// All host names that belong to apps.
    pub fn hostnames(&self) -> impl Iterator<Item = &Arc<HostnameEntry>> {
        self.hostnames.values()
    }

    /// The entry of exactly this host name, without wildcards.
    pub fn hostname(&self, name: &str) -> Option<&Arc<HostnameEntry>> {
        self.hostnames.get(name)
    }

    /// The entry for requests to `host`: the exact name, otherwise the wildcard that covers it. Names without
    /// a proof of ownership are ignored.
    pub fn hostname_for(&self, host: &str) -> Option<&Arc<HostnameEntry>> {
        let proven = |name: &str| self.hostname(name).filter(|_| self.proof(name).is_some());
        proven(host).or_else(|| proven(&wildcard(host)?))
    }

    /// Whether a name is the base domain or a name below it. This compares with the stored text of the base domain,
    /// because nodes of all versions have to decide alike.
    pub(super) fn is_below_base(&self, name: &str) -> bool {
        let prefix =
            self.settings.as_ref().and_then(|settings| name.strip_suffix(settings.base_domain.as_str()));
        prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
    }

    /// Whether a host name in lower case leads to another app than `app`. A name that begins with `*.` stands for
    /// all names with one more label.
    pub fn covers_other_app(&self, app: AppId, name: &str) -> bool {
        let base = self.settings().map(|settings| settings.base_domain.as_str());
        let is_foreign = |entry: &Arc<HostnameEntry>| entry.app != app;
        match name.split_once('.') {
            Some(("*", parent)) if Some(parent) == base => true,
            Some(("*", parent)) => self.hostnames().any(|entry| {
                let is_below = entry.name.as_str().split_once('.').is_some_and(|(_, rest)| rest == parent);
                is_below && is_foreign(entry) && self.proof(entry.name.as_str()).is_some()
            }),
            Some((label, parent)) if Some(parent) == base => {
                self.app_by_name(label).is_some_and(|other| other.id != app)
            }
            Some(_) | None => self.hostname_for(name).is_some_and(is_foreign),
        }
    }

    pub fn certificates(&self) -> impl Iterator<Item = &Arc<Certificate>> {
        self.certificates.iter()
    }

    /// The certificates in use that have expired or expire soon, each with its app. The wildcard has none, and
    /// replaces no certificate of the apps in `need_own`.
    pub fn expiring_certificates(
        &self,
        now_ms: u64,
        need_own: BTreeSet<AppId>,
    ) -> impl Iterator<Item = (Option<&Arc<App>>, &Arc<Certificate>)> {
        let has_wildcard = now_ms < self.wildcard_suffices_until_ms();
        let soon = self.certificates().filter(move |certificate| certificate.expires_soon(now_ms));
        soon.filter_map(move |certificate| {
            let hostname = self.hostname(certificate.host.as_str())?;
            let is_replaced = has_wildcard
                && self.is_own_name(hostname.app, hostname.name.as_str())
                && !need_own.contains(&hostname.app);
            (!is_replaced).then(|| (self.app(hostname.app), certificate))
        })
    }

    /// How many certificates there are.
    pub fn certificate_count(&self) -> usize {
        self.certificates.len()
    }

    /// The certificate of exactly this host name, without wildcards.
    pub fn certificate(&self, host: &str, source: Source) -> Option<&Arc<Certificate>> {
        self.certificates.get(host, source)
    }

    /// The certificate to present to a client that connects to the app as `host` at `now_ms`.
    ///
    /// The exact name takes precedence over the wildcard, and imported certificates over ordered ones. An
    /// expired certificate is only used if there is no valid one, because the client then reports a precise
    /// error. Certificates of names without a proof of ownership are not used.
    pub fn certificate_for(&self, app: AppId, host: &str, now_ms: u64) -> Option<&Arc<Certificate>> {
        self.certificate_among(app, host, now_ms, |_| true)
    }

    /// As [`Self::certificate_for`], among the certificates that are allowed.
    pub fn certificate_among(
        &self,
        app: AppId,
        host: &str,
        now_ms: u64,
        is_allowed: impl Fn(&Certificate) -> bool,
    ) -> Option<&Arc<Certificate>> {
        let wildcard = wildcard(host);
        let names = std::iter::once(host).chain(wildcard.as_deref());
        let is_usable = |owner| owner == app || (owner == WILDCARD_OWNER && self.is_own_name(app, host));
        let own_names =
            names.filter(|name| self.hostname(name).is_some_and(|hostname| is_usable(hostname.app)));
        let of_name = |name| [Source::Custom, Source::Acme].map(|source| self.certificate(name, source));
        let found: Vec<_> = own_names
            .flat_map(of_name)
            .flatten()
            .filter(|certificate| self.is_served(certificate) && is_allowed(certificate))
            .collect();
        let valid = found.iter().find(|certificate| now_ms < certificate.not_after_ms);
        valid.or(found.first()).copied()
    }

    pub(super) fn put_certificate(
        &mut self,
        app: AppId,
        certificate: &Certificate,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let name = &certificate.host;
        match self.hostnames.get(name) {
            Some(hostname) if hostname.app != app => {
                return Err(Refusal::HostnameTaken(name.to_string()));
            }
            Some(_) => {}
            // The host name was removed while the certificate was being ordered.
            None if certificate.source == Source::Acme => return Err(Refusal::NotFound("host name".into())),
            None => {
                self.check_hostname_allowed(app, name)?;
                let hostname = HostnameEntry { name: name.clone(), app, acme: false, created_ms: now_ms };
                self.hostnames.insert(name.clone(), Arc::new(hostname));
                changed.insert(FactKey::Hostname(name.clone()));
            }
        }
        if certificate.source == Source::Acme {
            self.end_challenge(name, changed);
        }
        self.certificates.put(certificate.clone());
        changed.insert(FactKey::Certificate(name.clone(), certificate.source));
        Ok(Outcome::Done)
    }

    pub(super) fn check_hostname_allowed(&self, app: AppId, name: &HostName) -> Result<(), Refusal> {
        let app = self.apps.get(&app).ok_or_else(|| Refusal::NotFound("app".into()))?;
        let base = &self.settings.as_ref().ok_or(Refusal::NotInitialized)?.base_domain;
        let is_app_name = || format!("{}.{base}", app.name) == name.as_str();
        if self.is_below_base(name.as_str()) && !is_app_name() {
            return Err(Refusal::BelowBaseDomain(name.to_string()));
        }
        if self.hostnames.values().filter(|hostname| hostname.app == app.id).count() >= MAX_HOSTNAMES {
            return Err(Refusal::TooManyHostnames);
        }
        Ok(())
    }

    /// Removes a host name from the app, together with its certificates.
    pub(super) fn remove_hostname(
        &mut self,
        app: AppId,
        name: &HostName,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.check_hostname_owner(app, name)?;
        self.hostnames.remove(name);
        self.remove_hostname_data(name, changed);
        changed.insert(FactKey::Hostname(name.clone()));
        for source in [Source::Custom, Source::Acme] {
            self.remove_stored_certificate(name, source, changed);
        }
        Ok(Outcome::Done)
    }

    /// Removes a certificate. Returns whether there was one.
    pub(super) fn remove_stored_certificate(
        &mut self,
        name: &HostName,
        source: Source,
        changed: &mut BTreeSet<FactKey>,
    ) -> bool {
        let removed = self.certificates.by_source_mut(source).remove(name).is_some();
        if removed {
            changed.insert(FactKey::Certificate(name.clone(), source));
        }
        removed
    }

    /// Removes a certificate. The host name stays with the app.
    pub(super) fn remove_certificate(
        &mut self,
        app: AppId,
        name: &HostName,
        source: Source,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.check_hostname_owner(app, name)?;
        let removed = self.remove_stored_certificate(name, source, changed);
        removed.then_some(Outcome::Done).ok_or_else(|| Refusal::NotFound("certificate".into()))
    }

    pub(super) fn check_hostname_owner(&self, app: AppId, name: &HostName) -> Result<(), Refusal> {
        let owned = self.hostnames.get(name).is_some_and(|hostname| hostname.app == app);
        owned.then_some(()).ok_or_else(|| Refusal::NotFound("certificate".into()))
    }

    /// Removes all host names of a destroyed app.
    pub(super) fn remove_hostnames_of(&mut self, app: AppId, changed: &mut BTreeSet<FactKey>) {
        let hostnames = self.hostnames.values().filter(|hostname| hostname.app == app);
        for name in hostnames.map(|hostname| hostname.name.clone()).collect::<Vec<_>>() {
            let removed = self.remove_hostname(app, &name, changed);
            debug_assert!(removed.is_ok(), "the host name belongs to the app");
        }
    }
}

#[cfg(test)]
mod tests;
