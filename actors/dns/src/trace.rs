//! The span of a sampled query.

use hickory_proto::op::{Header, ResponseCode};
use hickory_proto::serialize::binary::BinDecodable as _;
use skein_model::MachineId;
use skein_model::attr::{self, SPAN_TARGET};
use skein_model::cluster_view::ClusterView;
use skein_model::event::{AppLabel, TraceKind};
use tracing::field::Empty;

use crate::client::{DnsClient, Transport};
use crate::request::ClientRequest;

pub(crate) struct QuerySpan(tracing::Span);

impl QuerySpan {
    pub(crate) fn begin(request: &ClientRequest, transport: Transport, cluster_view: &ClusterView) -> Self {
        let question = request.question();
        let machine = machine_of(request.client, cluster_view);
        let client = match request.client {
            DnsClient::Member(address) => Some(address.address().into()),
            DnsClient::Public(address) => Some(address),
            DnsClient::Network(_) => None,
        };
        Self(tracing::info_span!(
            target: SPAN_TARGET,
            parent: None,
            "DNS",
            otel.kind = "server",
            otel.status_code = Empty,
            { attr::KIND } = TraceKind::Dns.as_str(),
            { attr::DNS_QUESTION_NAME } = question.map(|question| display(question.name())),
            { attr::DNS_TYPE } = question.map(|question| display(question.query_type())),
            { attr::DNS_RESULT } = Empty,
            { attr::ERROR_TYPE } = Empty,
            { attr::TRANSPORT } = if transport == Transport::Udp { "udp" } else { "tcp" },
            { attr::CLIENT } = client.map(display),
            { attr::MACHINE } = machine.as_ref().map(|(machine, _)| display(machine)),
            { attr::APP } = machine.as_ref().map(|(_, app)| app.name.as_str()),
            { attr::ORG } = machine.as_ref().map(|(_, app)| app.org.as_str()),
        ))
    }

    /// Records the response, and returns it.
    pub(crate) fn end(self, response: Option<Vec<u8>>) -> Option<Vec<u8>> {
        let header = response.as_deref().and_then(|response| Header::from_bytes(response).ok());
        let code = header.map_or(ResponseCode::ServFail, |header| header.metadata.response_code);
        let name = format!("{code:?}").to_uppercase();
        self.0.record(attr::DNS_RESULT, &name);
        // The other codes are answers, or faults of the client.
        if code == ResponseCode::ServFail {
            self.0.record("otel.status_code", "error");
            self.0.record(attr::ERROR_TYPE, &name);
        }
        response
    }
}

fn machine_of(client: DnsClient, cluster_view: &ClusterView) -> Option<(MachineId, AppLabel)> {
    let DnsClient::Member(address) = client else { return None };
    let mut machines = cluster_view.nodes.get(&address.node)?.machines.values();
    let record = &machines.find(|machine| machine.record.number == address.number)?.record;
    Some((record.id, cluster_view.cluster_store.app_label(record.app)?))
}
