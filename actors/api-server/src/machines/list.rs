//! Lists the Machines of an app. A header of the response names the nodes of whose Machines nothing is known.

use axum::extract::{OriginalUri, Path, State};
use axum::http::HeaderValue;
use axum::response::Response;
use serde::Serialize;
use skein_api_types::machines::UNKNOWN_NODES;
use skein_clock as clock;
use skein_control::Call;
use skein_control::machines::MachineList;
use skein_model::machine::{ImageRef, MachineJson, MachineState};
use skein_model::region::RegionCode;
use skein_model::{MachineId, VersionId};

use crate::body::{Params, ok};
use crate::error::ApiError;
use crate::{ApiState, forward};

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
    call: Call,
    Path(app): Path<String>,
    OriginalUri(uri): OriginalUri,
    params: Params,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = call.caller.accessible_app(&facts, &app)?;
    let filter = Filter::parse(&params)?;
    let MachineList { mut machines, unknown_nodes } =
        state.control().list_machines(&call, app, &forward::target(&uri)).await;
    machines.retain(|machine| filter.matches(machine));
    // As in the Machines API, the newest Machine comes first.
    let creation = |machine: &MachineJson| (clock::sort_key(&machine.created_at).to_owned(), machine.id);
    machines.sort_by_cached_key(|machine| std::cmp::Reverse(creation(machine)));
    // A node that forwarded the call needs complete Machines. It shortens them for its client.
    let mut response = if params.flag("summary") && !call.is_forwarded() {
        ok(&machines.iter().map(Summary::of).collect::<Vec<_>>())
    } else {
        ok(&machines)
    };
    if !unknown_nodes.is_empty() {
        let names =
            HeaderValue::try_from(Vec::from_iter(unknown_nodes.iter().map(ToString::to_string)).join(", "));
        let names = names.map_err(|error| ApiError::internal(error.to_string()))?;
        response.headers_mut().insert(UNKNOWN_NODES, names);
    }
    Ok(response)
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
