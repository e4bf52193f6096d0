//! `GET /v1/orgs/{org}/volumes`: the volumes of all apps of an organization, in pages.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::response::Response;
use skein_api_types::volumes::VolumeJson;
use skein_control::volumes::{state_name, volume_json};
use skein_model::facts::{Facts, Volume};
use skein_model::region::Regions;
use skein_model::{OrgId, OrgSlug, RegionCode};

use crate::ApiState;
use crate::auth::Caller;
use crate::body::{Params, ok};
use crate::error::ApiError;

/// The default and the maximum number of volumes per page.
const MAX_PAGE_SIZE: usize = 1_000;

/// The states that clients know (<https://fly.io/docs/volumes/volume-states/>, and `GetVolumes` of fly-go). Volumes of
/// Skein are only ever `created` or `destroyed`.
const STATES: [&str; 13] = [
    "created",
    "creating",
    "destroyed",
    "destroying",
    "enabling_remote_export",
    "extending",
    "fork_cleanup",
    "hydrating",
    "pending_destroy",
    "recovering",
    "restoring",
    "scheduling_destroy",
    "waiting_for_detach",
];

/// The filter of a list, from the query parameters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Filter<'a> {
    /// A code or an alias such as `eu`.
    region: Option<&'a str>,
    /// All states if the list is empty.
    states: Vec<&'a str>,
    deleted: bool,
}

impl<'a> Filter<'a> {
    fn parse(params: &'a Params) -> Result<Self, ApiError> {
        if params.get("updated_after").is_some() {
            return Err(ApiError::not_supported("updated_after of volumes"));
        }
        let states = params.all("state").flat_map(|list| list.split(',')).map(str::trim);
        let states: Vec<&str> = states.filter(|state| !state.is_empty()).collect();
        if let Some(unknown) = states.iter().find(|state| !STATES.contains(state)) {
            let known = STATES.join(", ");
            return Err(ApiError::bad_request(format!("state must be one of {known}, not {unknown:?}")));
        }
        Ok(Self { region: params.get("region"), states, deleted: params.flag("include_deleted") })
    }

    fn matches(&self, regions: &Regions, volume: &Volume, region: Option<RegionCode>) -> bool {
        (self.deleted || !volume.is_destroyed)
            && (self.states.is_empty() || self.states.contains(&state_name(volume)))
            && is_in_region(regions, region, self.region)
    }
}

/// Whether the requested region, a code or an alias such as `eu`, includes `region`. The case does not matter. Without
/// a requested region, the result is true.
fn is_in_region(regions: &Regions, region: Option<RegionCode>, requested: Option<&str>) -> bool {
    let Some(requested) = requested.map(str::to_ascii_lowercase) else { return true };
    region.is_some_and(|region| regions.covers(&requested, region))
}

/// The size of a page. A limit of 0 means the default.
fn parse_limit(params: &Params) -> Result<usize, ApiError> {
    let limit = params.get("limit").map(str::parse::<usize>).transpose();
    let limit = limit.map_err(|_| ApiError::bad_request("limit must be a number"))?;
    Ok(limit.filter(|limit| *limit > 0).map_or(MAX_PAGE_SIZE, |limit| limit.min(MAX_PAGE_SIZE)))
}

/// One page of an organization's volumes by id, and whether more follow. `cursor` is the last id of the previous page.
fn page<'a>(
    facts: &'a Facts,
    regions: &Regions,
    org: OrgId,
    filter: &Filter<'_>,
    cursor: &str,
    limit: usize,
) -> (Vec<&'a Arc<Volume>>, bool) {
    let is_listed = |volume: &&Arc<Volume>| {
        volume.id.as_str() > cursor
            && facts.app(volume.app).is_some_and(|app| app.org == org)
            && filter.matches(regions, volume, facts.node(volume.node).map(|node| node.region))
    };
    let mut remaining = facts.all_volumes().filter(is_listed);
    (remaining.by_ref().take(limit).collect(), remaining.next().is_some())
}

pub(super) async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Path(org): Path<OrgSlug>,
    params: Params,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let cluster_view = state.node().reader.load();
    let org = caller.org(&facts, Some(org.as_str()))?.id;
    let filter = Filter::parse(&params)?;
    let limit = parse_limit(&params)?;
    let cursor = params.get("cursor").unwrap_or_default();
    let (volumes, has_more) = page(&facts, &state.node().regions, org, &filter, cursor, limit);
    let last = volumes.last().map(|volume| volume.id.as_str()).unwrap_or_default();
    let next_cursor = if has_more { last } else { "" };
    let listed: Vec<VolumeJson> =
        volumes.iter().map(|volume| volume_json(&facts, &cluster_view, volume)).collect();
    Ok(ok(&serde_json::json!({ "volumes": listed, "last_volume_id": last, "next_cursor": next_cursor })))
}

#[cfg(test)]
mod tests {
    use axum::extract::FromRequestParts;
    use axum::http::Request;
    use skein_model::facts::{App, Fact};
    use skein_model::{AppId, NetworkId, NodeNumber};
    use ulid::Ulid;

    use super::*;

    const ORG: OrgId = OrgId(Ulid(1));

    async fn params(query: &str) -> Params {
        let (mut parts, ()) = Request::get(format!("/x?{query}")).body(()).unwrap().into_parts();
        Params::from_request_parts(&mut parts, &()).await.unwrap()
    }

    fn volume(id: u64, app: AppId, is_destroyed: bool) -> Fact {
        Fact::Volume(Volume {
            id: format!("vol_{id:012}").parse().unwrap(),
            app,
            node: NodeNumber(1),
            name: "data".parse().unwrap(),
            size_gb: 1,
            snapshot_retention: 5,
            auto_backup: true,
            created_ms: 0,
            is_destroyed,
        })
    }

    fn app(id: AppId, name: &str, org: OrgId) -> Fact {
        Fact::App(App { id, name: name.parse().unwrap(), org, network: NetworkId(1), created_ms: 0 })
    }

    /// The volumes 1 to 5 of the organization, of which 4 is destroyed, and volume 6 of another organization.
    fn facts() -> Facts {
        let [shop, desk, rival] = [1, 2, 3].map(|id| AppId(Ulid(id)));
        let apps = [app(shop, "shop", ORG), app(desk, "desk", ORG), app(rival, "rival", OrgId(Ulid(2)))];
        let owners = [shop, desk, shop, desk, shop, rival];
        let volumes = (1..).zip(owners).map(|(id, app)| volume(id, app, id == 4));
        Facts::from_facts(apps.into_iter().chain(volumes))
    }

    /// The numbers of the volumes on the page that a query requests, and whether more follow.
    async fn listed(query: &str) -> (Vec<u64>, bool) {
        let facts = facts();
        let params = params(query).await;
        let filter = Filter::parse(&params).unwrap();
        let limit = parse_limit(&params).unwrap();
        let cursor = params.get("cursor").unwrap_or_default();
        let (volumes, has_more) = page(&facts, &Regions::default(), ORG, &filter, cursor, limit);
        let number = |volume: &&Arc<Volume>| volume.id.as_str()["vol_".len()..].parse().unwrap();
        (volumes.iter().map(number).collect(), has_more)
    }

    #[tokio::test]
    async fn list_is_filtered_by_state() {
        for (query, expected) in [
            ("", vec![1, 2, 3, 5]),
            ("state=created&summary=true", vec![1, 2, 3, 5]),
            ("include_deleted=true", vec![1, 2, 3, 4, 5]),
            ("include_deleted=true&state=destroyed,pending_destroy", vec![4]),
            ("state=hydrating", vec![]),
        ] {
            assert_eq!(listed(query).await, (expected, false), "{query}");
        }
    }

    #[tokio::test]
    async fn pages_follow_each_other_by_cursor() {
        assert_eq!(listed("limit=2").await, (vec![1, 2], true));
        assert_eq!(listed("limit=2&cursor=vol_000000000002").await, (vec![3, 5], false));
        assert_eq!(listed("limit=0").await.0.len(), 4);
    }

    #[tokio::test]
    async fn unknown_states_and_missing_filters_are_refused() {
        for (query, status) in [("state=nonsense", 400), ("updated_after=2025-01-01T00:00:00Z", 501)] {
            let error = Filter::parse(&params(query).await).unwrap_err();
            assert_eq!(error.status, status, "{query}: {}", error.message);
        }
        assert_eq!(parse_limit(&params("limit=all").await).unwrap_err().status, 400);
    }

    #[test]
    fn region_filter_takes_codes_and_aliases_in_any_case() {
        let regions = Regions::default();
        let matches = |requested| is_in_region(&regions, Some("lhr".parse().unwrap()), requested);
        for requested in [None, Some("lhr"), Some("LHR"), Some("eu"), Some("EU"), Some("any")] {
            assert!(matches(requested), "{requested:?}");
        }
        for requested in ["iad", "IAD", "us", "lh", "nowhere"] {
            assert!(!matches(Some(requested)), "{requested}");
        }
    }
}
