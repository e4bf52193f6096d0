//! Serves requests and connections that the edge of another node sends over the backhaul, which connects the nodes
//! of a cluster. The worker handles them like those of the local edge.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::header::{TRANSFER_ENCODING, UPGRADE};
use http::{Request, StatusCode};
use http_body::Body as _;
use hyper::upgrade::OnUpgrade;
use skein_clock as clock;
use skein_cluster::backhaul::{FrameReceiver, FrameSender, FrameStream, raw_stream};
use skein_model::code::ErrorCode;
use skein_model::wire::{Admitted, Frame, Preamble, Protocol, RequestHead, Reset, ResponseHead};
use skein_model::{MachineId, NodeNumber, attr};
use skein_routing::headers::TRACEPARENT;

use crate::body::buffered::RequestBody;
use crate::body::frames::{FrameBody, SendBodyError, send_body};
use crate::peer::interim_frames::InterimFrames;
use crate::peer::relay_stream::relay_stream;
use crate::peer::{admission_request, tcp};
use crate::proxy::attempt::{has_body, machine_span, note_refusal, note_status, note_target};
use crate::proxy::state::ProxyState;
use crate::shared::drain::{DrainGuard, is_lasting};
use crate::shared::trace::Trace;
use crate::tcp::relay::{RelayOptions, is_websocket, relay};
use crate::worker::admission::{AdmittedRequest, MachineBody, SendFailure, log_refusal};

/// The longest delay of the `Admitted` frame. A response within this time is sent together with the frame, in
/// one packet instead of two. For a request with a body, the frame is sent at once.
const ADMITTED_DELAY: Duration = Duration::from_millis(5);

/// Serves a request or connection that `peer` sent for a Machine of this node, or relays it to the node of the
/// Machine.
pub(crate) async fn serve(state: Arc<ProxyState>, peer: NodeNumber, preamble: Preamble, stream: FrameStream) {
    let state = &*state;
    let guard = state.drain.enter();
    if let Some(to) = preamble.relay_to.filter(|to| *to != state.config.node) {
        return Box::pin(relay_stream(state, to, preamble, stream, &guard)).await;
    }
    let (mut sender, receiver) = stream.split();
    let result = match preamble.protocol {
        Protocol::Http => {
            // Boxed: this future is large, and would be copied each time that the outer future is moved.
            let served = Box::pin(http(state, &preamble, &mut sender, receiver, &guard));
            let result = tokio::select! {
                biased;
                () = guard.epoch().close_all.cancelled() => Ok(None),
                result = served => result,
            };
            match result {
                Ok(Some(upgraded_connection)) => {
                    // Boxed: upgrades are rare, and their future would enlarge that of every request.
                    Box::pin(upgraded_connection.run(state, &guard, sender)).await;
                    return;
                }
                result => result.map(|_| ()),
            }
        }
        Protocol::Tcp => {
            Box::pin(tcp::serve(state, &preamble, sender, receiver, &guard)).await;
            return;
        }
    };
    if let Err(error) = result {
        // The edge gets the same error and responds to its client.
        tracing::debug!(%peer, request = preamble.request_id, ?error, "stream ended early");
    }
}

async fn http(
    state: &ProxyState,
    preamble: &Preamble,
    sender: &mut FrameSender,
    mut receiver: FrameReceiver,
    guard: &DrainGuard,
) -> Result<Option<UpgradedConnection>, SendBodyError> {
    let trace = preamble.traceparent.as_deref().and_then(Trace::resume);
    if let Some(trace) = &trace {
        trace.set_app(&state.reader.load().cluster_store, preamble.app);
        trace.set(attr::REQUEST_ID, || preamble.request_id.clone());
        trace.set(attr::NODE, || state.config.node_name.to_string());
        trace.set(attr::REGION, || state.config.region.to_string());
    }
    let admitted = match state.worker.admit_request(admission_request(preamble), clock::now()).await {
        Ok(admitted) => admitted,
        Err(refused) => {
            log_refusal(&preamble.request_id, admission_request(preamble), &refused);
            if let Some(trace) = &trace {
                note_refusal(trace, &refused);
            }
            sender.send(Frame::Refused(refused)).await.map_err(SendBodyError::Stream)?;
            // An error means that the peer has closed the stream already.
            let _closed = sender.finish();
            return Ok(None);
        }
    };
    let machine = admitted.machine();
    let mut admitted_frame = Some(Frame::Admitted(Admitted { machine, load: admitted.load() }));
    let first = receiver.next().await.map_err(SendBodyError::Stream)?;
    let Some(Frame::RequestHead(head)) = first else {
        return reset(sender, ErrorCode::PU02, false).await.map(|()| None);
    };
    let span = trace.as_ref().map(|trace| machine_span(state, trace, &head.method, preamble.app, &admitted));
    // An edge forwards an upgrade only if the request has no body.
    let wants_upgrade = head.headers.contains_key(UPGRADE);
    let mut receiver = Some(receiver);
    let body_receiver = if wants_upgrade { &mut None } else { &mut receiver };
    let request = request(head, preamble, span.as_ref(), body_receiver);
    span.iter().for_each(|span| note_target(span, &request));
    if !request.body().is_end_stream()
        && let Some(admitted_frame) = admitted_frame.take()
    {
        sender.send(admitted_frame).await.map_err(SendBodyError::Stream)?;
    }
    let upgraded = exchange(state, admitted, request, admitted_frame, span.as_ref(), sender, guard).await?;
    let (Some((body, upgrade, websocket)), Some(receiver)) = (upgraded, receiver) else { return Ok(None) };
    Ok(Some(UpgradedConnection { machine, body, upgrade, websocket, receiver }))
}

/// A connection to a Machine after a protocol upgrade.
struct UpgradedConnection {
    machine: MachineId,
    body: MachineBody,
    upgrade: OnUpgrade,
    websocket: bool,
    receiver: FrameReceiver,
}

impl UpgradedConnection {
    /// Relays bytes between the edge and the Machine after the edge has confirmed the upgrade.
    async fn run(mut self, state: &ProxyState, guard: &DrainGuard, sender: FrameSender) {
        if !matches!(self.receiver.next().await, Ok(Some(Frame::Upgraded))) {
            return;
        }
        let Some((upstream, permit)) = self.body.upgrade(self.upgrade, self.websocket).await else { return };
        let edge = raw_stream(sender, self.receiver);
        let epoch = guard.epoch();
        let stopping = async {
            tokio::select! {
                () = epoch.ending.cancelled() => {}
                () = state.worker.local().until_stopped(self.machine) => {}
            }
        };
        // The edge applies the idle timeout.
        let relay_options = RelayOptions { websocket: self.websocket, idle: None };
        let forced = async {
            tokio::select! {
                () = epoch.close_all.cancelled() => {}
                () = state.worker.local().until_suspended(self.machine) => {}
            }
        };
        relay(edge, upstream, relay_options, permit, stopping, forced).await;
    }
}

/// Sends the request to the Machine and the response to the edge. `admitted_frame` is the `Admitted` frame if
/// it has not been sent yet.
async fn exchange(
    state: &ProxyState,
    admitted: AdmittedRequest,
    mut request: Box<Request<RequestBody>>,
    mut admitted_frame: Option<Frame>,
    span: Option<&Trace>,
    sender: &mut FrameSender,
    guard: &DrainGuard,
) -> Result<Option<(MachineBody, OnUpgrade, bool)>, SendBodyError> {
    let wants_upgrade = request.headers().contains_key(UPGRADE);
    let interim = InterimFrames::of(&mut request);
    let answered = {
        let mut answered = pin!(admitted.send(request, state.worker.tasks()));
        let mut delay = pin!(tokio::time::sleep(ADMITTED_DELAY));
        loop {
            tokio::select! {
                biased;
                answered = &mut answered => break answered,
                // The edge has lost its client or given up the attempt. Returning closes the connection to
                // the Machine. Most responses come within the delay, and save the cost of watching for this.
                error = sender.stopped(), if admitted_frame.is_none() => return Err(SendBodyError::Stream(error)),
                () = interim.arrived() => {}
                () = &mut delay, if admitted_frame.is_some() => {}
            }
            let frames = admitted_frame.take().into_iter().chain(interim.take(&state.reader));
            sender.send_all(frames).await.map_err(SendBodyError::Stream)?;
        }
    };
    let earlier_frames = admitted_frame.into_iter().chain(interim.take(&state.reader));
    let (response, load) = match answered {
        Ok(answered) => answered,
        Err(SendFailure { code, reached_app, stale }) => {
            if let Some(span) = span {
                span.fail(code.as_str());
            }
            tracing::debug!(%code, reached_app, stale, "a Machine did not answer");
            return reset(sender, code, reached_app).await.map(|()| None);
        }
    };
    let (mut head, body) = response.into_parts();
    if is_lasting(&head) {
        guard.mark_lasting();
    }
    if let Some(span) = span {
        note_status(span, &head);
    }
    if head.status == StatusCode::SWITCHING_PROTOCOLS {
        let Some(upgrade) = head.extensions.remove::<OnUpgrade>().filter(|_| wants_upgrade) else {
            // The request did not ask for an upgrade.
            return reset(sender, ErrorCode::PU02, true).await.map(|()| None);
        };
        let websocket = is_websocket(&head.headers);
        let head =
            ResponseHead { status: head.status.as_u16(), headers: head.headers, load, is_head_only: false };
        let frames = [Frame::ResponseHead(head), Frame::Upgraded];
        sender.send_all(earlier_frames.chain(frames)).await.map_err(SendBodyError::Stream)?;
        return Ok(Some((body, upgrade, websocket)));
    }
    let is_head_only = body.is_end_stream();
    let head = ResponseHead { status: head.status.as_u16(), headers: head.headers, load, is_head_only };
    if is_head_only {
        let frames = [Frame::ResponseHead(head), Frame::Trailers(Vec::new())];
        sender.send_all(earlier_frames.chain(frames)).await.map_err(SendBodyError::Stream)?;
        // An error means that the peer has closed the stream already.
        let _closed = sender.finish();
        return Ok(None);
    }
    let first = earlier_frames.chain([Frame::ResponseHead(head)]);
    match send_body(first, body, sender).await {
        Err(SendBodyError::Body) => {
            if let Some(span) = span {
                span.fail(ErrorCode::PU02.as_str());
            }
            reset(sender, ErrorCode::PU02, true).await?;
        }
        result => result?,
    }
    Ok(None)
}

async fn reset(sender: &mut FrameSender, code: ErrorCode, reached_app: bool) -> Result<(), SendBodyError> {
    sender.send(Frame::Reset(Reset { code, reached_app })).await.map_err(SendBodyError::Stream)?;
    // An error means that the peer has closed the stream already.
    let _closed = sender.finish();
    Ok(())
}

/// Builds the request for the Machine. If the request has a body, takes `receiver` to read the body.
fn request(
    head: RequestHead,
    preamble: &Preamble,
    span: Option<&Trace>,
    receiver: &mut Option<FrameReceiver>,
) -> Box<Request<RequestBody>> {
    let mut headers = head.headers;
    match span.and_then(Trace::header) {
        Some(context) => drop(headers.insert(TRACEPARENT, context)),
        // The edge traces and this node does not. The edge's span becomes the parent of the Machine's spans.
        None => {
            if let Some(context) = preamble.traceparent.as_deref().and_then(|text| text.parse().ok()) {
                headers.insert(TRACEPARENT, context);
            }
        }
    }
    let body = match receiver.take().filter(|_| has_body(&headers)) {
        Some(receiver) => RequestBody::frames(FrameBody::new(receiver)),
        None => {
            headers.remove(TRANSFER_ENCODING);
            RequestBody::empty()
        }
    };
    let mut request = Box::new(Request::new(body));
    *request.method_mut() = head.method;
    *request.uri_mut() = head.target;
    *request.headers_mut() = headers;
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size<F>(_: impl FnOnce(Arc<ProxyState>, NodeNumber, Preamble, FrameStream) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn future_for_a_peer_stream_is_small() {
        // The whole future is moved when it starts.
        let size = size(serve);
        assert!(size <= 1_500, "{size} bytes");
    }
}
