//! Relays a stream to the node that has the Machine, for an edge that cannot reach that node. Frames are passed
//! on, and only the preamble, with which a stream begins, is replaced. A stream is relayed at most once: this node
//! refuses streams that were relayed already, and those for nodes that it cannot reach.

use std::io;
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::backhaul::{FrameReceiver, FrameSender, FrameStream, StreamError, raw_stream};
use skein_model::NodeNumber;
use skein_model::suspicion::{Proximity, SILENCE};
use skein_model::wire::{Frame, Preamble, Protocol, RefuseReason, Refused};
use skein_splice::splice;

use crate::proxy::state::ProxyState;
use crate::shared::drain::DrainGuard;
use crate::shared::trace::Trace;

/// Relays `stream` to the node `to`, until both directions are complete or one fails.
pub(crate) async fn relay_stream(
    state: &ProxyState,
    to: NodeNumber,
    mut preamble: Preamble,
    stream: FrameStream,
    guard: &DrainGuard,
) {
    if preamble.protocol == Protocol::Tcp {
        guard.mark_lasting();
    }
    let span = preamble.traceparent.as_deref().and_then(Trace::resume);
    let hop = span.as_ref().map(Trace::backhaul);
    if let (Some(span), Some(hop)) = (&span, &hop) {
        let facts = &state.reader.load().cluster_store;
        hop.set_peer(facts, to);
        hop.set_app(facts, preamble.app);
        span.set_app(facts, preamble.app);
        span.set(skein_model::attr::NODE, || state.config.node_name.to_string());
        span.set(skein_model::attr::REGION, || state.config.region.to_string());
        span.set(skein_model::attr::REQUEST_ID, || preamble.request_id.clone());
    }
    if let Some(context) = hop.as_ref().and_then(Trace::traceparent) {
        preamble.traceparent = Some(context);
    }
    let (mut sender, receiver) = stream.split();
    let refusal = match preamble.hops {
        0 if reaches(state, to, &preamble).await => None,
        0 => Some(RefuseReason::Unreachable),
        _ => Some(RefuseReason::Hops),
    };
    preamble.hops = preamble.hops.saturating_add(1);
    preamble.relay_to = None;
    let opened = match refusal {
        Some(reason) => Err(reason),
        None => state.backhaul.open(to, preamble).await.map_err(|error| {
            tracing::debug!(%to, %error, "a stream could not be relayed");
            error.refuse_reason()
        }),
    };
    let upstream = match opened {
        Ok(upstream) => upstream,
        Err(reason) => {
            if let Some(span) = &span {
                span.fail("refused");
            }
            let refused = Refused { reason, age_ms: 0, load: 0 };
            if sender.send(Frame::Refused(refused)).await.is_ok() {
                // An error means that the peer has closed the stream already.
                let _closed = sender.finish();
            }
            return;
        }
    };
    let relaying = carry(state, sender, receiver, upstream);
    if let Some(Err(error)) = guard.epoch().close_all.run_until_cancelled(relaying).await {
        tracing::debug!(%to, %error, "a relayed stream failed");
    }
}

/// The edge has heard nothing from `to` for [`SILENCE`], so only a later answer shows that the node still runs.
async fn reaches(state: &ProxyState, to: NodeNumber, preamble: &Preamble) -> bool {
    if state.peers.suspect(to) {
        return false;
    }
    let deadline = clock::now() + Duration::from_millis(preamble.deadline_ms.into());
    state.peers.has_answered_within(to, SILENCE / 2)
        || tokio::select! {
            is_confirmed = state.backhaul.confirm_link(to, deadline) => is_confirmed,
            () = state.peers.until_suspect(to) => false,
        }
}

/// Passes frames in both directions, and raw bytes after an upgrade.
async fn carry(
    state: &ProxyState,
    mut to_edge: FrameSender,
    mut from_edge: FrameReceiver,
    worker: FrameStream,
) -> io::Result<()> {
    let FrameStream { peer, send: mut to_worker, recv: mut from_worker } = worker;
    to_worker.revoke_on_drop();
    let request = async {
        // The response may still be complete, as when the worker refuses a request without reading its body.
        let result = forward(&mut from_edge, &mut to_worker).await;
        if result.is_err() {
            from_edge.cancel();
            to_worker.reset();
        }
        Ok(result == Ok(End::Upgraded))
    };
    let response = async {
        let early_end = tokio::select! {
            biased;
            result = forward_head(&mut from_worker, &mut to_edge) => result?,
            () = state.peers.until_stalled(peer) => return Err(StreamError::stalled()),
        };
        match early_end {
            Some(end) => Ok(end),
            None => forward(&mut from_worker, &mut to_edge).await,
        }
    };

    let (is_request_upgraded, end) = tokio::try_join!(request, response).map_err(io::Error::other)?;
    if is_request_upgraded && end == End::Upgraded {
        splice(raw_stream(to_edge, from_edge), raw_stream(to_worker, from_worker)).await?;
    }
    Ok(())
}

/// How the frames of one direction have ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Finished,
    Upgraded,
}

/// Passes frames up to the final head of a response. Returns their end if there is no such head.
async fn forward_head(from: &mut FrameReceiver, to: &mut FrameSender) -> Result<Option<End>, StreamError> {
    loop {
        let frame = next_frame(from, to).await?;
        let is_final = matches!(&frame, Some(Frame::ResponseHead(head)) if head.status >= 200);
        let end = pass_on(frame, to).await?;
        if is_final || end.is_some() {
            return Ok(end);
        }
    }
}

async fn forward(from: &mut FrameReceiver, to: &mut FrameSender) -> Result<End, StreamError> {
    loop {
        if let Some(end) = pass_on(next_frame(from, to).await?, to).await? {
            return Ok(end);
        }
    }
}

async fn next_frame(from: &mut FrameReceiver, to: &mut FrameSender) -> Result<Option<Frame>, StreamError> {
    tokio::select! {
        biased;
        frame = from.next() => frame,
        error = to.stopped() => Err(error),
    }
}

async fn pass_on(frame: Option<Frame>, to: &mut FrameSender) -> Result<Option<End>, StreamError> {
    let Some(frame) = frame else { return to.finish().map(|()| Some(End::Finished)) };
    let end = matches!(frame, Frame::Upgraded).then_some(End::Upgraded);
    to.send(frame).await?;
    Ok(end)
}
