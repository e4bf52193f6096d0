//! Authenticates callers of the API, and decides which apps and organizations they can access.
//!
//! Every invalid token gets the same 401 response, whatever is wrong with it.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use skein_clock as clock;
use skein_machine::privileged::Author;
use skein_model::facts::{App, Facts, Org, Scope, Token};
use skein_model::{AppId, OrgId, TokenId};
use skein_node::{TokenText, local_token, machine_token};

use super::ApiState;
use super::error::ApiError;
use super::release_token::ReleaseToken;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Caller {
    /// The organization or cluster that the token is valid for.
    pub(crate) scope: Scope,
    /// Whether the token allows only reads.
    pub(crate) read_only: bool,
    /// The token's public id. For a program in a Machine and for a release, the id of its app.
    pub(crate) token: TokenId,
    /// Set when the caller is a program in a Machine: the only app that it can access.
    pub(crate) machine_app: Option<AppId>,
    /// Set for a token that is limited to one app.
    pub(crate) only_app: Option<AppId>,
    /// Set when a node calls for a release.
    pub(crate) release: Option<ReleaseToken>,
}

impl Caller {
    /// Root on a server of the cluster.
    pub(crate) const LOCAL: Self = Self {
        scope: Scope::Cluster,
        read_only: false,
        token: TokenId(ulid::Ulid(0)),
        machine_app: None,
        only_app: None,
        release: None,
    };

    pub(crate) fn from_local_token(state: &ApiState, headers: &HeaderMap, from_peer: bool) -> Option<Self> {
        let identity = &state.node().identity;
        let local_secret = (!from_peer).then(|| identity.local_secret());
        local_token::is_valid(bearer(headers)?, local_secret, identity.data_key(), clock::unix_ms())
            .then_some(Self::LOCAL)
    }

    /// Authenticates the caller from the request's headers, by an API token or by the token that a node adds for a
    /// Machine.
    pub(crate) fn authenticate(state: &ApiState, headers: &HeaderMap) -> Result<Self, ApiError> {
        let facts = state.facts();
        let data_key = state.node().identity.data_key();
        if let Some(token) = bearer(headers).and_then(|text| ReleaseToken::verify(data_key, text)) {
            let org = facts
                .app(token.app)
                .filter(|_| token.is_valid(&facts))
                .ok_or_else(ApiError::unauthenticated)?
                .org;
            let scope = if token.is_operator { Scope::Cluster } else { Scope::Org(org) };
            return Ok(Self {
                scope,
                read_only: false,
                token: TokenId(token.app.0),
                machine_app: None,
                only_app: None,
                release: Some(token),
            });
        }
        let machine_app =
            bearer(headers).and_then(|text| machine_token::app(data_key, text, clock::unix_ms()));
        match machine_app {
            Some(app) => {
                let org = facts.app(app).ok_or_else(ApiError::unauthenticated)?.org;
                Ok(Self {
                    scope: Scope::Org(org),
                    read_only: false,
                    token: TokenId(app.0),
                    machine_app: Some(app),
                    only_app: None,
                    release: None,
                })
            }
            None => Self::from_api_token(&facts, headers),
        }
    }

    /// Authenticates a caller with an API token against the given cluster store state.
    pub(crate) fn from_api_token(state: &Facts, headers: &HeaderMap) -> Result<Self, ApiError> {
        let text = bearer(headers).ok_or_else(ApiError::unauthenticated)?;
        let presented = TokenText::parse(text).ok_or_else(ApiError::unauthenticated)?;
        let stored: &Token = state.token(presented.id).ok_or_else(ApiError::unauthenticated)?;
        if !presented.has_hash(&stored.hash) {
            return Err(ApiError::unauthenticated());
        }
        state.valid_token(stored.id, clock::unix_ms()).ok_or_else(ApiError::unauthenticated)?;
        let only_app = state.token_limits(stored.id).app;
        Ok(Self {
            scope: stored.scope,
            read_only: stored.read_only,
            token: stored.id,
            machine_app: None,
            only_app,
            release: None,
        })
    }

    /// Whether the caller can access everything of an organization.
    pub(crate) fn can_access_org(&self, org: OrgId) -> bool {
        match self.scope {
            Scope::Cluster => true,
            Scope::Org(own) => own == org && self.machine_app.is_none() && self.only_app.is_none(),
        }
    }

    pub(crate) fn can_access_app(&self, app: &App) -> bool {
        self.can_access_org(app.org) || self.machine_app.or(self.only_app) == Some(app.id)
    }

    /// Whether the token is valid for the whole cluster.
    pub(crate) fn is_operator(&self) -> bool {
        self.scope == Scope::Cluster
    }

    /// Drops a setting unless the caller is a release.
    pub(crate) fn if_release<T>(&self, setting: Option<T>) -> Option<T> {
        self.release.and(setting)
    }

    pub(crate) fn author(&self) -> Author {
        if self.is_operator() { Author::Operator } else { Author::Organization }
    }

    /// Fails with 403 unless the token is valid for the whole cluster.
    pub(crate) fn require_operator(&self) -> Result<(), ApiError> {
        if self.is_operator() {
            return Ok(());
        }
        Err(ApiError::forbidden("this needs a token for the whole cluster"))
    }

    /// Finds an organization by slug. Without a slug, returns the token's own organization.
    pub(crate) fn org<'a>(&self, state: &'a Facts, slug: Option<&str>) -> Result<&'a Org, ApiError> {
        let found = match (slug, self.scope) {
            (Some(slug), _) => state.org_by_slug(slug),
            (None, Scope::Org(own)) => state.org(own),
            (None, Scope::Cluster) => return Err(ApiError::bad_request("org_slug is needed")),
        };
        match (found, self.scope) {
            (Some(org), _) if self.can_access_org(org.id) => Ok(org),
            (_, Scope::Cluster) => Err(ApiError::not_found("organization")),
            // The response does not reveal whether the organization exists.
            (_, Scope::Org(_)) => Err(ApiError::forbidden("this token belongs to another organization")),
        }
    }

    /// Finds an app by name. An app of another organization gives 403 instead of 404, so that a client can tell a taken
    /// name from a free one.
    pub(crate) fn app<'a>(&self, state: &'a Facts, name: &str) -> Result<&'a App, ApiError> {
        let app = state.app_by_name(name).ok_or_else(|| ApiError::not_found("app"))?;
        if self.can_access_app(app) {
            return Ok(app);
        }
        Err(ApiError::forbidden(match self.machine_app {
            Some(_) => "without a token, a program in a Machine reaches its own app only",
            None if self.only_app.is_some() => "this token is limited to another app",
            None => "this app belongs to another organization",
        }))
    }

    /// Finds an app by name for routes below the app. An app of another organization gives 404.
    pub(crate) fn accessible_app<'a>(&self, state: &'a Facts, name: &str) -> Result<&'a App, ApiError> {
        self.app(state, name).map_err(|_| ApiError::not_found("app"))
    }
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
impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        let admitted = parts.extensions.get::<Self>().copied();
        admitted.ok_or_else(|| ApiError::internal("the route has not checked its caller"))
    }
}

#[cfg(test)]
mod tests;
