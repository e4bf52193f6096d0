//! Tokens for the API, and tokens with which nodes join.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::command::{Outcome, Refusal};
use super::fact::{Fact, FactKey};
use super::tables::Facts;
use super::types::cluster::{JoinToken, Scope, Token};
use super::types::operations::TokenLimits;
use crate::id::{AppId, TokenId};

impl Facts {
    /// All API tokens, by id.
    pub fn tokens(&self) -> impl Iterator<Item = &Arc<Token>> {
        self.tokens.values()
    }

    pub fn token(&self, id: TokenId) -> Option<&Arc<Token>> {
        self.tokens.get(&id)
    }

    /// The limits of a token. They are empty for most tokens.
    pub fn token_limits(&self, token: TokenId) -> TokenLimits {
        self.token_limits.get(&token).copied().unwrap_or(TokenLimits { token, expires_ms: None, app: None })
    }

    /// The token with that id, unless it has expired.
    pub fn valid_token(&self, id: TokenId, now_ms: u64) -> Option<&Arc<Token>> {
        self.token(id).filter(|_| self.token_limits(id).expires_ms.is_none_or(|end_ms| now_ms < end_ms))
    }

    pub(super) fn create_limited_token(
        &mut self,
        token: &Token,
        limits: TokenLimits,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if limits.app.is_some_and(|app| self.app(app).is_none_or(|app| token.scope != Scope::Org(app.org))) {
            return Err(Refusal::NotFound("app".into()));
        }
        self.create_token(token, changed)?;
        Ok(self.put(Fact::TokenLimits(TokenLimits { token: token.id, ..limits }), changed))
    }

    pub(super) fn revoke_tokens_of(
        &mut self,
        app: AppId,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<(), Refusal> {
        let all = self.token_limits.clone();
        let mut of_app = all.values().filter(|limits| limits.app == Some(app));
        of_app.try_for_each(|limits| self.revoke_token(limits.token, changed).map(drop))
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
        changed.extend(self.token_limits.remove(&id).map(|_| FactKey::TokenLimits(id)));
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
