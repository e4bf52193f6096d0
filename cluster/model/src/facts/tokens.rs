//! Tokens for the API, and tokens with which nodes join.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::command::{Outcome, Refusal};
use super::fact::FactKey;
use super::tables::Facts;
use super::types::cluster::{JoinToken, Scope, Token};
use crate::id::TokenId;

impl Facts {
    /// All API tokens, by id.
    pub fn tokens(&self) -> impl Iterator<Item = &Arc<Token>> {
        self.tokens.values()
    }

    pub fn token(&self, id: TokenId) -> Option<&Arc<Token>> {
        self.tokens.get(&id)
    }

    /// All join tokens, by id, including those that are used up or expired.
    pub fn join_tokens(&self) -> impl Iterator<Item = &Arc<JoinToken>> {
        self.join_tokens.values()
    }

    pub(super) fn create_token(
        &mut self,
        token: &Token,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if let Scope::Org(org) = token.scope
            && !self.orgs.contains_key(&org)
        {
            return Err(Refusal::NotFound("organization".into()));
        }
        self.tokens.insert(token.id, Arc::new(token.clone()));
        changed.insert(FactKey::Token(token.id));
        Ok(Outcome::Done)
    }

    pub(super) fn revoke_token(
        &mut self,
        id: TokenId,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let token = self.tokens.remove(&id).ok_or_else(|| Refusal::NotFound("token".into()))?;
        self.remember_tenant(&token, changed);
        changed.insert(FactKey::Token(id));
        Ok(Outcome::Done)
    }

    pub(super) fn create_join_token(
        &mut self,
        token: &JoinToken,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.join_tokens.insert(token.id, Arc::new(token.clone()));
        changed.insert(FactKey::JoinToken(token.id));
        Ok(Outcome::Done)
    }

    pub(super) fn revoke_join_token(
        &mut self,
        id: TokenId,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.join_tokens.remove(&id).ok_or_else(|| Refusal::NotFound("join token".into()))?;
        changed.insert(FactKey::JoinToken(id));
        Ok(Outcome::Done)
    }
}
