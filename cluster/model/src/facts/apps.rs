//! Organizations, their networks and their apps.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::ordmap::DiffItem;

use super::command::{Outcome, Refusal};
use super::fact::{Fact, FactKey};
use super::level::ADDRESSES_LEVEL;
use super::tables::Facts;
use super::types::apps::AppChoice;
use super::types::cluster::{App, Network, Org, Scope, Settings, Token};
use crate::id::{AppId, AppName, NetworkId, NetworkName, OrgId, OrgSlug};

impl Facts {
    /// Whether an app was destroyed. These facts must be at least as new as the caller's knowledge of the app.
    pub fn is_destroyed_app(&self, app: AppId) -> bool {
        // An app that is older than the cluster was never in this cluster store. The cluster was created again on a
        // disk that still had Machines of the old cluster, and these may be the only copy of their data.
        let is_of_this_cluster =
            self.settings().is_some_and(|settings| settings.cluster.timestamp_ms() <= app.0.timestamp_ms());
        is_of_this_cluster && self.app(app).is_none()
    }

    /// All organizations, by id.
    pub fn orgs(&self) -> impl Iterator<Item = &Arc<Org>> {
        self.orgs.values()
    }

    pub fn org(&self, id: OrgId) -> Option<&Arc<Org>> {
        self.orgs.get(&id)
    }

    pub fn org_by_slug(&self, slug: &str) -> Option<&Arc<Org>> {
        self.orgs.values().find(|org| org.slug.as_str() == slug)
    }

    /// All networks, by id.
    pub fn networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        self.networks.values()
    }

    pub fn network(&self, id: NetworkId) -> Option<&Arc<Network>> {
        self.networks.get(&id)
    }

    /// The network of that name inside an organization.
    pub fn network_by_name(&self, org: OrgId, name: &str) -> Option<&Arc<Network>> {
        self.networks.values().find(|network| network.org == org && network.name.as_str() == name)
    }

    /// All apps, by id.
    pub fn apps(&self) -> impl Iterator<Item = &Arc<App>> {
        self.apps.values()
    }

    /// The apps that were created, changed or deleted since `earlier`. Parts that the two share are not visited.
    pub(crate) fn changed_apps(&self, earlier: &Self) -> Vec<AppId> {
        let changes = earlier.apps.diff(&self.apps);
        changes
            .map(
                |(DiffItem::Add(id, _) | DiffItem::Remove(id, _) | DiffItem::Update { new: (id, _), .. })| {
                    *id
                },
            )
            .collect()
    }

    pub fn app(&self, id: AppId) -> Option<&Arc<App>> {
        self.apps.get(&id)
    }

    pub fn app_by_name(&self, name: &str) -> Option<&Arc<App>> {
        self.apps.get(self.apps_by_name.get(name)?)
    }

    pub(super) fn init(
        &mut self,
        settings: &Settings,
        org: OrgId,
        slug: &OrgSlug,
        token: &Token,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if self.settings.is_some() {
            return Err(Refusal::AlreadyInitialized);
        }
        self.set_settings(settings.clone());
        let name = slug.to_string();
        self.orgs.insert(org, Arc::new(Org { id: org, slug: slug.clone(), name, created_ms: now_ms }));
        self.tokens.insert(token.id, Arc::new(token.clone()));
        self.find_or_create_network(org, &NetworkName::default_network(), changed);
        changed.extend([FactKey::Settings, FactKey::Org(org), FactKey::Token(token.id)]);
        Ok(Outcome::Done)
    }

    pub(super) fn create_org(
        &mut self,
        id: OrgId,
        slug: &OrgSlug,
        name: &str,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if self.org_by_slug(slug.as_str()).is_some() || self.orgs.contains_key(&id) {
            return Err(Refusal::NameTaken(slug.to_string()));
        }
        let org = Org { id, slug: slug.clone(), name: name.to_owned(), created_ms: now_ms };
        self.orgs.insert(id, Arc::new(org));
        self.find_or_create_network(id, &NetworkName::default_network(), changed);
        changed.insert(FactKey::Org(id));
        Ok(Outcome::Org(id))
    }

    pub(super) fn delete_org(
        &mut self,
        id: OrgId,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if let Some(app) = self.apps().find(|app| app.org == id) {
            return Err(Refusal::OrgHasApps(app.name.clone()));
        }
        let before = self.clone();
        for token in before.tokens().filter(|token| token.scope == Scope::Org(id)) {
            self.revoke_token(token.id, changed)?;
        }
        for peer in before.peers().filter(|peer| peer.org == id) {
            self.remove_peer(id, &peer.name, changed)?;
        }
        for org in before.replay_settings.keys() {
            self.remove_replay_sources(*org, &BTreeSet::from([id]), changed)?;
        }
        for network in before.networks().filter(|network| network.org == id) {
            // Apps of other organizations can have addresses in it.
            for key in before.flycast.keys().filter(|(other, _)| *other == network.id) {
                self.flycast.remove(key);
                changed.insert(FactKey::Flycast(key.0, key.1));
            }
            self.networks.remove(&network.id);
            changed.insert(FactKey::Network(network.id));
        }
        changed.extend(self.replay_settings.remove(&id).map(|_| FactKey::ReplaySettings(id)));
        self.discard_kept_certificates(|kept| kept.org == id, changed);
        changed.extend(self.former_tenants.remove(&id).map(FactKey::FormerTenant));
        self.orgs.remove(&id).ok_or_else(|| Refusal::NotFound("organization".into()))?;
        changed.insert(FactKey::Org(id));
        Ok(Outcome::Done)
    }

    pub(super) fn create_app(
        &mut self,
        id: AppId,
        name: &AppName,
        org: OrgId,
        network: &NetworkName,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if self.apps_by_name.contains_key(name) || self.apps.contains_key(&id) {
            return Err(Refusal::NameTaken(name.to_string()));
        }
        if !self.orgs.contains_key(&org) {
            return Err(Refusal::NotFound("organization".into()));
        }
        let network = self.find_or_create_network(org, network, changed);
        let app = App { id, name: name.clone(), org, network, created_ms: now_ms };
        self.apps.insert(id, Arc::new(app.clone()));
        self.apps_by_name.insert(name.clone(), id);
        changed.insert(FactKey::App(id));
        Ok(Outcome::App(app))
    }

    pub(super) fn destroy_app(
        &mut self,
        id: AppId,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let app = self.apps.remove(&id).ok_or_else(|| Refusal::NotFound("app".into()))?;
        self.apps_by_name.remove(&app.name);
        self.remove_deferred_if(|deferred| deferred.app == id, changed);
        self.remove_secrets_of(id, changed);
        self.destroy_volumes_of(id, changed);
        self.remove_lineages_of(id, changed);
        self.remove_images_of(id, changed);
        self.remove_releases_of(id, changed);
        self.remove_hostnames_of(id, changed);
        self.release_flycast_of(id, changed);
        changed.extend(self.remove_claim(id).map(|_| FactKey::PortClaim(id)));
        for choice in [AppChoice::SharesPostgres, AppChoice::DeclinesCertificate] {
            changed.extend(self.choices.remove(&(id, choice)).map(|_| FactKey::AppChoice(id, choice)));
        }
        self.remove_policies_of(id, changed);
        self.release_egress_of(id, changed);
        self.revoke_tokens_of(id, changed)?;
        changed.insert(FactKey::App(id));
        let addresses: Vec<_> = self.addresses.keys().filter(|(_, app)| *app == id).copied().collect();
        for key in addresses {
            self.addresses.remove(&key);
            changed.insert(FactKey::Address(key.0, key.1));
        }
        Ok(Outcome::Done)
    }

    pub(super) fn record_choice(&mut self, app: AppId, choice: AppChoice, changed: &mut BTreeSet<FactKey>) {
        if self.level() >= ADDRESSES_LEVEL {
            self.put(Fact::AppChoice(app, choice), changed);
        }
    }

    /// Returns the organization's network of that name, and creates the network if there is none.
    fn find_or_create_network(
        &mut self,
        org: OrgId,
        name: &NetworkName,
        changed: &mut BTreeSet<FactKey>,
    ) -> NetworkId {
        if let Some(network) = self.networks.values().find(|n| n.org == org && n.name == *name) {
            return network.id;
        }
        self.counters.network += 1;
        let id = NetworkId(self.counters.network);
        self.networks.insert(id, Arc::new(Network { id, org, name: name.clone() }));
        changed.extend([FactKey::Counters, FactKey::Network(id)]);
        id
    }
}
