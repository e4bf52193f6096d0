//! The HTTP API that every node serves: the Machines API under `/v1`, and Skein's own calls under `/skein/v1`.
//!
//! Each `Route` declares its access rule, and `admission` checks it. Handlers parse a request, call the
//! control plane or another part of the node, and format the result. A call for another node is forwarded with its
//! token, and that node authenticates it again.

mod admission;
mod apps;
mod auth;
mod body;
mod certificates;
mod distribution;
mod error;
mod forward;
mod images;
mod ips;
mod machines;
mod org_queue;
mod platform;
mod policies;
mod release_target;
mod releases;
mod route;
mod routes;
mod secret_keys;
mod secrets;
mod shares;
mod skein;
mod state;
#[cfg(test)]
mod test_nodes;
mod volumes;

use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::middleware::{self, Next};
use axum::response::Response;
use error::ApiError;
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::{RequestId, TokenId};
use skein_node::{Api, NodeHandle};
use state::ApiState;

/// All routes of a node, and the task that exports its metrics.
pub fn api(node: NodeHandle) -> Api {
    let state = ApiState::new(node, routes::router);
    let router = routes::router(&state)
        .fallback(route_not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(middleware::from_fn_with_state(state.clone(), forward::catch_up))
        .layer(middleware::from_fn(distribution::translate))
        .layer(middleware::map_request(forward::ignore_headers_of_clients))
        .layer(middleware::from_fn_with_state(state.clone(), add_request_id))
        .with_state(state.clone());
    Api { router, tasks: Vec::from_iter(skein::export_task(state.node())) }
}

/// Adds a request id to each response, as the Machines API does.
async fn add_request_id(State(state): State<ApiState>, request: Request, next: Next) -> Response {
    let TokenId(ulid) = TokenId::generate(clock::unix_ms(), &mut Entropy::default());
    let id = RequestId { ulid, region: state.node().region };
    let mut response = next.run(request).await;
    if let Ok(value) = HeaderValue::from_str(&id.to_string()) {
        response.headers_mut().insert("fly-request-id", value);
    }
    response
}

async fn route_not_found(method: Method, uri: Uri) -> ApiError {
    missing_route(&method, uri.path())
}

/// The error for a path that a node does not serve. Only the API of `skein up` has the routes below
/// `/skein/v1/testbed`.
fn missing_route(method: &Method, path: &str) -> ApiError {
    let testbed_route = path.strip_prefix("/skein/v1/testbed");
    let Some(route) = testbed_route.filter(|route| route.is_empty() || route.starts_with('/')) else {
        return ApiError::not_found(&format!("{method} {path}"));
    };
    let traces = if route.starts_with("/traces") {
        "; nodes send their spans to collectors, which `skein telemetry status` lists"
    } else {
        ""
    };
    let error =
        format!("this command needs a cluster of `skein up`, and this is the API of a single node{traces}");
    ApiError::new(StatusCode::NOT_FOUND, error)
}

async fn method_not_allowed(method: Method, uri: Uri) -> ApiError {
    let error = format!("{method} is not for {}", uri.path());
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_testbed_route_says_that_skein_up_is_needed() {
        let error = |path: &str| {
            let ApiError { status, message, .. } = missing_route(&Method::GET, path);
            assert_eq!(status, StatusCode::NOT_FOUND, "{path}");
            message
        };
        for path in ["", "/faults", "/nodes/lhr-1/restart", "/traces/01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad"] {
            let error = error(&format!("/skein/v1/testbed{path}"));
            assert!(error.contains("needs a cluster of `skein up`"), "{path}: {error}");
            assert_eq!(
                error.contains("skein telemetry status"),
                path.starts_with("/traces"),
                "{path}: {error}"
            );
        }
        for path in ["/skein/v1/testbeds", "/v1/nothing"] {
            assert_eq!(error(path), format!("GET {path} not found"));
        }
    }
}
