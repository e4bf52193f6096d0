//! Collects the responses of the API that a snapshot contains, with the rights of the caller.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use serde_json::Value;
use skein_api_types::SnapshotJson;
use skein_api_types::activity::{Scope, View};
use skein_api_types::events::EventJson;
use skein_clock as clock;
use skein_dashboard::SecretFilter;
use skein_dashboard::shape::{self, select};
use skein_model::facts;
use skein_model::wire::ApiAnswer;
use tokio::task::JoinSet;
use tower::ServiceExt as _;

use crate::auth::Caller;
use crate::error::ApiError;
use crate::{ApiState, forward};

/// The queries for the requests in a snapshot: the newest of all, of those that were retried, replayed or refused, and
/// of those that failed.
const REQUEST_QUERIES: [&str; 4] =
    ["?limit=100", "?notable&limit=100", "?status=5xx&limit=50", "?status=none&limit=50"];
/// The maximum number of apps with details. Those with the latest requests come first.
const MAX_APPS: usize = 50;
/// The query for an app's certificates, with the maximum number that the API returns.
const CERTIFICATES_QUERY: &str = "?limit=500";
/// The maximum number of log lines of each Machine. The last ones are kept.
const MAX_LINES: usize = 50;
/// The size of all explanations together at which no more are requested, in bytes.
const MAX_EXPLAINED_BYTES: usize = 4 << 20;
/// The maximum size of all log lines together, in bytes.
const MAX_LOG_BYTES: usize = 2 << 20;
/// The longest response that is read, in bytes.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// The maximum number of concurrent calls.
const MAX_CALLS: usize = 16;
/// How long to wait for the first sums of the traffic, which come once a second.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(3);

/// Collects a snapshot, and the filter that removes the secrets that it may contain.
pub(super) async fn collect(
    state: &ApiState,
    caller: Caller,
    headers: &HeaderMap,
) -> Result<(SnapshotJson, SecretFilter), ApiError> {
    let api = Api {
        router: (state.routes)(state).with_state(state.clone()),
        token: headers.get(header::AUTHORIZATION).cloned().ok_or_else(ApiError::unauthenticated)?,
    };
    let event = current_state(state, caller).await?;
    let status = api.get("/skein/v1/status").await?;
    let mut collected = Collected::default();
    collected.responses.insert("/skein/v1/status".to_owned(), select(status, &shape::status()));
    let requests = collected.newest_requests(&api).await;
    collected.add_explanations(&api, &requests).await;

    let mut log_bytes = MAX_LOG_BYTES;
    for app in chosen_apps(&event, &requests) {
        collected.add_app(&api, &app, &mut log_bytes).await;
    }
    for org in event.apps.values().flatten().filter_map(|app| app.org.as_ref()).collect::<BTreeSet<_>>() {
        for (kind, shape) in [("networks", shape::networks()), ("wireguard_peers", shape::peers())] {
            collected.add(&api, format!("/skein/v1/orgs/{org}/{kind}"), "", &shape).await;
        }
    }
    let Collected { mut responses, missing, variables } = collected;
    responses.insert("/skein/v1/requests".to_owned(), Value::Array(requests));
    // The response of `/skein/v1/requests` has the requests already.
    let event = EventJson { requests: Vec::new(), ..event };
    let event = serde_json::to_value(event).map_err(|error| ApiError::internal(error.to_string()))?;
    responses.insert("/skein/v1/events".to_owned(), event);
    let filter = SecretFilter::new(
        secret_values(state, caller).iter().map(String::as_str),
        variables.iter().map(String::as_str),
    );
    Ok((SnapshotJson { taken_ms: clock::unix_ms(), responses, missing }, filter))
}

/// Reads this node's own API as the caller.
#[derive(Clone)]
struct Api {
    router: Router,
    token: HeaderValue,
}

impl Api {
    /// Returns the JSON at a path.
    ///
    /// # Errors
    /// The error of the API when it refuses the call or a node does not answer.
    async fn get(&self, path: &str) -> Result<Value, ApiError> {
        let request = Request::get(path).header(header::AUTHORIZATION, &self.token).body(Body::empty());
        let request = request.map_err(|error| ApiError::internal(error.to_string()))?;
        let Ok(response) = self.router.clone().oneshot(request).await;
        let status = response.status().as_u16();
        let body = axum::body::to_bytes(response.into_body(), MAX_RESPONSE_BYTES).await;
        let body = body.map_err(|error| ApiError::internal(format!("{path} can't be read: {error}")))?;
        forward::parse_json(&ApiAnswer { status, headers: Vec::new(), body })
    }
}

/// What was read so far.
#[derive(Debug, Default)]
struct Collected {
    responses: BTreeMap<String, Value>,
    /// The paths that could not be read.
    missing: BTreeSet<String>,
    /// The values of Machines' environment variables.
    variables: BTreeSet<String>,
}

impl Collected {
    /// Returns a response. What no longer exists is left out, and what can't be read counts as missing.
    fn check(&mut self, path: &str, response: Result<Value, ApiError>) -> Option<Value> {
        match response {
            Ok(response) => Some(response),
            Err(error) if error.status == StatusCode::NOT_FOUND => None,
            Err(error) => {
                tracing::debug!(path, error = error.message, "a part of a snapshot could not be read");
                self.missing.insert(path.to_owned());
                None
            }
        }
    }

    /// Reads a path with more of a query, which is empty or begins with `?` or `&`.
    async fn read(&mut self, api: &Api, path: &str, query: &str) -> Option<Value> {
        let response = api.get(&format!("{path}{query}")).await;
        self.check(path, response)
    }

    /// Adds the response at a path. The snapshot's page looks it up by the path without the query.
    async fn add(&mut self, api: &Api, path: String, query: &str, shape: &Value) {
        if let Some(response) = self.read(api, &path, query).await {
            self.responses.insert(path, select(response, shape));
        }
    }

    /// The latest requests, the newest first.
    async fn newest_requests(&mut self, api: &Api) -> Vec<Value> {
        let mut by_id = BTreeMap::new();
        for query in REQUEST_QUERIES {
            let requests = self.read(api, "/skein/v1/requests", query).await;
            for request in requests.as_ref().and_then(Value::as_array).into_iter().flatten() {
                by_id.insert(request["id"].to_string(), request.clone());
            }
        }
        by_id.into_values().rev().collect()
    }

    async fn add_explanations(&mut self, api: &Api, requests: &[Value]) {
        let ids = requests.iter().filter_map(|request| request["id"].as_str());
        let mut paths: VecDeque<String> = ids.map(|id| format!("/skein/v1/explain/{id}")).collect();
        let mut bytes = 0;
        let mut calls = JoinSet::new();
        while bytes < MAX_EXPLAINED_BYTES {
            while calls.len() < MAX_CALLS
                && let Some(path) = paths.pop_front()
            {
                let api = api.clone();
                calls.spawn(async move { (api.get(&path).await, path) });
            }
            let Some(finished) = calls.join_next().await else { break };
            let (response, path) = finished.unwrap_or_else(|error| {
                (Err(ApiError::internal(error.to_string())), "/skein/v1/explain".to_owned())
            });
            if let Some(record) = self.check(&path, response) {
                bytes += record.to_string().len();
                self.responses.insert(path, record);
            }
        }
    }

    /// Adds the addresses, certificates, Machines and log of an app.
    async fn add_app(&mut self, api: &Api, app: &str, log_bytes: &mut usize) {
        let path = |kind: &str| format!("/v1/apps/{app}/{kind}");
        self.add(api, path("ip_assignments"), "", &shape::addresses()).await;
        self.add(api, path("certificates"), CERTIFICATES_QUERY, &shape::certificates()).await;
        self.add(api, format!("/skein/v1/apps/{app}/releases"), "", &shape::releases()).await;
        let path = path("machines");
        let log_path = format!("/skein/v1/logs?app={app}&events");
        // Destroyed Machines still have a log.
        let Some(Value::Array(machines)) = self.read(api, &path, "?include_deleted=true").await else {
            // The log may contain values of environment variables. Unknown ones can't be removed from it.
            if self.missing.contains(&path) {
                self.missing.insert(log_path);
            }
            return;
        };
        self.variables.extend(machines.iter().flat_map(environment).map(str::to_owned));
        // The API takes Machines of silent nodes from gossip, and their environment may be missing.
        let complete = machines.iter().filter(|machine| machine["host_status"] == "ok");
        let complete: BTreeSet<&str> = complete.filter_map(|machine| machine["id"].as_str()).collect();
        if let Some(Value::Array(mut lines)) = self.read(api, &log_path, "&events").await {
            lines.retain(|line| line["instance"].as_str().is_none_or(|id| complete.contains(id)));
            let lines = Value::Array(last_lines(lines, log_bytes));
            self.responses.insert(log_path, select(lines, &shape::log()));
        }
        let machines = machines.into_iter().filter(|machine| machine["state"] != "destroyed").collect();
        self.responses.insert(path, select(machines, &shape::machines()));
    }
}

fn environment(machine: &Value) -> impl Iterator<Item = &str> {
    let config = &machine["config"];
    let processes = config["processes"].as_array().into_iter().flatten();
    let environments = std::iter::once(config).chain(processes).filter_map(|owner| owner["env"].as_object());
    environments.flat_map(|env| env.values()).filter_map(Value::as_str)
}

/// The rows of the dashboard, with the traffic of the last second.
async fn current_state(state: &ApiState, caller: Caller) -> Result<EventJson, ApiError> {
    let mut watcher = state.node().activity.watch();
    let deadline = clock::now() + TRAFFIC_TIMEOUT;
    let mut latest = None;
    while let Ok(Some(activity)) = tokio::time::timeout_at(deadline.into(), watcher.next()).await {
        let has_traffic = activity.periods > 0;
        latest = Some(activity);
        if has_traffic {
            break;
        }
    }
    let scope = match caller.scope {
        facts::Scope::Cluster => Scope::Cluster,
        facts::Scope::Org(org) => Scope::Org(org),
    };
    let event = latest.and_then(|activity| View::new(scope).next(&activity));
    event.ok_or_else(|| ApiError::unavailable("this node does not know the cluster yet"))
}

/// The apps with details, those with the latest requests first.
fn chosen_apps(event: &EventJson, requests: &[Value]) -> Vec<String> {
    let mut apps = Vec::new();
    let of_requests = requests.iter().filter_map(|request| request["app"].as_str());
    for app in of_requests.chain(event.apps.keys().map(|name| name.as_str())) {
        if apps.len() < MAX_APPS && !apps.iter().any(|known| known == app) {
            apps.push(app.to_owned());
        }
    }
    apps
}

/// The last lines of each Machine, as far as they fit.
fn last_lines(lines: Vec<Value>, free_bytes: &mut usize) -> Vec<Value> {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    let mut last: Vec<Value> = lines
        .into_iter()
        .rev()
        .filter(|line| {
            let count = counts.entry(line["instance"].to_string()).or_default();
            let length = line["message"].as_str().map_or(0, str::len);
            let is_kept = *count < MAX_LINES && length <= *free_bytes;
            if is_kept {
                *count += 1;
                *free_bytes -= length;
            }
            is_kept
        })
        .collect();
    last.reverse();
    last
}

fn secret_values(state: &ApiState, caller: Caller) -> Vec<String> {
    let facts = state.facts();
    let apps = facts.apps().filter(|app| caller.can_access_org(app.org));
    let secrets = apps.flat_map(|app| facts.secrets_of(app.id));
    // Secrets of several apps can have the same name, so each is decrypted by itself.
    let key = state.node().identity.data_key();
    secrets
        .flat_map(|secret| skein_node::secrets::environment(key, std::iter::once(secret)).into_values())
        .collect()
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use serde_json::json;

    use super::*;

    /// An API that answers with this list of the Machines of the app `shop`, and with a log line of each Machine from
    /// `a` to `d`.
    fn api_with_machines(status: StatusCode, machines: &Value) -> Api {
        let lines = ["a", "b", "c", "d"].map(|id| json!({ "instance": id, "message": "PIN=1234" }));
        let machines = machines.to_string();
        let lines = json!(lines).to_string();
        let router = Router::new()
            .route("/v1/apps/shop/machines", get(move || async move { (status, machines) }))
            .route("/skein/v1/logs", get(move || async move { lines }));
        Api { router, token: HeaderValue::from_static("Bearer token") }
    }

    #[tokio::test]
    async fn log_is_left_out_if_the_environment_is_unknown() {
        let error = json!({ "error": "no answer" });
        let api = api_with_machines(StatusCode::SERVICE_UNAVAILABLE, &error);
        let mut collected = Collected::default();
        collected.add_app(&api, "shop", &mut 1_000).await;
        assert!(collected.responses.is_empty(), "{collected:?}");
        let missing: Vec<&String> = collected.missing.iter().collect();
        assert_eq!(missing, ["/skein/v1/logs?app=shop&events", "/v1/apps/shop/machines"]);
    }

    #[tokio::test]
    async fn log_has_only_lines_of_machines_whose_environment_is_known() {
        let machines = json!([
            { "id": "a", "host_status": "ok", "state": "started", "config": {
                "env": { "PIN": "1234" },
                "processes": [{ "env": { "CODE": "5678" } }],
            } },
            { "id": "b", "host_status": "unreachable", "state": "started", "config": {} },
            { "id": "c", "host_status": "ok", "state": "destroyed", "config": { "env": { "PIN": "4321" } } },
        ]);
        let api = api_with_machines(StatusCode::OK, &machines);
        let mut collected = Collected::default();
        collected.add_app(&api, "shop", &mut 1_000).await;
        let ids = |path: &str, member: &str| -> Vec<String> {
            let rows = collected.responses[path].as_array().unwrap();
            rows.iter().map(|row| row[member].as_str().unwrap().to_owned()).collect()
        };
        assert_eq!(ids("/skein/v1/logs?app=shop&events", "instance"), ["a", "c"]);
        assert_eq!(ids("/v1/apps/shop/machines", "id"), ["a", "b"]);
        let variables: Vec<&String> = collected.variables.iter().collect();
        assert_eq!(variables, ["1234", "4321", "5678"]);
        assert!(collected.missing.is_empty(), "{collected:?}");
    }

    #[tokio::test]
    async fn error_of_the_api_is_returned() {
        let error = json!({ "error": "no answer" });
        let api = api_with_machines(StatusCode::SERVICE_UNAVAILABLE, &error);
        assert_eq!(api.get("/v1/apps/shop/machines").await, Err(ApiError::unavailable("no answer")));
    }

    #[test]
    fn snapshot_of_an_older_node_can_be_read() {
        let snapshot = json!({ "taken_ms": 1, "responses": {} });
        let snapshot: SnapshotJson = serde_json::from_value(snapshot).unwrap();
        assert!(snapshot.missing.is_empty());
    }

    #[test]
    fn last_lines_of_each_machine_are_kept_in_order() {
        let line =
            |machine: &str, number: usize| json!({ "instance": machine, "message": number.to_string() });
        let lines = (0..200).map(|number| line(if number == 3 { "quiet" } else { "busy" }, number)).collect();
        let mut free_bytes = 1_000;
        let last = last_lines(lines, &mut free_bytes);
        assert_eq!(last.len(), MAX_LINES + 1);
        assert_eq!((&last[0], &last[50]), (&line("quiet", 3), &line("busy", 199)));
        assert_eq!(free_bytes, 1_000 - 3 * MAX_LINES - 1);
    }

    #[test]
    fn lines_beyond_the_limit_are_left_out() {
        let lines =
            vec![json!({ "instance": "a", "message": "old" }), json!({ "instance": "b", "message": "new" })];
        assert_eq!(last_lines(lines, &mut 4), [json!({ "instance": "b", "message": "new" })]);
    }
}
