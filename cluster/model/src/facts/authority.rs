//! The certificate authority for apps, which issues the certificates of the apps' own names
//! (`<app>.<base domain>`). The CA for nodes is a separate one, so that clients do not trust the certificates
//! of nodes.
//!
//! A second CA issues certificates for private names (`<app>.flycast`). The first one cannot certify them,
//! because its certificate is limited to the base domain.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::command::Refusal;
use super::fact::FactKey;
use super::types::hostnames::AppAuthority;
use super::{Facts, Outcome};

impl Facts {
    /// The CA for apps; `None` until the cluster store's leader has created it.
    pub fn app_authority(&self) -> Option<&Arc<AppAuthority>> {
        self.app_authority.as_ref()
    }

    /// The CA for private names; `None` until the cluster store's leader has created it.
    pub fn private_authority(&self) -> Option<&Arc<AppAuthority>> {
        self.private_authority.as_ref()
    }

    /// Stores the CA for private names if there is none yet.
    pub(super) fn create_private_authority(
        &mut self,
        authority: &AppAuthority,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if self.private_authority.is_some() {
            return Err(Refusal::AlreadyInitialized);
        }
        self.private_authority = Some(Arc::new(authority.clone()));
        changed.insert(FactKey::PrivateAuthority);
        Ok(Outcome::Done)
    }

    /// Stores the CA for apps if there is none yet. During a change of leadership, two leaders can both
    /// propose a CA. The first proposal wins.
    pub(super) fn create_app_authority(
        &mut self,
        authority: &AppAuthority,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if self.settings.is_none() {
            return Err(Refusal::NotInitialized);
        }
        if self.app_authority.is_some() {
            return Err(Refusal::AlreadyInitialized);
        }
        self.app_authority = Some(Arc::new(authority.clone()));
        changed.insert(FactKey::AppAuthority);
        Ok(Outcome::Done)
    }
}
