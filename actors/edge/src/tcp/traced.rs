//! The trace of a TCP connection. Its span lasts as long as the connection.

use std::time::Instant;

use skein_clock as clock;
use skein_model::cluster_view::AppView;
use skein_model::code::ErrorCode;
use skein_model::event::TraceKind;
use skein_model::sixpn::FlowAddresses;
use skein_model::{RequestId, attr};
use skein_routing::explain::{RequestOutcome, RequestRecord};
use skein_routing::routing::Routing;
use ulid::Ulid;

use crate::proxy::state::ProxyState;
use crate::shared::client_addresses::ClientAddresses;
use crate::shared::trace::Trace;

const NAME: &str = "TCP";

pub(super) struct TracedConnection<'a> {
    pub(super) trace: Trace,
    state: &'a ProxyState,
    app: &'a AppView,
    addresses: ClientAddresses,
    started: Instant,
    /// Kept for the end of the connection, if it is traced or has met an obstacle.
    record: Option<Box<RequestRecord>>,
}

impl<'a> TracedConnection<'a> {
    pub(super) fn begin(
        state: &'a ProxyState,
        app: &'a AppView,
        addresses: ClientAddresses,
        started: Instant,
    ) -> Self {
        let flow = FlowAddresses { from: addresses.client, to: addresses.public };
        let trace = state.begin_raw_trace(NAME, TraceKind::Connection, app.app.id, flow);
        Self { trace, state, app, addresses, started, record: None }
    }

    /// A Machine has accepted the connection, or else none has, for the reason `code`.
    pub(super) fn on_routed(&mut self, mut routing: Routing<ProxyState>, code: Option<ErrorCode>) {
        let machine = routing.target().map(|(machine, _)| machine);
        let (steps, steps_left_out) = routing.take_steps().end();
        if !self.trace.is_sampled() && code.is_none() && steps.len() <= 1 {
            return;
        }
        match (code, machine) {
            (Some(code), _) => {
                self.trace.set(attr::ERROR_CODE, || code.as_str());
                self.trace.fail(code.as_str());
            }
            (None, Some(machine)) => self.trace.set(attr::MACHINE, || machine.to_string()),
            (None, None) => {}
        }
        let begun_ms = clock::unix_ms();
        self.record = Some(Box::new(RequestRecord {
            request_id: RequestId {
                ulid: Ulid::from_parts(begun_ms, fastrand::u128(..)),
                region: self.state.config.region,
            },
            trace_id: self.trace.id(),
            begun_ms,
            edge: None,
            app: Some(self.app.app.name.clone()),
            org_id: Some(self.app.app.org),
            method: NAME.into(),
            path: format!("{} to {}", self.addresses.client, self.addresses.public).into(),
            steps,
            steps_left_out,
            ended: RequestOutcome {
                code: code.map(|code| code.as_str().into()),
                why: code.map(|code| code.help().into()),
                machine,
                ..RequestOutcome::default()
            },
            causes: Vec::new(),
        }));
    }

    pub(super) fn on_closed(&self, received: u64, sent: u64) {
        self.trace.set(attr::RECEIVED_BYTES, || received.cast_signed());
        self.trace.set(attr::SENT_BYTES, || sent.cast_signed());
    }
}

impl Drop for TracedConnection<'_> {
    fn drop(&mut self) {
        if let Some(record) = &mut self.record {
            record.ended.took_us = clock::now().saturating_duration_since(self.started).as_micros() as u64;
            self.state.follow_up(TraceKind::Connection, self.addresses.client, record, &self.trace);
        }
    }
}
