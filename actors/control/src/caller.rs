//! Who asks for an operation, and which apps and organizations that caller can access.

use http::HeaderMap;
use skein_machine::privileged::Author;
use skein_model::facts::{App, Facts, Org, Scope};
use skein_model::{AppId, MachineId, OrgId, TokenId};

use crate::error::{AccessError, ControlError, RequestError};
use crate::release_token::ReleaseToken;

/// A caller that this node has admitted, with what other nodes need to admit it too.
#[derive(Clone)]
pub struct Call {
    pub caller: Caller,
    /// Those of the client's request, with its token and the nonce of its lease. A release on this node has none.
    pub headers: HeaderMap,
    /// The Machine of this node whose program calls.
    pub from_machine: Option<MachineId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller {
    /// The organization or cluster that the token is valid for.
    pub scope: Scope,
    /// Whether the token allows only reads.
    pub read_only: bool,
    /// The token's public id. For a program in a Machine and for a release, the id of its app.
    pub token: TokenId,
    /// Set when the caller is a program in a Machine: the only app that it can access.
    pub machine_app: Option<AppId>,
    /// Set for a token that is limited to one app.
    pub only_app: Option<AppId>,
    /// Set when a node calls for a release.
    pub release: Option<ReleaseToken>,
}

impl Caller {
    /// Root on a server of the cluster.
    pub const LOCAL: Self = Self {
        scope: Scope::Cluster,
        read_only: false,
        token: TokenId(ulid::Ulid(0)),
        machine_app: None,
        only_app: None,
        release: None,
    };

    /// A node that acts for a release.
    pub fn of_release(facts: &Facts, token: ReleaseToken) -> Result<Self, ControlError> {
        let org = facts.app(token.app).ok_or(ControlError::NotFound("app"))?.org;
        if !token.is_valid(facts) {
            return Err(AccessError::NotDriver.into());
        }
        let scope = if token.is_operator { Scope::Cluster } else { Scope::Org(org) };
        Ok(Self { scope, token: TokenId(token.app.0), release: Some(token), ..Self::LOCAL })
    }

    /// Whether the caller can access everything of an organization.
    pub fn can_access_org(&self, org: OrgId) -> bool {
        match self.scope {
            Scope::Cluster => true,
            Scope::Org(own) => own == org && self.machine_app.is_none() && self.only_app.is_none(),
        }
    }

    pub fn can_access_app(&self, app: &App) -> bool {
        self.can_access_org(app.org) || self.machine_app.or(self.only_app) == Some(app.id)
    }

    /// Whether the token is valid for the whole cluster.
    pub fn is_operator(&self) -> bool {
        self.scope == Scope::Cluster
    }

    /// Drops a setting unless the caller is a release.
    pub fn if_release<T>(&self, setting: Option<T>) -> Option<T> {
        self.release.and(setting)
    }

    pub fn author(&self) -> Author {
        if self.is_operator() { Author::Operator } else { Author::Organization }
    }

    /// Fails unless the token is valid for the whole cluster.
    pub fn require_operator(&self) -> Result<(), ControlError> {
        if self.is_operator() {
            return Ok(());
        }
        Err(AccessError::NotOperator.into())
    }

    /// Finds an organization by slug. Without a slug, returns the token's own organization.
    pub fn org<'a>(&self, state: &'a Facts, slug: Option<&str>) -> Result<&'a Org, ControlError> {
        let found = match (slug, self.scope) {
            (Some(slug), _) => state.org_by_slug(slug),
            (None, Scope::Org(own)) => state.org(own),
            (None, Scope::Cluster) => return Err(RequestError::Missing("org_slug").into()),
        };
        match (found, self.scope) {
            (Some(org), _) if self.can_access_org(org.id) => Ok(org),
            (_, Scope::Cluster) => Err(ControlError::NotFound("organization")),
            // The response does not reveal whether the organization exists.
            (_, Scope::Org(_)) => Err(AccessError::OtherOrg.into()),
        }
    }

    /// Finds an app by name. An app of another organization is refused and not hidden, so that a client can tell a taken
    /// name from a free one.
    pub fn app<'a>(&self, state: &'a Facts, name: &str) -> Result<&'a App, ControlError> {
        let app = state.app_by_name(name).ok_or(ControlError::NotFound("app"))?;
        if self.can_access_app(app) {
            return Ok(app);
        }
        Err(ControlError::Access(match self.machine_app {
            Some(_) => AccessError::NotOwnApp,
            None if self.only_app.is_some() => AccessError::OtherApp,
            None => AccessError::AppOfOtherOrg,
        }))
    }

    /// Finds an app by name for routes below the app. An app of another organization is not found.
    pub fn accessible_app<'a>(&self, state: &'a Facts, name: &str) -> Result<&'a App, ControlError> {
        self.app(state, name).map_err(|_| ControlError::NotFound("app"))
    }
}
