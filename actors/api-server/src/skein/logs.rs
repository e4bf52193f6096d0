//! `GET /skein/v1/logs`: the log lines of an app from all nodes.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use skein_api_types::LogLineJson;
use skein_clock as clock;
use skein_control::Call;
use skein_model::{AppId, MachineId, RegionCode};
use skein_node::NodeHandle;

use crate::body::Params;
use crate::body::complete::ok;
use crate::error::ApiError;
use crate::{ApiState, forward};

/// The maximum number of bytes of log lines in a node's response. The newest lines are kept.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// Returns the log lines of an app's Machines in order of time. The parameter `after=NODE:NUMBER`, which can be
/// repeated, leaves out lines that the caller has already received. With `events`, the log also has the starts, exits
/// and checks of Machines, and the proxy's errors.
pub(super) async fn logs(
    State(state): State<ApiState>,
    uri: Uri,
    params: Params,
    call: Call,
) -> Result<Response, ApiError> {
    let name = params.get("app").ok_or_else(|| ApiError::bad_request("app is needed"))?;
    let app = call.caller.accessible_app(&state.facts(), name)?.id;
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
    let mut lines = if is_selected_region {
        own_lines(node, app, name, after, params.flag("events"))
    } else {
        Vec::new()
    };
    lines.retain(|line| machine.is_none() || line.instance == machine);
    if !call.is_forwarded() {
        let target = forward::target(&uri);
        let cluster_view = node.reader.load();
        let others =
            cluster_view.nodes.iter().filter(|(number, other)| other.alive && **number != node.number);
        let others = others.map(|(number, _)| *number);
        let remote: BTreeMap<_, Vec<LogLineJson>> = state.control().ask_all(others, &call, &target).await;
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

fn own_lines(node: &NodeHandle, app: AppId, name: &str, after: u64, with_events: bool) -> Vec<LogLineJson> {
    // Logs are read one after the other. A later line of one must not move the caller past an earlier line of another.
    let end = skein_events::next_number();
    let line = |number, at_ms, instance, stream, message| LogLineJson {
        timestamp: clock::rfc3339(at_ms),
        app: name.to_owned(),
        instance,
        region: node.region,
        node: node.name.clone(),
        stream,
        message,
        number,
    };
    let output = node.machines.logs_of(app, after).into_iter();
    let mut lines: Vec<LogLineJson> = output
        .map(|(machine, own)| line(own.number, own.at_ms, Some(machine), own.stream, own.line))
        .collect();
    if with_events {
        let entries = node.events.read(|journal| journal.of_app(app, after));
        lines.extend(entries.iter().filter_map(|entry| {
            let event = &entry.event;
            let source = event.kind.log_source()?.to_owned();
            Some(line(
                entry.number,
                event.end_us / 1_000,
                event.machine,
                source,
                event.message().replace(['\n', '\r'], " "),
            ))
        }));
    }
    lines.retain(|line| line.number < end);
    lines
}

fn bad_request(error: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(error.to_string())
}
