//! Recognizes and reads responses that are instructions to replay a request (`fly-replay`).

use std::time::Duration;

use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderValue};
use skein_cluster::clock;
use skein_model::snapshot::{AppView, MachineView, Snapshot};
use skein_routing::replay;
use skein_routing::replay::cache::cache_fields::CacheFields;
use skein_routing::replay::{Form, MAX_INSTRUCTION};
use skein_routing::routing::{BodyError, Client, Instruction, Routing, RoutingError};

use crate::body::buffered::NotReplayable;
use crate::proxy::attempt::{MachineResponse, ProxiedRequest};
use crate::proxy::replay_cache;
use crate::proxy::response_source::ResponseSource;
use crate::proxy::state::ProxyState;

const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// The form of the instruction in a response, if there is one. The header has precedence over the JSON body.
pub(crate) fn form(head: &HeaderMap) -> Option<Form> {
    if head.contains_key(replay::HEADER) {
        return Some(Form::Header);
    }
    head.get(CONTENT_TYPE).is_some_and(replay::is_instruction_type).then_some(Form::Json)
}

/// Reads an instruction of the Machine `source` and passes it to the routing.
pub(crate) async fn follow(
    state: &ProxyState,
    (form, response): (Form, Box<MachineResponse>),
    source: &MachineView,
    routing: &mut Routing<ProxyState>,
) {
    let cache = CacheFields::of_headers(&response.head.headers);
    let text = read_text(form, response).await;
    let instruction = Instruction { form, text, cache, source, max_path: state.config.max_target };
    // Use the current snapshot: the Machine may have held the request for a long time.
    let (snapshot, estimates) = (state.reader.load(), state.estimates.load());
    routing.on_instruction(&instruction, &state.routing_inputs(&snapshot, &estimates, clock::now()));
}

async fn read_text(form: Form, response: Box<MachineResponse>) -> Result<Vec<u8>, RoutingError> {
    let MachineResponse { head, mut source, .. } = *response;
    if form == Form::Header {
        // Several header lines with the same name form one list (RFC 9110 section 5.3).
        let lines: Vec<&[u8]> =
            head.headers.get_all(replay::HEADER).iter().map(HeaderValue::as_bytes).collect();
        return Ok(lines.join(&b','));
    }
    if head.headers.get(CONTENT_ENCODING).is_some_and(|coding| coding != "identity") {
        return Err(RoutingError::invalid_replay("an instruction must not be compressed"));
    }
    let reading = tokio::time::timeout(BODY_TIMEOUT, read_json(&mut source)).await;
    reading.unwrap_or_else(|_| Err(RoutingError::broken_replay()))
}

/// Reads the body of a JSON instruction, and stops after the maximum length of an instruction. A longer result tells
/// the caller that the body is too long.
async fn read_json(source: &mut ResponseSource) -> Result<Vec<u8>, RoutingError> {
    let mut body = Vec::new();
    while body.len() <= MAX_INSTRUCTION {
        match std::future::poll_fn(|cx| source.poll_frame(cx)).await {
            Some(Ok(frame)) => body.extend_from_slice(frame.data_ref().map_or(&[], |data| data.as_ref())),
            Some(Err(_)) => return Err(RoutingError::broken_replay()),
            None => break,
        }
    }
    Ok(body)
}

/// Reads the rest of the client's body, since a replay sends the whole body, and passes the result to the routing.
pub(crate) async fn read_client_body(
    state: &ProxyState,
    snapshot: &Snapshot,
    request: &mut ProxiedRequest<'_>,
    routing: &mut Routing<ProxyState>,
) {
    let body_result = match &request.body {
        None => Ok(()),
        Some(body) => match tokio::time::timeout_at(routing.deadline().into(), body.complete()).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(NotReplayable::Limit)) => {
                let limit = state.config.replay_buffer;
                Err(BodyError::TooLong(format!(
                    "the limit is {limit} bytes (`replay_buffer_bytes` in the table `edge` of node.toml); raise it, or \
                     send uploads to the right region with the header fly-prefer-region"
                )))
            }
            Ok(Err(NotReplayable::Budget)) => {
                let limit = "the node's budget for all such bodies is spent (budget); try again, or raise \
                             `replay_budget_bytes` in the table `edge` of node.toml";
                Err(BodyError::TooLong(limit.to_owned()))
            }
            Ok(Err(NotReplayable::Client)) | Err(_) => Err(BodyError::NotSent),
        },
    };
    let ProxiedRequest { headers, target, addresses, .. } = request;
    let (headers, port) = (headers.map(), addresses.public.port());
    let client = Client { headers, body: body_result, unix_us: clock::unix_us() };
    let key = |app: &AppView| replay_cache::key_for_app(app, port, target, headers);
    routing.on_body(client, key, &state.routing_inputs(snapshot, &state.estimates.load(), clock::now()));
}
