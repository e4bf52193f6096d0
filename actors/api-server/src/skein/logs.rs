//! `GET /skein/v1/logs`: the log lines of an app from all nodes.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use skein_api_types::LogLineJson;
use skein_cluster::clock;
use skein_model::{MachineId, RegionCode};

use crate::auth::Caller;
use crate::body::Params;
use crate::body::complete::ok;
use crate::error::ApiError;
use crate::forward::Forwarded;
use crate::{ApiState, forward};

/// The maximum number of bytes of log lines in a node's response. The newest lines are kept.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// Returns the log lines of an app's Machines in order of time. The parameter `after=NODE:NUMBER`, which can be
/// repeated, leaves out lines that the caller has already received.
pub(super) async fn logs(
    State(state): State<ApiState>,
    caller: Caller,
    Forwarded(forwarded): Forwarded,
    uri: Uri,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let name = params.get("app").ok_or_else(|| ApiError::bad_request("app is needed"))?;
    let app = caller.accessible_app(&state.facts(), name)?.id;
    let machine: Option<MachineId> =
        params.get("machine").map(str::parse).transpose().map_err(bad_request)?;
    let region: Option<RegionCode> = params.get("region").map(str::parse).transpose().map_err(bad_request)?;
    let received = params.all("after").map(|pair| {
        let (node, number) = pair.split_once(':')?;
        Some((node, number.parse::<u64>().ok()?))
    });
    let received: Option<BTreeMap<&str, u64>> = received.collect();
    let received = received.ok_or_else(|| bad_request("after must be NODE:NUMBER, for example iad-1:42"))?;
    let node = state.node();
    let after = received.get(node.name.as_str()).copied().unwrap_or(0);
    let is_selected_region = region.is_none_or(|region| region == node.region);
    let own = if is_selected_region { node.machines.logs_of(app, after) } else { Vec::new() };
    let own = own.into_iter().filter(|(id, _)| machine.is_none_or(|machine| machine == *id));
    let mut lines: Vec<LogLineJson> = own
        .map(|(instance, line)| LogLineJson {
            timestamp: clock::rfc3339(line.at_ms),
            app: name.to_owned(),
            instance,
            region: node.region,
            node: node.name.clone(),
            stream: line.stream,
            message: line.line,
            number: line.number,
        })
        .collect();
    if !forwarded {
        let target = forward::target(&uri);
        let snapshot = node.reader.load();
        let others = snapshot.nodes.iter().filter(|(number, other)| other.alive && **number != node.number);
        let others = others.map(|(number, _)| *number);
        let remote: BTreeMap<_, Vec<LogLineJson>> = forward::ask_all(&state, others, &headers, &target).await;
        lines.extend(remote.into_values().flatten());
    }
    // Lines of one node keep their order, even within a millisecond.
    let order = |line: &LogLineJson| (clock::sort_key(&line.timestamp).to_owned(), line.number);
    lines.sort_by_cached_key(order);
    let mut remaining_bytes = MAX_RESPONSE_BYTES;
    let last_omitted = lines.iter().rposition(|line| {
        let fits = line.message.len() <= remaining_bytes;
        remaining_bytes = remaining_bytes.saturating_sub(line.message.len());
        !fits
    });
    Ok(ok(&lines.split_off(last_omitted.map_or(0, |index| index + 1))))
}

fn bad_request(error: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(error.to_string())
}
