//! Lists the Machines of an app. The call is forwarded to every live node that has some of them. The Machines of
//! nodes that do not answer are taken from this node's cluster view. If that has nothing of such a node, a header of the
//! response says so.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::{OriginalUri, Path, State};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;
use serde::Serialize;
use skein_api_types::machines::UNKNOWN_NODES;
use skein_clock as clock;
use skein_model::facts::App;
use skein_model::machine::{ImageRef, MachineConfig, MachineJson, MachineState};
use skein_model::region::RegionCode;
use skein_model::{MachineId, NodeNumber, VersionId};
use skein_releases::remembered_machines;

use super::target::from_cluster_view;
use crate::auth::Caller;
use crate::body::{Params, ok};
use crate::error::ApiError;
use crate::forward::Forwarded;
use crate::silence::OtherNodes;
use crate::{ApiState, forward, silence};

/// The filter of a list, from the query parameters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Filter {
    region: Option<RegionCode>,
    states: Vec<MachineState>,
    metadata: Vec<(String, String)>,
    deleted: bool,
}

impl Filter {
    fn parse(params: &Params) -> Result<Self, ApiError> {
        let region = params.get("region").map(str::parse).transpose();
        let states = params.all("state").flat_map(|list| list.split(',')).map(str::parse).collect();
        let states: Result<Vec<MachineState>, _> = states;
        Ok(Self {
            region: region.map_err(|error| ApiError::bad_request(format!("{error}")))?,
            states: states.map_err(|error| ApiError::bad_request(format!("{error}")))?,
            metadata: params
                .with_prefix("metadata.")
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
            deleted: params.flag("include_deleted"),
        })
    }

    fn matches(&self, machine: &MachineJson) -> bool {
        let config = &machine.config;
        self.region.is_none_or(|region| machine.region == region)
            && (self.states.is_empty() || self.states.contains(&machine.state))
            && self.metadata.iter().all(|(key, value)| config.metadata.get(key) == Some(value))
            && (self.deleted || machine.state != MachineState::Destroyed)
    }
}

pub(super) async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Forwarded(forwarded): Forwarded,
    Path(app): Path<String>,
    OriginalUri(uri): OriginalUri,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?;
    let filter = Filter::parse(&params)?;
    let mut machines = state.node().machines.list(Some(app.id));
    let mut unknown_nodes = Vec::new();
    if !forwarded {
        let remote = remote_machines(&state, app, &headers, &forward::target(&uri)).await;
        machines.extend(remote.current.into_iter().chain(remote.last_known));
        unknown_nodes = remote.unknown_nodes;
    }
    machines.retain(|machine| filter.matches(machine) && !facts.is_destroyed(machine.id));
    // As in the Machines API, the newest Machine comes first.
    let creation = |machine: &MachineJson| (clock::sort_key(&machine.created_at).to_owned(), machine.id);
    machines.sort_by_cached_key(|machine| std::cmp::Reverse(creation(machine)));
    // A node that forwarded the call needs complete Machines. It shortens them for its client.
    let mut response = if params.flag("summary") && !forwarded {
        ok(&machines.iter().map(Summary::of).collect::<Vec<_>>())
    } else {
        ok(&machines)
    };
    if !unknown_nodes.is_empty() {
        let names = HeaderValue::try_from(silence::names(&state, &unknown_nodes));
        let names = names.map_err(|error| ApiError::internal(error.to_string()))?;
        response.headers_mut().insert(UNKNOWN_NODES, names);
    }
    Ok(response)
}

/// All Machines of an app that are known.
pub(crate) async fn all_of(state: &ApiState, app: &App, headers: &HeaderMap) -> Vec<MachineJson> {
    let remote = remote_machines(state, app, headers, &format!("/v1/apps/{}/machines", app.name)).await;
    let mut machines = [state.node().machines.list(Some(app.id)), remote.current, remote.last_known].concat();
    let facts = state.facts();
    // A node may have gone away before gossip told of its Machines, or of their configurations.
    for (_, released) in
        remembered_machines(&facts, app.id).into_iter().filter(|(node, _)| !remote.answered.contains(node))
    {
        if !machines
            .iter()
            .any(|machine| machine.id == released.id && machine.config != MachineConfig::default())
        {
            machines.retain(|machine| machine.id != released.id);
            machines.push(released);
        }
    }
    machines.retain(|machine| !facts.is_destroyed(machine.id));
    machines
}

/// A Machine without its configuration, checks and events.
#[derive(Debug, Serialize)]
struct Summary<'a> {
    id: MachineId,
    name: &'a str,
    state: MachineState,
    region: RegionCode,
    instance_id: VersionId,
    private_ip: &'a str,
    image_ref: &'a ImageRef,
    created_at: &'a str,
    updated_at: &'a str,
}

impl<'a> Summary<'a> {
    fn of(machine: &'a MachineJson) -> Self {
        Self {
            id: machine.id,
            name: &machine.name,
            state: machine.state,
            region: machine.region,
            instance_id: machine.instance_id,
            private_ip: &machine.private_ip,
            image_ref: &machine.image_ref,
            created_at: &machine.created_at,
            updated_at: &machine.updated_at,
        }
    }
}

/// What is known of an app's Machines on other nodes.
pub(super) struct RemoteMachines {
    /// The Machines of the nodes that have answered.
    pub(super) current: Vec<MachineJson>,
    /// The Machines of the other nodes, from the cluster view or from the latest release.
    pub(super) last_known: Vec<MachineJson>,
    /// With this node.
    answered: BTreeSet<NodeNumber>,
    /// The nodes that have not answered and are not in the cluster view. They may have further Machines.
    pub(super) unknown_nodes: Vec<NodeNumber>,
}

/// Asks the other nodes that have Machines of the app, or may have some because gossip has nothing of them.
pub(super) async fn remote_machines(
    state: &ApiState,
    app: &App,
    headers: &HeaderMap,
    target: &str,
) -> RemoteMachines {
    let OtherNodes { mut alive, mut unheard, .. } = OtherNodes::of(state);
    let cluster_view = state.node().reader.load();
    let known = || cluster_view.apps.get(&app.id).into_iter().flat_map(|view| view.machines.values());
    let mut with_machines: BTreeSet<NodeNumber> = known().map(|machine| machine.node).collect();
    if let Some(latest) = state.facts().latest_release(app.id) {
        with_machines.extend(latest.machines.values().map(|machine| machine.node));
    }
    alive.retain(|node| with_machines.contains(node));
    let answers: BTreeMap<NodeNumber, Vec<MachineJson>> =
        forward::ask_all(state, alive.into_iter().chain(unheard.clone()), headers, target).await;
    let is_silent = |node: &NodeNumber| *node != state.node().number && !answers.contains_key(node);
    unheard.retain(is_silent);
    let last_known = known()
        .filter(|machine| is_silent(&machine.node))
        .filter_map(|machine| Some(from_cluster_view(app, machine, cluster_view.nodes.get(&machine.node)?)))
        .chain(
            (!unheard.is_empty())
                .then(|| remembered_machines(&state.facts(), app.id))
                .into_iter()
                .flatten()
                .filter(|(node, _)| unheard.contains(node))
                .map(|(_, machine)| machine),
        )
        .collect();
    let answered = answers.keys().copied().chain([state.node().number]).collect();
    RemoteMachines {
        answered,
        current: answers.into_values().flatten().collect(),
        last_known,
        unknown_nodes: unheard,
    }
}

#[cfg(test)]
mod tests {
    use axum::extract::FromRequestParts;
    use axum::http::Request;

    use super::*;

    async fn filter(query: &str) -> Result<Filter, ApiError> {
        let (mut parts, ()) = Request::get(format!("/x?{query}")).body(()).unwrap().into_parts();
        Filter::parse(&Params::from_request_parts(&mut parts, &()).await.unwrap())
    }

    fn machine(region: &str, state: MachineState) -> MachineJson {
        serde_json::from_value(serde_json::json!({
            "id": "0123456789abcd", "name": "n", "state": state, "region": region,
            "instance_id": "01JNRQ9VVKJ7HZFMJWJB3M3RYN", "private_ip": "",
            "config": {"metadata": {"role": "web"}},
            "image_ref": {"registry": "", "repository": "", "tag": "", "digest": ""},
            "created_at": "", "updated_at": "", "events": [], "checks": [], "host_status": "ok",
        }))
        .unwrap()
    }

    #[tokio::test]
    async fn list_is_filtered_by_region_state_and_metadata() {
        let running = machine("iad", MachineState::Started);
        for query in
            ["", "region=iad", "state=started", "state=stopped,started", "metadata.role=web", "summary=true"]
        {
            assert!(filter(query).await.unwrap().matches(&running), "{query}");
        }
        for query in ["region=lhr", "state=stopped", "metadata.role=worker"] {
            assert!(!filter(query).await.unwrap().matches(&running), "{query}");
        }
        assert_eq!(filter("state=donuts").await.unwrap_err().status.as_u16(), 400);
    }

    #[tokio::test]
    async fn destroyed_machines_are_listed_on_request() {
        let destroyed = machine("iad", MachineState::Destroyed);
        assert!(!filter("").await.unwrap().matches(&destroyed));
        assert!(filter("include_deleted=true").await.unwrap().matches(&destroyed));
    }
}
