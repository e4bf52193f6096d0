//! What an organization can have changed by itself, as opposed to the operator.
//!
//! The operator's Machines may have more rights than an organization. Their nodes use these facts to keep the
//! organization's secrets and files away from such processes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::level::TENANCY_LEVEL;
use super::types::apps::OperatorSecrets;
use super::{FactKey, Facts, Outcome, Refusal, Scope, Secret, Token};
use crate::id::{AppId, OrgId, SecretName};

/// The organization that a token can change.
fn writable_org(token: &Token) -> Option<OrgId> {
    match token.scope {
        Scope::Org(org) if !token.read_only => Some(org),
        Scope::Org(_) | Scope::Cluster => None,
    }
}

impl Facts {
    /// Whether an organization has or had a token with which it can change its apps. Everything in any other
    /// organization is the operator's work.
    pub fn is_tenant(&self, org: OrgId) -> bool {
        self.former_tenants.contains(&org) || self.tokens().any(|token| writable_org(token) == Some(org))
    }

    /// The environment variables of an app that its organization has set, replaced or removed. A tenant's
    /// secrets from below [`TENANCY_LEVEL`] are among them, because their author is unknown.
    pub fn secrets_changed_by_tenant(&self, app: AppId) -> BTreeSet<SecretName> {
        if self.app(app).is_some_and(|app| !self.is_tenant(app.org)) {
            return BTreeSet::new();
        }
        let current = self.digests_of(app);
        let chosen = self.operator_digests_of(app);
        let names = current.keys().chain(chosen.keys());
        names.filter(|name| current.get(name) != chosen.get(name)).cloned().collect()
    }

    fn digests_of(&self, app: AppId) -> BTreeMap<SecretName, String> {
        self.secrets_of(app).map(|secret| (secret.name.clone(), secret.digest.clone())).collect()
    }

    pub(super) fn operator_digests_of(&self, app: AppId) -> BTreeMap<SecretName, String> {
        self.operator_secrets.get(&app).map(|secrets| secrets.digests.clone()).unwrap_or_default()
    }

    /// Changes secrets, and records them as the operator's.
    pub(super) fn change_secrets_as_operator(
        &mut self,
        app: AppId,
        set: &[Secret],
        unset: &BTreeSet<SecretName>,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let outcome = self.change_secrets(app, set, unset, changed)?;
        let mut digests = self.operator_digests_of(app);
        digests.retain(|name, _| !unset.contains(name));
        let variables = set.iter().filter(|secret| secret.key.is_none());
        digests.extend(variables.map(|secret| (secret.name.clone(), secret.digest.clone())));
        self.set_operator_digests(app, digests, changed);
        Ok(outcome)
    }

    /// Records the secrets of organizations that are no tenants as the operator's. Called when the cluster
    /// reaches [`TENANCY_LEVEL`].
    pub(super) fn record_operator_secrets(&mut self, changed: &mut BTreeSet<FactKey>) {
        let apps: Vec<AppId> = self.apps().filter(|app| !self.is_tenant(app.org)).map(|app| app.id).collect();
        for app in apps {
            self.set_operator_digests(app, self.digests_of(app), changed);
        }
    }

    /// Replaces the record of an app. An app without secrets of the operator has none.
    pub(super) fn set_operator_digests(
        &mut self,
        app: AppId,
        digests: BTreeMap<SecretName, String>,
        changed: &mut BTreeSet<FactKey>,
    ) {
        if !digests.is_empty() {
            self.operator_secrets.insert(app, Arc::new(OperatorSecrets { app, digests }));
        } else if self.operator_secrets.remove(&app).is_none() {
            return;
        }
        changed.insert(FactKey::OperatorSecrets(app));
    }

    /// Keeps the organization of a revoked token a tenant, because the changes of the token remain.
    pub(super) fn remember_tenant(&mut self, revoked: &Token, changed: &mut BTreeSet<FactKey>) {
        if let Some(org) = writable_org(revoked).filter(|_| self.level() >= TENANCY_LEVEL) {
            self.former_tenants.insert(org);
            changed.insert(FactKey::FormerTenant(org));
        }
    }
}

#[cfg(test)]
mod tests {
    use ulid::Ulid;

    use super::*;
    use crate::facts::Command;
    use crate::testing::ORG;
    use crate::{TokenId, testing};

    const APP: AppId = AppId(Ulid(5));
    const TOKEN: TokenId = TokenId(Ulid(6));
    const RAISE: Command = Command::RaiseLevel { level: TENANCY_LEVEL };

    fn token(read_only: bool) -> Command {
        let scope = Scope::Org(ORG);
        let name = String::new();
        Command::CreateToken {
            token: Token { id: TOKEN, hash: [0; 32], scope, read_only, name, created_ms: 0 },
        }
    }

    /// Sets a secret, or removes it without a value.
    fn change(name: &str, value: Option<&str>) -> (Vec<Secret>, BTreeSet<SecretName>) {
        let name = name.parse().unwrap();
        let Some(digest) = value.map(str::to_owned) else { return (Vec::new(), [name].into()) };
        let secret =
            Secret { app: APP, name, sealed: vec![1], digest, created_ms: 0, updated_ms: 0, key: None };
        (vec![secret], BTreeSet::new())
    }

    fn by_anyone(name: &str, value: Option<&str>) -> Command {
        let (set, unset) = change(name, value);
        Command::ChangeSecrets { app: APP, set, unset }
    }

    fn by_operator(name: &str, value: Option<&str>) -> Command {
        let (set, unset) = change(name, value);
        Command::ChangeSecretsAsOperator { app: APP, set, unset }
    }

    /// The state after the commands, as a restarted node has it.
    fn after(commands: impl IntoIterator<Item = Command>) -> Facts {
        let state = testing::state([testing::create_app(APP, "shop")].into_iter().chain(commands));
        Facts::from_facts(state.facts())
    }

    fn changed_by_tenant(commands: impl IntoIterator<Item = Command>) -> Vec<String> {
        after(commands).secrets_changed_by_tenant(APP).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn secret_is_the_tenants_until_the_operator_sets_or_removes_it() {
        let start = || vec![RAISE, token(false), by_operator("A", Some("1"))];
        assert!(changed_by_tenant(start()).is_empty());
        for (name, value) in [("B", Some("1")), ("A", Some("2")), ("A", None)] {
            let changed = || start().into_iter().chain([by_anyone(name, value)]);
            assert_eq!(changed_by_tenant(changed()), [name]);
            assert_eq!(changed_by_tenant(changed().chain([by_operator("C", Some("1"))])), [name]);
            assert_eq!(changed_by_tenant(changed().chain([Command::RevokeToken { id: TOKEN }])), [name]);
            for value in [Some("3"), None] {
                assert!(changed_by_tenant(changed().chain([by_operator(name, value)])).is_empty());
            }
        }
    }

    #[test]
    fn secret_of_an_earlier_level_is_the_operators_only_without_a_tenant() {
        let stored = || [Command::RaiseLevel { level: 2 }, by_anyone("A", Some("1"))].into_iter();
        assert!(changed_by_tenant(stored()).is_empty());
        assert!(changed_by_tenant(stored().chain([token(true)])).is_empty(), "a read-only token");
        assert!(changed_by_tenant(stored().chain([RAISE, token(false)])).is_empty());
        assert_eq!(changed_by_tenant(stored().chain([token(false)])), ["A"]);
        assert_eq!(changed_by_tenant(stored().chain([token(false), RAISE])), ["A"]);
    }

    #[test]
    fn no_such_fact_exists_below_its_level_or_after_its_app() {
        let revoked =
            after([Command::RaiseLevel { level: 2 }, token(false), Command::RevokeToken { id: TOKEN }]);
        assert!(revoked.fact(&FactKey::FormerTenant(ORG)).is_none());
        let destroyed = after([RAISE, by_operator("A", Some("1")), Command::DestroyApp { id: APP }]);
        assert!(destroyed.fact(&FactKey::OperatorSecrets(APP)).is_none());
    }
}
