//! `GET /skein/v1/events`: the activity of the cluster as server-sent events, for the dashboard and `skein top`;
//! and `GET /skein/v1/requests`, which finds recent requests.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, Uri, header};
use axum::response::Response;
use bytes::Bytes;
use http_body_util::channel::Channel;
use skein_api_types::activity::{RequestFilter, RequestSummary, Scope, View};
use skein_control::Call;
use skein_model::facts;

use super::explain::can_see_record;
use crate::admission::Grant;
use crate::auth::Caller;
use crate::body::Params;
use crate::body::complete::ok;
use crate::error::ApiError;
use crate::{ApiState, forward};

/// A client that takes no data for this time is disconnected. Otherwise the activity would be collected without a
/// reader.
const STALLED_CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of requests in a response of `/skein/v1/requests`.
const MAX_REQUESTS: usize = 200;

/// Streams the activity of the cluster: the event `state` with all rows, then `changes` until the client disconnects,
/// its token is revoked or the node ends. With the parameter `once`, the stream ends after the first event.
pub(super) async fn events(
    State(state): State<ApiState>,
    caller: Caller,
    grant: Grant,
    params: Params,
) -> Response {
    let is_single = params.flag("once");
    let (mut sender, body) = Channel::<Bytes>::new(1);
    let mut watcher = state.node().activity.watch();
    let mut view = View::new(match caller.scope {
        facts::Scope::Cluster => Scope::Cluster,
        facts::Scope::Org(org) => Scope::Org(org),
    });
    grant.spawn(async move {
        let mut name = "state";
        while let Some(activity) = watcher.next().await {
            let Some(event) = view.next(&activity) else { continue };
            // Serialization cannot fail, because the event has no map with keys that JSON cannot represent.
            let Ok(json) = serde_json::to_string(&event) else { return };
            let message = Bytes::from(format!("event: {name}\ndata: {json}\n\n"));
            let sent = tokio::time::timeout(STALLED_CLIENT_TIMEOUT, sender.send_data(message)).await;
            if is_single || !matches!(sent, Ok(Ok(()))) {
                return;
            }
            name = "changes";
        }
    });
    let mut response = Response::new(Body::new(body));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Returns the newest requests that match all given parameters, from the records of all edges. `app`, `region`,
/// `status` (`404`, `5xx` or `none`), `code`, `min_ms` and `notable` select requests, and `limit` bounds their number.
pub(super) async fn requests(
    State(state): State<ApiState>,
    uri: Uri,
    params: Params,
    call: Call,
) -> Result<Response, ApiError> {
    let filter = filter(&params)?;
    let limit = number(&params, "limit")?.unwrap_or(u64::MAX);
    let limit = usize::try_from(limit).unwrap_or(usize::MAX).min(MAX_REQUESTS);
    let node = state.node();
    let is_selected = |record: &_| can_see_record(&call.caller, record) && filter.matches(record);
    let mut found = node.edge.requests(limit, is_selected);
    if !call.is_forwarded() {
        let target = forward::target(&uri);
        let cluster_view = node.reader.load();
        let others = cluster_view.nodes.iter().filter(|(number, other)| {
            let is_selected = filter.region.is_none_or(|region| region == other.record.region);
            other.alive && is_selected && **number != node.number
        });
        let others = others.map(|(number, _)| *number);
        let answers = state.control().ask_all::<Vec<RequestSummary>>(others, &call, &target).await;
        found.extend(answers.into_values().flatten());
        found.sort_by_key(|request| std::cmp::Reverse(request.id));
        found.truncate(limit);
    }
    found.iter_mut().for_each(|request| request.org_id = None);
    Ok(ok(&found))
}

fn filter(params: &Params) -> Result<RequestFilter, ApiError> {
    let bad_request = |error: &dyn std::fmt::Display| ApiError::bad_request(error.to_string());
    Ok(RequestFilter {
        app: params.get("app").map(str::parse).transpose().map_err(|error| bad_request(&error))?,
        region: params.get("region").map(str::parse).transpose().map_err(|error| bad_request(&error))?,
        status: params.get("status").map(str::parse).transpose().map_err(|error| bad_request(&error))?,
        code: params.get("code").map(str::to_owned),
        min_us: number(params, "min_ms")?.unwrap_or_default().saturating_mul(1_000),
        notable: params.flag("notable"),
    })
}

fn number(params: &Params, name: &str) -> Result<Option<u64>, ApiError> {
    let number = params.get(name).map(str::parse::<u64>).transpose();
    number.map_err(|_| ApiError::bad_request(format!("{name} must be a whole number")))
}
