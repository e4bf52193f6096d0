//! An attempt at a Machine of another node: opens a stream to the node, sends the request, and reads the
//! frames of the response.

use std::pin::{Pin, pin};
use std::time::Instant;

use http::header::EXPECT;
use http::{HeaderMap, StatusCode, response};
use skein_clock as clock;
use skein_cluster::backhaul::{FrameReceiver, FrameSender, FrameStream, OpenError, StreamError};
use skein_model::attr;
use skein_model::code::ErrorCode;
use skein_model::suspicion::Proximity as _;
use skein_model::wire::{Frame, Preamble, Protocol, RefuseReason, RequestHead, Reset, ResponseHead, Target};
use skein_routing::retry::{Failure, Repetition};
use skein_routing::routing::{AttemptTarget, Failed};

use super::{
    Attempt, MachineResponse, OnAdmitted, Outcome, broken_attempt, note_attempt, note_refusal, note_status,
    refused_attempt, with_trace_context,
};
use crate::body::buffered::{BufferedBody, BufferedBodyReader};
use crate::body::frames::{FrameBody, SendBodyError, send_body};
use crate::proxy::expect;
use crate::proxy::response_source::{AbortOnDrop, AttemptGuards, ResponseSource, UpgradedMachine};
use crate::proxy::state::ProxyState;
use crate::shared::interim::is_interim;
use crate::shared::trace::Trace;

impl Attempt<'_> {
    /// Sends the request to a Machine of another node: directly, or through a relay node while this node
    /// cannot reach the other.
    pub(super) async fn send_remote(&self, headers: &mut HeaderMap, on_admitted: OnAdmitted<'_>) -> Outcome {
        let Self { state, cluster_view, target, trace, .. } = *self;
        if target.via.is_some() {
            state.peers.relay_started(target.machine.node);
        }
        let span = backhaul_span(trace, target);
        span.set_app(&cluster_view.cluster_store, target.app);
        span.set_peer(&cluster_view.cluster_store, target.via.unwrap_or(target.machine.node));
        note_attempt(&span, self);
        let traceparent = span.traceparent();
        // If the request is traced, the other node derives the Machine's trace context from the preamble.
        let mut headers = with_trace_context(headers, traceparent.is_none().then_some(&span));
        let mut continue_at = None;
        if self.request.body_awaiting_continue().is_some() {
            headers.insert(EXPECT, expect::CONTINUE);
            continue_at = Some(clock::now() + expect::DECISION_TIMEOUT);
        }
        let preamble = self.preamble(traceparent);
        let head =
            RequestHead { method: self.request.method.clone(), target: self.path_and_query(), headers };
        let reader = self.request.reader();
        let has_no_more_data = reader.is_none() && self.request.upgrade.is_none();
        let trailers = has_no_more_data.then_some(Frame::Trailers(Vec::new()));
        let frames = [Frame::RequestHead(head)].into_iter().chain(trailers);

        let abandoned = self.until_abandoned(self.request.body.as_ref().map(BufferedBody::replayable));
        tokio::pin!(abandoned);
        let opened = self.open(preamble, frames, abandoned.as_mut()).await;
        let (sender, mut receiver) = match opened {
            Ok(stream) => stream.split(),
            Err(failed) => {
                span.fail("unreachable");
                return Outcome::Failed(failed);
            }
        };
        let (upload, sender) = self.send_rest(state, reader, sender);
        let received = self.receive_head(&mut receiver, continue_at, abandoned, on_admitted, &span).await;
        let head = match received {
            Ok(head) => head,
            Err(failed) => return Outcome::Failed(failed),
        };

        let load = head.load;
        let is_head_only = head.is_head_only;
        let Some(head) = response_parts(head) else { return broken_attempt(ErrorCode::PU02, true) };
        note_status(&span, &head);
        let guards = AttemptGuards {
            in_flight: None,
            _upload: upload,
            link_wait: Some(receiver.link_wait()),
            _trace: Some(span),
        };
        let source = match sender {
            Some(sender)
                if self.request.upgrade.is_some() && head.status == StatusCode::SWITCHING_PROTOCOLS =>
            {
                match confirm_upgrade(receiver, sender).await {
                    Some(machine) => ResponseSource::Upgraded(Box::new(machine)),
                    None => return broken_attempt(ErrorCode::PU03, true),
                }
            }
            _ if is_head_only => ResponseSource::Own(None),
            _ => ResponseSource::Frames(Box::new(FrameBody::new(receiver))),
        };
        Outcome::Answered(Box::new(MachineResponse { head, source, load, guards }))
    }

    fn preamble(&self, traceparent: Option<String>) -> Preamble {
        let Self { state, target, .. } = *self;
        let remaining = self.answer_deadline.saturating_duration_since(clock::now());
        Preamble {
            app: target.app,
            port: self.request.addresses.public.port(),
            protocol: Protocol::Http,
            target: Target::Machine(target.machine.record.id),
            deadline_ms: u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX),
            relay_to: target.via.map(|_| target.machine.node),
            hops: 0,
            edge: state.config.node,
            edge_region: state.config.region,
            client: self.request.addresses.client,
            public: self.request.addresses.public,
            request_id: self.request.request_id().to_owned(),
            traceparent,
        }
    }

    /// Sends what follows the head. Returns the task that sends the body, or else the sender. Dropping them
    /// revokes what is not delivered yet. The data of a protocol upgrade follows the response.
    fn send_rest(
        &self,
        state: &ProxyState,
        reader: Option<BufferedBodyReader>,
        mut sender: FrameSender,
    ) -> (Option<AbortOnDrop>, Option<FrameSender>) {
        sender.revoke_on_drop();
        match reader {
            Some(reader) => (Some(AbortOnDrop(state.worker.tasks().spawn(upload(reader, sender)))), None),
            None if self.request.upgrade.is_some() => (None, Some(sender)),
            None => {
                // The request is sent completely. If the stream is closed already, the next read returns the
                // error.
                let _gone = sender.finish();
                (None, Some(sender))
            }
        }
    }

    /// Reads frames until the head of the response. The client may send its body at `continue_at` at the
    /// latest.
    async fn receive_head(
        &self,
        receiver: &mut FrameReceiver,
        mut continue_at: Option<Instant>,
        mut abandoned: Pin<&mut impl Future<Output = ()>>,
        on_admitted: OnAdmitted<'_>,
        span: &Trace,
    ) -> Result<ResponseHead, Failed> {
        let lost = |code| Failed::new(Failure::Broken { code, reached_app: true });
        let idempotent = self.request.method.is_idempotent();
        let mut admitted = false;
        let mut first = self.first_frame(receiver, self.answer_deadline, continue_at.is_some()).await;
        loop {
            let frame = match first.take() {
                Some(frame) => frame,
                None => tokio::select! {
                    biased;
                    frame = receiver.next() => frame,
                    () = &mut abandoned, if idempotent => {
                        span.fail("suspect");
                        return Err(self.failure(lost(ErrorCode::PU03), true));
                    }
                    () = self.state.peers.until_stalled(self.target.next_hop()) => Err(StreamError::stalled()),
                    () = tokio::time::sleep_until(self.answer_deadline.into()), if !admitted => {
                        span.fail("timeout");
                        return Err(lost(ErrorCode::PU03));
                    }
                    () = expect::sleep_until(continue_at), if continue_at.is_some() => {
                        continue_at = None;
                        self.request.allow_continue();
                        continue;
                    }
                },
            };
            match frame {
                Ok(Some(Frame::Continue)) => self.request.allow_continue(),
                Ok(Some(Frame::Admitted(admitted_frame))) if !admitted => {
                    admitted = true;
                    self.note_admission(admitted_frame.load);
                    self.note_admitted(on_admitted);
                }
                Ok(Some(Frame::Refused(refusal))) if !admitted => {
                    self.note_relay_end(refusal.reason != RefuseReason::Unreachable);
                    note_refusal(span, &refusal);
                    return Err(refused_attempt(&refusal));
                }
                Ok(Some(Frame::ResponseHead(head))) if admitted => match StatusCode::from_u16(head.status) {
                    Ok(status) if is_interim(status) => {
                        if let Some(interim) = &self.request.interim {
                            interim.send(status, head.headers);
                        }
                    }
                    _ => return Ok(head),
                },
                Ok(Some(Frame::Reset(Reset { code, reached_app }))) => {
                    span.fail(code.as_str());
                    // If the request did not reach the app, the failure is not evidence against the Machine: an
                    // idle connection was closed, or the Machine refused the stream.
                    let failed = Failed::new(Failure::Broken { code, reached_app });
                    return Err(Failed { is_stale: !reached_app, ..failed });
                }
                Ok(_) => {
                    span.fail("protocol");
                    return Err(lost(ErrorCode::PU03));
                }
                Err(error) => {
                    tracing::debug!(node = %self.target.next_hop(), %error, "the stream to the worker failed");
                    span.fail("stream");
                    return Err(lost(self.code_of(&error)));
                }
            }
        }
    }

    /// Waits until the next hop is suspect and the request can be sent elsewhere. `is_replayable` says
    /// whether its body can be sent again; it is `None` without a body.
    async fn until_abandoned(&self, is_replayable: Option<impl Fn() -> bool>) {
        self.state.peers.until_suspect(self.target.next_hop()).await;
        // If no other path or Machine is available, keep waiting: the node may only be slow.
        if !self.may_abandon(is_replayable.is_none_or(|is_replayable| is_replayable())) {
            std::future::pending::<()>().await;
        }
    }

    /// Whether to send the request elsewhere, which takes a retry from the app's budget.
    fn may_abandon(&self, can_repeat: bool) -> bool {
        let Self { state, cluster_view, target, .. } = *self;
        let estimates = state.estimates.load();
        target
            .try_abandon_silent_hop(can_repeat, &state.routing_inputs(cluster_view, &estimates, clock::now()))
    }

    /// The failure of an attempt that was given up because of its path. If there is another path, the failure
    /// says nothing about the Machine.
    fn failure(&self, failed: Failed, is_budget_charged: bool) -> Failed {
        let Self { state, cluster_view, target, .. } = *self;
        let estimates = state.estimates.load();
        let inputs = state.routing_inputs(cluster_view, &estimates, clock::now());
        Failed { is_stale: target.has_other_path(&inputs), is_budget_charged, ..failed }
    }

    /// Opens a stream to the next hop, and sends the first frames in the same write.
    async fn open(
        &self,
        preamble: Preamble,
        frames: impl Iterator<Item = Frame>,
        abandoned: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<FrameStream, Failed> {
        let Self { state, cluster_view, target, .. } = *self;
        let node = target.next_hop();
        // If gossip has received nothing from this node for seconds, over any path, the attempt fails once the
        // node is suspect, even without an alternative. Later attempts fail at once while it stays suspect.
        let is_dead = cluster_view.nodes.get(&node).is_some_and(|node| !node.alive);
        let timeout = || Err(OpenError::Timeout(state.backhaul.label(node)));
        // Pinned here, since `select!` would copy the future.
        let opening = pin!(async {
            // The routing has waited for a link that is only late. This one is its last resort, or leads to a relay.
            let is_risky = self.request.repetition() == Repetition::Unsafe
                && (target.via.is_some() || state.peers.suspect(node))
                && state.peers.overdue_for(node).is_some();
            if is_risky && !Box::pin(state.backhaul.confirm_link(node, self.answer_deadline)).await {
                return timeout();
            }
            state.backhaul.open_with(node, preamble, frames).await
        });

        let mut is_budget_charged = false;
        let opened = tokio::select! {
            biased;
            opened = opening => opened,
            () = abandoned => {
                is_budget_charged = true;
                timeout()
            }
            () = state.peers.until_suspect(node), if is_dead => timeout(),
            () = expect::sleep_until(self.replay_until) => timeout(),
        };
        opened.map_err(|error| {
            tracing::debug!(%node, %error, "no stream to the worker could be opened");
            if matches!(error, OpenError::Full(_)) {
                return Failed::new(Failure::Refused(RefuseReason::LinkFull));
            }
            self.failure(Failed::new(Failure::Unreachable), is_budget_charged)
        })
    }

    /// Waits for the first frame. Returns `None` at the earliest time at which [`Self::receive_head`] has
    /// to act without a frame. Most responses arrive before that, so one timer is enough for them.
    async fn first_frame(
        &self,
        receiver: &mut FrameReceiver,
        deadline: Instant,
        awaits_continue: bool,
    ) -> Option<Result<Option<Frame>, StreamError>> {
        let suspect_in = self.state.peers.suspect_in(self.target.next_hop()).unwrap_or_default();
        let mut wait = suspect_in.min(deadline.saturating_duration_since(clock::now()));
        if awaits_continue {
            wait = wait.min(expect::DECISION_TIMEOUT);
        }
        tokio::select! {
            biased;
            frame = receiver.next() => Some(frame),
            () = tokio::time::sleep(wait) => None,
        }
    }

    /// Records that the worker has admitted the request, and its number of requests in flight.
    fn note_admission(&self, load: u32) {
        let Self { state, cluster_view, target, .. } = *self;
        state.estimates.of(target.machine.record.id, cluster_view).record_worker_count(load, state.now_ms());
        self.note_relay_end(true);
    }

    /// Records whether the request has reached the Machine's node, if a relay node forwards it.
    fn note_relay_end(&self, has_reached_node: bool) {
        if self.target.via.is_some() {
            self.state.peers.relay_ended(self.target.machine.node, has_reached_node);
        }
    }

    /// The error code for a stream that failed before the response.
    fn code_of(&self, error: &StreamError) -> ErrorCode {
        match error {
            StreamError::Lost(_) => ErrorCode::PU03,
            // The connection between the relay node and the Machine's node failed.
            StreamError::Reset(_) if self.target.via.is_some() => ErrorCode::PU03,
            StreamError::Reset(_)
            | StreamError::Truncated
            | StreamError::InvalidFrame(_)
            | StreamError::Closed => ErrorCode::PU02,
        }
    }
}

/// The span of an attempt at a Machine of another node.
fn backhaul_span(trace: &Trace, target: &AttemptTarget) -> Trace {
    let span = trace.backhaul();
    if let Some(via) = target.via {
        span.set(attr::RELAY, || i64::from(via.0));
    }
    span.set(attr::TRANSPORT, || "quic");
    span.set(attr::REGION, || target.machine.region.to_string());
    span.set(attr::MACHINE, || target.machine.record.id.to_string());
    span
}

/// Exchanges `Upgraded` frames with the worker. Raw bytes follow them.
async fn confirm_upgrade(mut receiver: FrameReceiver, mut sender: FrameSender) -> Option<UpgradedMachine> {
    if !matches!(receiver.next().await, Ok(Some(Frame::Upgraded))) {
        return None;
    }
    sender.send(Frame::Upgraded).await.ok()?;
    Some(UpgradedMachine::Remote { receiver, sender })
}

async fn upload(reader: BufferedBodyReader, mut sender: FrameSender) {
    match send_body([], reader, &mut sender).await {
        // The sender has to live until the worker has the whole body.
        Ok(()) => drop(sender.stopped().await),
        Err(SendBodyError::Body) => {
            let reset = Frame::Reset(Reset { code: ErrorCode::PU02, reached_app: true });
            // An error means that the peer has closed the stream already.
            if sender.send(reset).await.is_ok() && sender.finish().is_ok() {
                sender.stopped().await;
            }
        }
        // The reader of the response gets the same error and handles it.
        Err(SendBodyError::Stream(error)) => tracing::debug!(%error, "upload ended"),
    }
}

fn response_parts(head: ResponseHead) -> Option<response::Parts> {
    let mut response = http::Response::new(());
    *response.status_mut() = StatusCode::from_u16(head.status).ok()?;
    *response.headers_mut() = head.headers;
    Some(response.into_parts().0)
}
