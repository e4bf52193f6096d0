//! The remaining routes of `/v1`: the platform's regions, and the parts of the Machines API that this version does not
//! provide.

use std::collections::BTreeSet;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use skein_model::RegionCode;

use super::ApiState;
use super::auth::Caller;
use super::body::{JsonBody, ok};
use super::error::ApiError;
use super::route::{Access, Route, any, get, post};

/// The paths of the Machines API that are not implemented.
const NOT_SUPPORTED: [&str; 6] = [
    "/v1/apps/{app}/deploy_token",
    "/v1/orgs/{org}/machines",
    "/v1/tokens/authenticate",
    "/v1/tokens/authorize",
    "/v1/tokens/kms",
    "/v1/tokens/oidc",
];

/// The routes of this module. Programs in Machines can call all unimplemented routes, so that they get a 501 instead of
/// a 401 that suggests using a token.
pub(super) fn routes() -> Vec<Route> {
    let supported = [
        get("/v1/platform/regions", Access::Machine, regions),
        post("/v1/platform/placements", Access::Token, placements).reads(),
    ];
    supported.into_iter().chain(NOT_SUPPORTED.map(|path| any(path, Access::Machine, not_supported))).collect()
}

/// The list of regions. The fields exist in lower case, as the platform documents them, and capitalized, as the first
/// version of Skein sent them.
#[derive(Debug, Serialize)]
struct RegionList {
    regions: Vec<Region>,
    nearest: String,
    #[serde(rename = "Regions")]
    capital_regions: Vec<Region>,
    #[serde(rename = "Nearest")]
    capital_nearest: String,
}

#[derive(Debug, Clone, Serialize)]
struct Region {
    code: String,
    name: String,
    latitude: f64,
    longitude: f64,
    gateway_available: bool,
    requires_paid_plan: bool,
    deprecated: bool,
}

async fn regions(State(state): State<ApiState>) -> Response {
    let regions = state.node().regions.iter().map(|region| Region {
        code: region.code.to_string(),
        name: region.name.clone(),
        latitude: region.latitude,
        longitude: region.longitude,
        gateway_available: region.gateway,
        requires_paid_plan: false,
        deprecated: false,
    });
    let regions: Vec<Region> = regions.collect();
    let nearest = state.node().region.to_string();
    ok(&RegionList { capital_regions: regions.clone(), capital_nearest: nearest.clone(), regions, nearest })
}

/// The request `main.getPlacementsRequest` of the Machines API. The sizes of Machines and volumes are ignored, because
/// nodes have no size limits, and so are weights.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct GetPlacements {
    org_slug: String,
    /// Codes and aliases of regions, separated by commas; all when empty.
    region: String,
    count: Option<u32>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct Placement {
    region: RegionCode,
    count: u32,
    concurrency: u32,
}

/// Returns how many of the requested new Machines can go to each region. Regions nearest to this node come first.
async fn placements(
    State(state): State<ApiState>,
    caller: Caller,
    JsonBody(body): JsonBody<GetPlacements>,
) -> Result<Response, ApiError> {
    caller.org(&state.facts(), Some(body.org_slug.as_str()).filter(|org| !org.is_empty()))?;
    let node = state.node();
    let open: BTreeSet<RegionCode> = state.control().open_regions();
    let wanted: Vec<&str> = body.region.split(',').map(str::trim).filter(|name| !name.is_empty()).collect();
    if let Some(unknown) = wanted.iter().find(|name| node.regions.matches(name, node.region).is_none()) {
        node.regions.find(unknown).map_err(|error| ApiError::bad_request(error.to_string()))?;
    }
    let is_wanted =
        |region: RegionCode| wanted.is_empty() || wanted.iter().any(|name| node.regions.covers(name, region));
    let mut regions: Vec<RegionCode> = open.into_iter().filter(|region| is_wanted(*region)).collect();
    regions.sort_by_key(|region| node.regions.distance_km(node.region, *region) as u64);
    let regions = spread(&regions, body.count.unwrap_or(1).max(1));
    if regions.is_empty() {
        return Err(ApiError::unprocessable("no node there accepts Machines; see `skein status`")
            .with_code("insufficient_capacity"));
    }
    Ok(ok(&serde_json::json!({ "regions": regions })))
}

/// Spreads `count` Machines evenly over the regions. The first regions get the remainder.
fn spread(regions: &[RegionCode], count: u32) -> Vec<Placement> {
    let all = regions.len() as u32;
    let placement = |(index, region): (usize, &RegionCode)| {
        let count = count / all + u32::from((index as u32) < count % all);
        Placement { region: *region, count, concurrency: count }
    };
    regions.iter().enumerate().map(placement).filter(|placement| placement.count > 0).collect()
}

async fn not_supported(uri: Uri) -> ApiError {
    ApiError::not_supported(uri.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_machines_are_spread_evenly() {
        let regions = ["iad", "lhr", "nrt"].map(|region| region.parse().unwrap());
        let counts =
            |count| spread(&regions, count).iter().map(|placement| placement.count).collect::<Vec<_>>();
        assert_eq!((counts(1), counts(3), counts(5)), (vec![1], vec![1, 1, 1], vec![2, 2, 1]));
        assert_eq!(spread(&[], 3), []);
    }
}
