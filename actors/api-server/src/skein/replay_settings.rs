//! Settings for replays between organizations and networks: which apps may replay requests to an organization's apps.
//! Callers that can change the organization can change these settings. To add another organization, the caller must
//! also be able to read that organization.

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use skein_api_types::{CrossNetworkReplays, ReplaySources};
use skein_model::facts::{Command, Facts, Org, Scope};
use skein_model::{OrgId, OrgSlug};

use crate::ApiState;
use crate::auth::Caller;
use crate::body::JsonBody;
use crate::body::complete::ok;
use crate::error::ApiError;

pub(super) async fn cross_network(
    State(state): State<ApiState>,
    caller: Caller,
    Path(org): Path<String>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let org = caller.org(&facts, Some(&org))?.id;
    let allowed = facts.replay_settings(org).cross_network_replays;
    Ok(ok(&CrossNetworkReplays { allow_all_cross_network_replays: allowed }))
}

pub(super) async fn set_cross_network(
    State(state): State<ApiState>,
    caller: Caller,
    Path(org): Path<String>,
    JsonBody(body): JsonBody<CrossNetworkReplays>,
) -> Result<Response, ApiError> {
    let org = caller.org(&state.facts(), Some(&org))?.id;
    let enabled = body.allow_all_cross_network_replays;
    state.propose(Command::SetCrossNetworkReplays { org, enabled }).await?;
    Ok(ok(&body))
}

/// Lists the slugs of the organizations whose apps may replay to this one's, in order.
pub(super) async fn sources(
    State(state): State<ApiState>,
    caller: Caller,
    Path(org): Path<String>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let org = caller.org(&facts, Some(&org))?.id;
    Ok(ok(&source_slugs(&facts, org)))
}

/// Adds organizations to the list and returns the new list.
pub(super) async fn add_sources(
    State(state): State<ApiState>,
    caller: Caller,
    Path(org): Path<String>,
    JsonBody(body): JsonBody<ReplaySources>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let org = caller.org(&facts, Some(&org))?.id;
    let sources = resolve_slugs(&body, |slug| resolve_readable(&facts, &caller, slug))?;
    state.propose(Command::AddReplaySources { org, sources: sources.into_iter().collect() }).await?;
    Ok(ok(&source_slugs(&state.facts(), org)))
}

/// Removes organizations from the list and returns the new list.
pub(super) async fn remove_sources(
    State(state): State<ApiState>,
    caller: Caller,
    Path(org): Path<String>,
    JsonBody(body): JsonBody<ReplaySources>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let org = caller.org(&facts, Some(&org))?;
    let sources = resolve_slugs(&body, |slug| resolve_removable(&facts, &caller, org, slug))?;
    let org = org.id;
    let sources = sources.into_iter().collect();
    state.propose(Command::RemoveReplaySources { org, sources }).await?;
    Ok(ok(&source_slugs(&state.facts(), org)))
}

fn source_slugs(facts: &Facts, org: OrgId) -> BTreeSet<OrgSlug> {
    let sources = facts.replay_settings(org).replay_sources;
    sources.into_iter().filter_map(|source| facts.org(source)).map(|org| org.slug.clone()).collect()
}

/// Resolves each slug of the body. There must be at least one slug and no duplicates.
fn resolve_slugs(
    body: &ReplaySources,
    org: impl Fn(&OrgSlug) -> Result<OrgId, ApiError>,
) -> Result<Vec<OrgId>, ApiError> {
    if body.slugs.is_empty() {
        return Err(ApiError::bad_request("name at least one organization"));
    }
    let mut seen = BTreeSet::new();
    if let Some(duplicate) = body.slugs.iter().find(|slug| !seen.insert(*slug)) {
        return Err(ApiError::bad_request(format!("the organization {duplicate} is named twice")));
    }
    body.slugs.iter().map(org).collect()
}

/// Resolves an organization that the caller can read.
fn resolve_readable(facts: &Facts, caller: &Caller, slug: &OrgSlug) -> Result<OrgId, ApiError> {
    let found = caller.org(facts, Some(slug.as_str()));
    found.map(|org| org.id).map_err(ApiError::from).map_err(|error| match error.status {
        StatusCode::FORBIDDEN => ApiError::forbidden(format!(
            "this token cannot read the organization {slug}, which adding it needs; use a token for the whole cluster"
        )),
        _ => no_org(slug),
    })
}

/// Resolves an organization for removal: one that is in the list, or for operators any that exists.
fn resolve_removable(facts: &Facts, caller: &Caller, org: &Org, slug: &OrgSlug) -> Result<OrgId, ApiError> {
    let found = facts.org_by_slug(slug.as_str()).map(|org| org.id);
    let listed = found.filter(|id| facts.replay_settings(org.id).replay_sources.contains(id));
    match (listed, caller.scope) {
        (Some(id), _) => Ok(id),
        (None, Scope::Cluster) => found.ok_or_else(|| no_org(slug)),
        // The response does not reveal whether the organization exists.
        (None, Scope::Org(_)) => Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!(
                "{slug} is not among the organizations that may replay to {0}; \
                 `skein orgs replay-sources list -o {0}` shows them",
                org.slug
            ),
        )),
    }
}

fn no_org(slug: &OrgSlug) -> ApiError {
    let error = format!("there is no organization {slug}; `skein orgs list` shows them");
    ApiError::new(StatusCode::NOT_FOUND, error)
}

#[cfg(test)]
mod tests;
