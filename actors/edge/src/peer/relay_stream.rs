//! Relays a stream to the node that has the Machine, for an edge that cannot reach that node. Frames are copied as
//! bytes, and only the preamble, with which a stream begins, is replaced. A stream is relayed at most once: this node
//! refuses streams that were relayed already, and those for nodes that it cannot reach.

use skein_cluster::backhaul::{FrameStream, raw_stream};
use skein_model::NodeNumber;
use skein_model::suspicion::Proximity;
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
        0 if state.peers.suspect(to) => Some(RefuseReason::Unreachable),
        0 => None,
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
    let (upstream_sender, upstream_receiver) = upstream.split();
    let edge = raw_stream(sender, receiver);
    let worker = raw_stream(upstream_sender, upstream_receiver);
    let relaying = splice(edge, worker);
    if let Some(Err(error)) = guard.epoch().close_all.run_until_cancelled(relaying).await {
        tracing::debug!(%to, %error, "a relayed stream failed");
    }
}
