//! Secrets of apps: environment variables for Machines, and keys for signing and encryption through the API.
//! The API never returns their values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::FactKey;
use super::types::apps::{MAX_SECRETS, Secret};
use crate::id::{AppId, SecretName};

/// The largest total size of an app's encrypted secrets, in bytes. They have to fit into the environment of a process.
const MAX_TOTAL: usize = 1 << 20;

impl Facts {
    /// The environment variables among the secrets of an app, by name.
    pub fn secrets_of(&self, app: AppId) -> impl Iterator<Item = &Arc<Secret>> {
        self.all_secrets_of(app).filter(|secret| secret.key.is_none())
    }

    /// The keys among the secrets of an app, by name.
    pub fn secret_keys_of(&self, app: AppId) -> impl Iterator<Item = &Arc<Secret>> {
        self.all_secrets_of(app).filter(|secret| secret.key.is_some())
    }

    fn all_secrets_of(&self, app: AppId) -> impl Iterator<Item = &Arc<Secret>> {
        self.secrets.values().filter(move |secret| secret.app == app)
    }

    /// Sets and removes secrets of an app. Either all changes are applied or none. Removing an unknown
    /// secret is not an error.
    pub(super) fn change_secrets(
        &mut self,
        app: AppId,
        set: &[Secret],
        unset: &BTreeSet<SecretName>,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if !self.apps.contains_key(&app) {
            return Err(Refusal::NotFound("app".into()));
        }
        for name in unset {
            if self.secrets.remove(&(app, name.clone())).is_some() {
                changed.insert(FactKey::Secret(app, name.clone()));
            }
        }
        for secret in set {
            let key = (app, secret.name.clone());
            let known = self.secrets.get(&key);
            if known.is_some_and(|known| known.key.is_some() != secret.key.is_some()) {
                return Err(Refusal::SecretKindDiffers(secret.name.clone()));
            }
            let created_ms = known.map_or(secret.created_ms, |known| known.created_ms);
            changed.insert(FactKey::Secret(app, secret.name.clone()));
            self.secrets.insert(key, Arc::new(Secret { app, created_ms, ..secret.clone() }));
        }
        let total: usize = self.all_secrets_of(app).map(|secret| secret.sealed.len()).sum();
        if self.all_secrets_of(app).count() > MAX_SECRETS || total > MAX_TOTAL {
            return Err(Refusal::TooManySecrets);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn remove_secrets_of(&mut self, app: AppId, changed: &mut BTreeSet<FactKey>) {
        self.set_operator_digests(app, BTreeMap::new(), changed);
        let names: Vec<SecretName> = self.all_secrets_of(app).map(|secret| secret.name.clone()).collect();
        for name in names {
            self.secrets.remove(&(app, name.clone()));
            changed.insert(FactKey::Secret(app, name));
        }
    }
}

#[cfg(test)]
mod tests {
    use ulid::Ulid;

    use super::*;
    use crate::facts::types::apps::KeyKind;
    use crate::facts::{Command, Proposal};
    use crate::testing;

    const APP: AppId = AppId(Ulid(5));

    fn secret(name: &str, at: u64) -> Secret {
        let name = name.parse().unwrap();
        let digest = at.to_string();
        Secret { app: APP, name, sealed: vec![1, 2], digest, created_ms: at, updated_ms: at, key: None }
    }

    fn change(state: &mut Facts, at: u64, set: Vec<Secret>, unset: &[&str]) -> Result<Outcome, Refusal> {
        let unset = unset.iter().map(|name| name.parse().unwrap()).collect();
        let command = Command::ChangeSecrets { app: APP, set, unset };
        state.apply(&Proposal { request: Ulid(at.into()), now_ms: at, command }).0
    }

    #[test]
    fn secrets_are_replaced_and_removed_alone_or_with_their_app() {
        let mut state = testing::state([testing::create_app(APP, "shop")]);
        change(&mut state, 1_001, vec![secret("A", 1), secret("B", 1)], &[]).unwrap();
        change(&mut state, 1_002, vec![secret("A", 2)], &["B", "NONE"]).unwrap();
        let mut state = Facts::from_facts(state.facts());
        let found: Vec<_> = state
            .secrets_of(APP)
            .map(|secret| (secret.name.to_string(), secret.created_ms, secret.updated_ms))
            .collect();
        assert_eq!(found, [("A".to_owned(), 1, 2)]);
        let command = Command::DestroyApp { id: APP };
        state.apply(&Proposal { request: Ulid(1_003), now_ms: 3, command }).0.unwrap();
        assert_eq!(state.secrets_of(APP).count(), 0);
    }

    #[test]
    fn secret_keys_and_variables_have_separate_lists_and_unique_names() {
        let mut state = testing::state([testing::create_app(APP, "shop")]);
        let key = |name| Secret { key: Some(KeyKind::Hs256), ..secret(name, 1) };
        change(&mut state, 1_001, vec![secret("A", 1), key("B")], &[]).unwrap();
        assert_eq!(state.secrets_of(APP).map(|secret| secret.name.as_str()).collect::<Vec<_>>(), ["A"]);
        assert_eq!(state.secret_keys_of(APP).map(|secret| secret.name.as_str()).collect::<Vec<_>>(), ["B"]);
        for (number, wrong) in [key("A"), secret("B", 2)].into_iter().enumerate() {
            let refusal = Refusal::SecretKindDiffers(wrong.name.clone());
            assert_eq!(change(&mut state, 1_002 + number as u64, vec![wrong], &[]), Err(refusal));
        }
    }

    #[test]
    fn number_and_size_of_secrets_per_app_are_limited() {
        let mut state = testing::state([testing::create_app(APP, "shop")]);
        let many: Vec<Secret> = (0..=MAX_SECRETS).map(|number| secret(&format!("S{number}"), 1)).collect();
        assert_eq!(change(&mut state, 1_001, many.clone(), &[]), Err(Refusal::TooManySecrets));
        assert_eq!(state.secrets_of(APP).count(), 0, "no secret is stored");
        change(&mut state, 1_002, many[1..].to_vec(), &[]).unwrap();
        let long = |name| Secret { sealed: vec![0; MAX_TOTAL / 2], ..secret(name, 1) };
        assert_eq!(
            change(&mut state, 1_003, vec![long("S1"), long("S2")], &[]),
            Err(Refusal::TooManySecrets)
        );
    }
}
