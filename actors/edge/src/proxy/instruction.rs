//! Recognizes and reads responses that are instructions to replay a request (`fly-replay`).

use std::time::Duration;

use http::Method;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderValue};
use skein_clock as clock;
use skein_model::cluster_view::{AppView, ClusterView, MachineView};
use skein_routing::replay;
use skein_routing::replay::cache::cache_fields::CacheFields;
use skein_routing::replay::{Form, MAX_INSTRUCTION};
use skein_routing::routing::{BodyError, Client, Instruction, Routing, RoutingError};
use tokio::time::{timeout, timeout_at};

use crate::body::buffered::{BufferedBody, NotReplayable};
use crate::proxy::attempt::{MachineResponse, ProxiedRequest};
use crate::proxy::replay_cache;
use crate::proxy::response_source::ResponseSource;
use crate::proxy::state::ProxyState;

const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a replay waits for the end of a gRPC request. A stream may not end before it has a response, so it is then
/// replayed from its beginning, and goes on at the target.
const STREAM_WAIT: Duration = Duration::from_millis(100);

/// The form of the instruction in a response, if there is one. The header has precedence over the JSON body.
pub(crate) fn form(head: &HeaderMap) -> Option<Form> {
    if head.contains_key(replay::HEADER) {
        return Some(Form::Header);
    }
    head.get(CONTENT_TYPE).is_some_and(replay::is_instruction_type).then_some(Form::Json)
}

/// Handles a response to a client's HEAD, and returns whether the request has to be sent again. Such a response lacks the
/// body of a JSON instruction, so the app is asked for that with a GET. The target of the replay gets a HEAD again.
pub(crate) fn repeats_head_as_get(
    request: &mut ProxiedRequest<'_>,
    form: Option<Form>,
    response: &mut MachineResponse,
) -> bool {
    if request.method == Method::GET {
        request.method = Method::HEAD;
        if form.is_none() && !response.source.is_end_stream() {
            response.source = ResponseSource::Own(None);
        }
    } else if form == Some(Form::Json) && request.repeatable().is_replayable {
        request.method = Method::GET;
    }
    request.method == Method::GET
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
    // Use the current cluster view: the Machine may have held the request for a long time.
    let cluster_view = state.reader.load();
    let estimates = state.estimates.load();
    routing.on_instruction(&instruction, &state.routing_inputs(&cluster_view, &estimates, clock::now()));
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
    let reading = timeout(BODY_TIMEOUT, read_json(&mut source)).await;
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
    cluster_view: &ClusterView,
    request: &mut ProxiedRequest<'_>,
    routing: &mut Routing<ProxyState>,
) {
    let body_result = match &request.body {
        None => Ok(()),
        Some(body) if request.is_stream => {
            timeout(STREAM_WAIT, complete(state, body)).await.unwrap_or(Ok(()))
        }
        // An operator who allows large uploads expects them to take long. The timeout of the body ends stalled ones.
        Some(body) if state.config.replay_spool > 0 => complete(state, body).await,
        Some(body) => timeout_at(routing.deadline().into(), complete(state, body))
            .await
            .unwrap_or(Err(BodyError::NotSent)),
    };
    let ProxiedRequest { headers, target, addresses, .. } = request;
    let headers = headers.map();
    let port = addresses.public.port();
    let client = Client { headers, body: body_result, unix_us: clock::unix_us() };
    let key = |app: &AppView| replay_cache::key_for_app(app, port, target, headers);
    routing.on_body(client, key, &state.routing_inputs(cluster_view, &state.estimates.load(), clock::now()));
}

/// Receives and keeps the rest of a body. The error names the limit that prevents this.
async fn complete(state: &ProxyState, body: &BufferedBody) -> Result<(), BodyError> {
    let text = match body.complete().await {
        Ok(()) => return Ok(()),
        Err(NotReplayable::Client) => return Err(BodyError::NotSent),
        Err(NotReplayable::Limit) => {
            let limit = state.body_storage.limit();
            let (key, remedy) = match limit == state.config.replay_spool {
                true => ("replay_spool_bytes", "raise it"),
                false => ("replay_buffer_bytes", "set `replay_spool_bytes`"),
            };
            format!(
                "the limit is {limit} bytes (`{key}` in the table `edge` of node.toml); {remedy}, or send uploads to \
                 the right region with the header fly-prefer-region"
            )
        }
        Err(NotReplayable::Budget) => {
            "the node's budget for all such bodies is spent (budget); try again, or raise \
                                       `replay_budget_bytes` in the table `edge` of node.toml"
                .to_owned()
        }
        Err(NotReplayable::Disk) => {
            "the node's disk has no room for it (disk); try again, or see the node's log".to_owned()
        }
    };
    Err(BodyError::TooLong(text))
}
