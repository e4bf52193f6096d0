//! Authenticates callers of the API.
//!
//! Every invalid token gets the same 401 response, whatever is wrong with it.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use skein_clock as clock;
pub(crate) use skein_control::Caller;
use skein_control::{Call, ReleaseToken};
use skein_model::TokenId;
use skein_model::facts::{Facts, Scope, Token};
use skein_node::{CallingMachine, TokenText, local_token, machine_token};

use super::ApiState;
use super::error::ApiError;

pub(crate) fn from_local_token(state: &ApiState, headers: &HeaderMap, from_peer: bool) -> Option<Caller> {
    let identity = &state.node().identity;
    let local_secret = (!from_peer).then(|| identity.local_secret());
    local_token::is_valid(bearer(headers)?, local_secret, identity.data_key(), clock::unix_ms())
        .then_some(Caller::LOCAL)
}

/// Authenticates the caller from the request's headers, by an API token or by the token that a node adds for a
/// Machine.
pub(crate) fn authenticate(state: &ApiState, headers: &HeaderMap) -> Result<Caller, ApiError> {
    let facts = state.facts();
    let data_key = state.node().identity.data_key();
    if let Some(token) = bearer(headers).and_then(|text| ReleaseToken::verify(data_key, text)) {
        return Caller::of_release(&facts, token).map_err(|_| ApiError::unauthenticated());
    }
    let machine_app = bearer(headers).and_then(|text| machine_token::app(data_key, text, clock::unix_ms()));
    match machine_app {
        Some(app) => {
            let org = facts.app(app).ok_or_else(ApiError::unauthenticated)?.org;
            Ok(Caller {
                scope: Scope::Org(org),
                read_only: false,
                token: TokenId(app.0),
                machine_app: Some(app),
                only_app: None,
                release: None,
            })
        }
        None => from_api_token(&facts, headers),
    }
}

/// Authenticates a caller with an API token against the given cluster store state.
pub(crate) fn from_api_token(state: &Facts, headers: &HeaderMap) -> Result<Caller, ApiError> {
    let text = bearer(headers).ok_or_else(ApiError::unauthenticated)?;
    let presented = TokenText::parse(text).ok_or_else(ApiError::unauthenticated)?;
    let stored: &Token = state.token(presented.id).ok_or_else(ApiError::unauthenticated)?;
    if !presented.has_hash(&stored.hash) {
        return Err(ApiError::unauthenticated());
    }
    state.valid_token(stored.id, clock::unix_ms()).ok_or_else(ApiError::unauthenticated)?;
    let only_app = state.token_limits(stored.id).app;
    Ok(Caller {
        scope: stored.scope,
        read_only: stored.read_only,
        token: stored.id,
        machine_app: None,
        only_app,
        release: None,
    })
}

/// Whether the request carries a token, valid or not.
pub(crate) fn has_token(headers: &HeaderMap) -> bool {
    bearer(headers).is_some()
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.trim().split_once(' ')?;
    let is_supported = scheme.eq_ignore_ascii_case("bearer") || scheme.eq_ignore_ascii_case("flyv1");
    is_supported.then(|| token.trim())
}

/// The caller that the route's access check has admitted.
impl FromRequestParts<ApiState> for Caller {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, _state: &ApiState) -> Result<Self, ApiError> {
        let admitted = parts.extensions.get::<Self>().copied();
        admitted.ok_or_else(|| ApiError::internal("the route has not checked its caller"))
    }
}

impl FromRequestParts<ApiState> for Call {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, state: &ApiState) -> Result<Self, ApiError> {
        let caller = Caller::from_request_parts(parts, state).await?;
        let from_machine = parts.extensions.get().map(|CallingMachine(id)| *id);
        Ok(Self { caller, headers: parts.headers.clone(), from_machine })
    }
}

#[cfg(test)]
mod tests;
