//! Ownership of host names and the progress of their certificates. Both are stored in the cluster store, so that
//! any node can continue the work of another one.
//!
//! Until it is proven that a host name belongs to its app, requests on shared addresses are not routed by
//! that name, and no certificate is presented for it. Another app can take over the name with a proof of its
//! own. The API only requests this if the DNS records no longer prove that the name belongs to the first app.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::command::Refusal;
use super::fact::FactKey;
use super::types::hostnames::{AcmeAccount, Duty, Issuance, Lease, Ownership};
use super::{Certificate, Facts, HostnameEntry, Outcome, Source};
use crate::domain::Proof;
use crate::id::{AppId, HostName};

impl Facts {
    /// The proof that a host name belongs to its app, if there is one. An app's own name needs no proof.
    pub fn proof(&self, host: &str) -> Option<Proof> {
        let proven = self.ownerships.get(host).map(|ownership| ownership.proof);
        proven.or_else(|| self.is_below_base(host).then_some(Proof::Address))
    }

    /// Whether the host name belongs to its app without any DNS record.
    pub fn needs_no_proof(&self, host: &str) -> bool {
        self.is_below_base(host) || self.proof(host) == Some(Proof::Operator)
    }

    /// Whether the certificate may be presented to clients. For a name that is only proven by a delegation,
    /// this is limited to certificates that the cluster ordered.
    pub fn is_served(&self, certificate: &Certificate) -> bool {
        match self.proof(certificate.host.as_str()) {
            None => false,
            Some(Proof::Delegation) => certificate.source == Source::Acme,
            Some(Proof::Address | Proof::Text | Proof::Operator) => true,
        }
    }

    /// The result of the last attempt to get a certificate for the host name.
    pub fn issuance(&self, host: &str) -> Option<&Arc<Issuance>> {
        self.issuances.get(host)
    }

    /// The last lease of a duty. It may have ended.
    pub fn lease(&self, duty: Duty) -> Option<Lease> {
        self.leases.get(&duty).copied()
    }

    /// The cluster's account at the CA with that directory URL.
    pub fn acme_account(&self, directory: &str) -> Option<&Arc<AcmeAccount>> {
        self.acme_accounts.get(directory)
    }

    pub(super) fn claim_hostname(
        &mut self,
        (app, name): (AppId, &HostName),
        acme: bool,
        proof: Option<Proof>,
        from: Option<AppId>,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let current = self.hostnames.get(name).cloned();
        if let Some(current) = current.as_ref().filter(|current| current.app != app) {
            // Another app needs a proof. `from` has to be the current app, because the proof was compared
            // with its claim.
            if proof.is_none() || from != Some(current.app) {
                return Err(Refusal::HostnameTaken(name.to_string()));
            }
            self.check_hostname_allowed(app, name)?;
            self.remove_hostname(current.app, name, changed)?;
        }
        let own = current.filter(|current| current.app == app);
        if own.is_none() {
            self.check_hostname_allowed(app, name)?;
        }
        let (was_acme, created_ms) =
            own.map_or((false, now_ms), |current| (current.acme, current.created_ms));
        let hostname = HostnameEntry { name: name.clone(), app, acme: acme || was_acme, created_ms };
        self.hostnames.insert(name.clone(), Arc::new(hostname));
        changed.insert(FactKey::Hostname(name.clone()));
        if acme {
            self.reuse_certificate(app, name, now_ms, changed);
        }
        if let Some(proof) = proof {
            self.put_ownership(name, proof, now_ms, changed);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn prove_hostname(
        &mut self,
        app: AppId,
        name: &HostName,
        proof: Proof,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.check_hostname_owner(app, name)?;
        self.put_ownership(name, proof, now_ms, changed);
        Ok(Outcome::Done)
    }

    fn put_ownership(
        &mut self,
        host: &HostName,
        proof: Proof,
        proven_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) {
        // A delegation does not replace the operator's confirmation. Otherwise imported certificates would no
        // longer be presented.
        let known = self.ownerships.get(host).map(|ownership| ownership.proof);
        if known == Some(proof) || (known == Some(Proof::Operator) && proof == Proof::Delegation) {
            return;
        }
        self.ownerships.insert(host.clone(), Arc::new(Ownership { host: host.clone(), proof, proven_ms }));
        changed.insert(FactKey::Ownership(host.clone()));
    }

    pub(super) fn put_issuance(
        &mut self,
        issuance: &Issuance,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if !self.hostnames.contains_key(&issuance.host) {
            return Err(Refusal::NotFound("host name".into()));
        }
        self.issuances.insert(issuance.host.clone(), Arc::new(issuance.clone()));
        changed.insert(FactKey::Issuance(issuance.host.clone()));
        Ok(Outcome::Done)
    }

    /// Stops ordering certificates for the host name, and removes the ordered certificate.
    pub(super) fn stop_acme(
        &mut self,
        app: AppId,
        name: &HostName,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.check_hostname_owner(app, name)?;
        if let Some(hostname) = self.hostnames.get(name) {
            let hostname = HostnameEntry { acme: false, ..HostnameEntry::clone(hostname) };
            self.hostnames.insert(name.clone(), Arc::new(hostname));
            changed.insert(FactKey::Hostname(name.clone()));
        }
        self.remove_stored_certificate(name, Source::Acme, changed);
        self.end_challenge(name, changed);
        if self.issuances.remove(name).is_some() {
            changed.insert(FactKey::Issuance(name.clone()));
        }
        Ok(Outcome::Done)
    }

    /// Removes the challenge, the proof and the result of the last attempt of a host name.
    pub(super) fn remove_hostname_data(&mut self, name: &HostName, changed: &mut BTreeSet<FactKey>) {
        self.end_challenge(name, changed);
        if self.ownerships.remove(name).is_some() {
            changed.insert(FactKey::Ownership(name.clone()));
        }
        if self.issuances.remove(name).is_some() {
            changed.insert(FactKey::Issuance(name.clone()));
        }
    }

    pub(super) fn take_lease(
        &mut self,
        lease: Lease,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        // At format level 1, the rule of the first version applies, because some nodes may know no other.
        let holds = |current: &Lease| match self.level() {
            1 => current.until_ms > now_ms,
            _ => current.holds_at(now_ms),
        };
        let current = self.lease(lease.duty).filter(|current| current.node != lease.node && holds(current));
        if let Some(current) = current {
            return Err(Refusal::LeaseHeld(current.node));
        }
        self.leases.insert(lease.duty, lease);
        changed.insert(FactKey::Lease(lease.duty));
        Ok(Outcome::Done)
    }

    pub(super) fn put_acme_account(
        &mut self,
        account: &AcmeAccount,
        changed: &mut BTreeSet<FactKey>,
    ) -> Outcome {
        self.acme_accounts.insert(account.directory.clone(), Arc::new(account.clone()));
        changed.insert(FactKey::AcmeAccount(account.directory.clone()));
        Outcome::Done
    }
}

#[cfg(test)]
mod tests;
