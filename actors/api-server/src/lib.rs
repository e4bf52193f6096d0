//! The HTTP API that every node serves: the Machines API under `/v1`, and Skein's own calls under `/skein/v1`.
//!
//! `routes` declares the access rule of each route, and `admission` checks it. Handlers make no decisions
//! about routing or Machines: they find the node that owns the resource (`forward`) and use its `NodeHandle`. A call
//! for another node is forwarded unchanged, with its token, and that node authenticates it again.

mod admission;
mod apps;
mod auth;
mod body;
mod certificates;
mod error;
mod forward;
mod ips;
mod lease;
mod machines;
mod org_queue;
mod placement;
mod platform;
mod policies;
mod routes;
mod secret_keys;
mod secrets;
mod silence;
mod skein;
#[cfg(test)]
mod test_nodes;
mod validate;
mod volumes;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::middleware::{self, Next};
use axum::response::Response;
use error::ApiError;
use lease::Leases;
pub use silence::UNKNOWN_NODES;
pub use skein::{FRAMED_HEADER, STREAM_PROTOCOL, SecretFilter, SnapshotJson, select, snapshot_html};
use skein_cluster::clock;
use skein_cluster::entropy::Entropy;
use skein_cluster::registry::Registry as _;
use skein_model::facts::{Command, Facts, Outcome};
use skein_model::machine::MachineConfig;
use skein_model::{RequestId, TokenId};
use skein_node::NodeHandle;
use tokio_util::task::TaskTracker;
use validate::InvalidConfig;
pub use volumes::VOLUME_COPY_TIMEOUT;

/// How long a call waits until its change has reached this node's own snapshot. After that the response is sent anyway.
const READ_YOUR_WRITES: Duration = Duration::from_secs(2);

/// The state that all handlers share.
#[derive(Clone)]
pub(crate) struct ApiState {
    node: Arc<NodeHandle>,
    // Locked only for short accesses to a small map, never across an await.
    leases: Arc<Mutex<Leases>>,
    name_locks: Arc<machines::NameLocks>,
    /// The calls that create and remove WireGuard peers.
    peer_changes: Arc<org_queue::OrgQueues>,
    /// Tasks that outlive the call that started them, such as streams to Machines. They end with the node.
    tasks: TaskTracker,
}

impl ApiState {
    /// The node that serves the API.
    pub(crate) fn node(&self) -> &NodeHandle {
        &self.node
    }

    /// The newest registry state that this node has applied.
    pub(crate) fn facts(&self) -> Arc<Facts> {
        self.node.registry.state()
    }

    /// Accesses the leases of this node's Machines.
    pub(crate) fn leases<T>(&self, with: impl FnOnce(&mut Leases) -> T) -> T {
        with(&mut self.leases.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Waits until this node has applied the registry entry with this index. Returns `false` after `timeout`.
    pub(crate) async fn wait_until_applied(&self, index: u64, timeout: Duration) -> bool {
        let mut facts = self.node.registry.watch();
        let applied = facts.wait_for(|(applied, _)| *applied >= index);
        matches!(tokio::time::timeout(timeout, applied).await, Ok(Ok(_)))
    }

    /// Proposes a change to the registry.
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, ApiError> {
        let (outcome, _) = self.node.registry.propose(command).await?;
        Ok(outcome)
    }
}

/// Checks whether the API would accept a Machine with this configuration.
///
/// # Errors
/// The reason for which the API would refuse the configuration.
pub fn check_config(config: &MachineConfig) -> Result<(), InvalidConfig> {
    validate::check_and_set_defaults(&mut config.clone())
}

/// All routes of a node.
pub fn router(node: NodeHandle) -> Router {
    let state = ApiState {
        node: Arc::new(node),
        leases: Arc::default(),
        name_locks: Arc::default(),
        peer_changes: Arc::default(),
        tasks: TaskTracker::new(),
    };
    routes::router(&state)
        .fallback(route_not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(middleware::from_fn_with_state(state.clone(), forward::catch_up))
        .layer(middleware::map_request(forward::ignore_headers_of_clients))
        .layer(middleware::from_fn_with_state(state.clone(), add_request_id))
        .with_state(state)
}

/// Adds a request id to each response, as the Machines API does.
async fn add_request_id(State(state): State<ApiState>, request: Request, next: Next) -> Response {
    let TokenId(ulid) = TokenId::generate(clock::unix_ms(), &mut Entropy::default());
    let id = RequestId { ulid, region: state.node.region };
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
    let traces = if route.starts_with("/traces/") {
        "; this node sends its spans to the collectors in `otlp` of its node.toml"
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
                error.contains("collectors in `otlp`"),
                path.starts_with("/traces"),
                "{path}: {error}"
            );
        }
        for path in ["/skein/v1/testbeds", "/v1/nothing"] {
            assert_eq!(error(path), format!("GET {path} not found"));
        }
    }
}
