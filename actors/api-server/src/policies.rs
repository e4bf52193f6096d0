//! `/v1/apps/{app}/network_policies`: which connections may go directly to and from the Machines of an app.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::facts::Command;
use skein_model::policy::explain::explain;
use skein_model::policy::{Direction, NetworkPolicy, PortRange, Rule, Selector, Transport};
use skein_model::{AppId, MachineId, PolicyId};

use super::ApiState;
use super::auth::Caller;
use super::body::{JsonBody, Params, json, ok, ok_true};
use super::error::ApiError;
use super::route::{Access, Route, delete, get, post};

/// The routes for network policies. Programs in Machines can read the policies of their app, and not change them.
pub(super) fn routes() -> Vec<Route> {
    use Access::{Machine, Token};
    vec![
        get("/v1/apps/{app}/network_policies", Machine, list),
        get("/v1/apps/{app}/network_policies/", Machine, list),
        post("/v1/apps/{app}/network_policies", Token, put),
        post("/v1/apps/{app}/network_policies/", Token, put),
        delete("/v1/apps/{app}/network_policies/{policy}", Token, remove),
        get("/skein/v1/apps/{app}/machines/{machine}/packet", Token, explain_packet),
    ]
}

/// A policy, as requests and responses have it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct PolicyJson {
    #[serde(skip_serializing_if = "String::is_empty")]
    id: String,
    name: String,
    selector: SelectorJson,
    rules: Vec<RuleJson>,
    #[serde(skip_deserializing)]
    created_at: String,
    #[serde(skip_deserializing)]
    updated_at: String,
}

// An unknown field could be a misspelled restriction, so it is refused.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct SelectorJson {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    all: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    machines: Vec<MachineJson>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MachineJson {
    id: MachineId,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RuleJson {
    #[serde(default = "allow")]
    action: String,
    direction: Direction,
    #[serde(default)]
    ports: Vec<PortJson>,
}

fn allow() -> String {
    "allow".to_owned()
}

/// A port, or a range from `start_port` to `end_port` as in services.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PortJson {
    protocol: Transport,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    start_port: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    end_port: Option<u16>,
}

impl PortJson {
    fn range(&self) -> Result<PortRange, ApiError> {
        let (first, last) = match (self.port, self.start_port, self.end_port) {
            (Some(port), None, None) => (port, port),
            (None, Some(first), Some(last)) => (first, last),
            _ => return Err(ApiError::bad_request("a port needs either port, or start_port and end_port")),
        };
        Ok(PortRange { protocol: self.protocol, first, last })
    }
}

impl From<&PortRange> for PortJson {
    fn from(range: &PortRange) -> Self {
        let PortRange { protocol, first, last } = *range;
        match first == last {
            true => Self { protocol, port: Some(first), start_port: None, end_port: None },
            false => Self { protocol, port: None, start_port: Some(first), end_port: Some(last) },
        }
    }
}

impl From<&NetworkPolicy> for PolicyJson {
    fn from(policy: &NetworkPolicy) -> Self {
        let Selector { all, machines, metadata } = &policy.selector;
        Self {
            id: policy.id.to_string(),
            name: policy.name.clone(),
            selector: SelectorJson {
                all: *all,
                machines: machines.iter().map(|id| MachineJson { id: *id }).collect(),
                metadata: metadata.clone(),
            },
            rules: policy
                .rules
                .iter()
                .map(|rule| RuleJson {
                    action: allow(),
                    direction: rule.direction,
                    ports: rule.ports.iter().map(PortJson::from).collect(),
                })
                .collect(),
            created_at: clock::rfc3339(policy.created_ms),
            updated_at: clock::rfc3339(policy.updated_ms),
        }
    }
}

impl PolicyJson {
    /// The policy of a request, with a new id if the request has none.
    fn policy(self, app: AppId, now_ms: u64) -> Result<NetworkPolicy, ApiError> {
        let id = match self.id.as_str() {
            "" => PolicyId::generate(now_ms, &mut Entropy::default()),
            id => id.parse().map_err(|_| ApiError::not_found("network policy"))?,
        };
        if let Some(rule) = self.rules.iter().find(|rule| rule.action != allow()) {
            let action = &rule.action;
            return Err(ApiError::bad_request(format!(
                "action {action:?} is not supported; rules can only allow"
            )));
        }
        let rules = self.rules.iter().map(|rule| {
            let ports: Result<Vec<PortRange>, ApiError> = rule.ports.iter().map(PortJson::range).collect();
            Ok(Rule { direction: rule.direction, ports: ports? })
        });
        let SelectorJson { all, machines, metadata } = self.selector;
        let machines: BTreeSet<MachineId> = machines.into_iter().map(|machine| machine.id).collect();
        let policy = NetworkPolicy {
            id,
            app,
            name: self.name,
            selector: Selector { all, machines, metadata },
            rules: rules.collect::<Result<_, ApiError>>()?,
            created_ms: now_ms,
            updated_ms: now_ms,
        };
        policy.check().map_err(|error| ApiError::bad_request(error.to_string()))?;
        Ok(policy)
    }
}

async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    Ok(ok(&facts.policies_of(app).map(|policy| PolicyJson::from(&**policy)).collect::<Vec<_>>()))
}

/// Creates a policy, or replaces the one whose id the request has.
async fn put(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    JsonBody(body): JsonBody<PolicyJson>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    let is_new = body.id.is_empty();
    let policy = body.policy(app, clock::unix_ms())?;
    if !is_new && !facts.policies_of(app).any(|known| known.id == policy.id) {
        return Err(ApiError::not_found("network policy"));
    }
    let id = policy.id;
    state.propose(Command::PutPolicy { policy }).await?;
    state.node().apply_policies();
    let facts = state.facts();
    let stored = facts.policies_of(app).find(|policy| policy.id == id);
    let stored = stored
        .ok_or_else(|| ApiError::unavailable("the policy is stored, but has not reached this node yet"))?;
    Ok(json(if is_new { StatusCode::CREATED } else { StatusCode::OK }, &PolicyJson::from(&**stored)))
}

async fn remove(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, policy)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let app = caller.accessible_app(&state.facts(), &app)?.id;
    let id = policy.parse().map_err(|_| ApiError::not_found("network policy"))?;
    state.propose(Command::RemovePolicy { app, id }).await?;
    state.node().apply_policies();
    Ok(ok_true())
}

/// Explains what happens to a connection of a Machine.
async fn explain_packet(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, machine)): Path<(String, String)>,
    params: Params,
) -> Result<Response, ApiError> {
    let cluster_view = state.node().reader.load();
    let app = caller.accessible_app(&state.facts(), &app)?.id;
    let protocol = match params.get("protocol") {
        None | Some("tcp") => Transport::Tcp,
        Some("udp") => Transport::Udp,
        Some(other) => {
            return Err(ApiError::bad_request(format!("protocol {other:?} is neither tcp nor udp")));
        }
    };
    let to = params.get("to").unwrap_or_default();
    let to: SocketAddr = to.parse().map_err(|_| {
        ApiError::bad_request(format!(
            "{to:?} is no address and port, such as 192.0.2.1:443 or [fdaa:0:1::1:2]:80"
        ))
    })?;
    let machine: MachineId = machine.parse().map_err(|_| ApiError::not_found("machine"))?;
    let known = cluster_view.machine(machine).filter(|machine| machine.record.app == app);
    known.ok_or_else(|| state.control().machine_not_in_cluster_view())?;
    let explanation = explain(&cluster_view, machine, protocol, to);
    Ok(super::body::complete::ok(&explanation.ok_or_else(|| ApiError::not_found("machine"))?))
}

#[cfg(test)]
mod tests {
    use ulid::Ulid;

    use super::*;
    use crate::body::parse;

    const APP: AppId = AppId(Ulid(1));

    fn read(json: &str) -> Result<NetworkPolicy, String> {
        let body: PolicyJson = parse(json.as_bytes()).map_err(|error| error.message)?;
        body.policy(APP, 5).map_err(|error| error.message)
    }

    #[test]
    fn policy_of_the_public_documentation_is_read_and_written_back() {
        let text = r#"{"name":"specific-egress","selector":{"all":true},"rules":[{"action":"allow","direction":"egress",
            "ports":[{"protocol":"tcp","port":80},{"protocol":"tcp","port":443}]}]}"#;
        let policy = read(text).unwrap();
        let written = serde_json::to_value(PolicyJson::from(&policy)).unwrap();
        let given: serde_json::Value = serde_json::from_str(text).unwrap();
        for member in ["name", "selector", "rules"] {
            assert_eq!(written[member], given[member]);
        }
        assert_eq!(read(&written.to_string()).unwrap(), policy, "a response can be sent back");
    }

    #[test]
    fn mistakes_in_a_policy_are_refused_by_name() {
        let with = |selector: &str, rule: &str| {
            read(&format!(r#"{{"name":"n","selector":{selector},"rules":[{rule}]}}"#)).unwrap_err()
        };
        let rule = r#"{"direction":"egress","ports":[{"protocol":"tcp","port":80}]}"#;
        for (selector, rule, named) in [
            (r#"{"region":"iad"}"#, rule, "region"),
            (r#"{"machines":[{"id":"abc"}]}"#, rule, "abc"),
            ("{}", rule, "selector is empty"),
            (r#"{"all":true}"#, r#"{"action":"deny","direction":"egress"}"#, "deny"),
            (r#"{"all":true}"#, r#"{"direction":"up"}"#, "up"),
            (r#"{"all":true}"#, r#"{"direction":"egress","port":[]}"#, "port"),
            (r#"{"all":true}"#, r#"{"direction":"egress","ports":[{"protocol":"icmp","port":1}]}"#, "icmp"),
            (r#"{"all":true}"#, r#"{"direction":"egress","ports":[{"protocol":"tcp","port":0}]}"#, "port 0"),
            (
                r#"{"all":true}"#,
                r#"{"direction":"egress","ports":[{"protocol":"tcp","port":70000}]}"#,
                "70000",
            ),
            (r#"{"all":true}"#, r#"{"direction":"egress","ports":[{"protocol":"tcp"}]}"#, "start_port"),
            (
                r#"{"all":true}"#,
                r#"{"direction":"egress","ports":[{"protocol":"tcp","start_port":9,"end_port":8}]}"#,
                "9-8",
            ),
        ] {
            let error = with(selector, rule);
            assert!(error.contains(named), "{error}");
        }
    }
}
