//! Takes hickory's response, adds what its `Catalog` lacks, and keeps the bytes for the caller.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use hickory_proto::ProtoError;
use hickory_proto::op::{Edns, Message, Metadata, ResponseCode};
use hickory_proto::rr::Record;
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsOption};
use hickory_proto::serialize::binary::BinEncoder;
use hickory_server::net::NetError;
use hickory_server::net::xfer::Protocol;
use hickory_server::server::{ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponse;

use crate::counters::Outcome;
use crate::request::ClientRequest;

/// The maximum length of a response over UDP, in bytes. It avoids fragmentation on IPv6 links (DNS Flag Day
/// 2020).
pub(crate) const MAX_UDP: u16 = 1_232;
/// A response of this length fits every client.
pub(crate) const MIN_UDP: u16 = 512;

/// What a zone handler has found, and hickory's result of a lookup cannot carry.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// Without it, the response's code tells the outcome.
    pub(crate) outcome: Option<Outcome>,
    /// Replaces hickory's code. It has no NXDOMAIN after a CNAME (RFC 6604), and no failure of an authoritative zone.
    pub(crate) code: Option<ResponseCode>,
    /// Whether records were left out because no message could hold all of them.
    pub(crate) truncated: bool,
    /// The subnet that the query has named, and how many of its bits the answer depends on.
    pub(crate) subnet: Option<ClientSubnet>,
    /// The SOA record for a negative answer.
    pub(crate) soa: Option<Record>,
}

/// One request on its way through hickory. The zone handlers and the [`ResponseWriter`] share it.
#[derive(Debug)]
pub(crate) struct Exchange {
    pub(crate) request: ClientRequest,
    /// Whether the client's queries for other names are forwarded.
    pub(crate) is_recursive: bool,
    pub(crate) findings: OnceLock<Findings>,
    pub(crate) response: OnceLock<Vec<u8>>,
}

#[derive(Clone)]
pub(crate) struct ResponseWriter(pub(crate) Arc<Exchange>);

#[async_trait]
impl ResponseHandler for ResponseWriter {
    async fn send_response<'a>(
        &mut self,
        response: MessageResponse<
            '_,
            'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
        >,
    ) -> Result<ResponseInfo, NetError> {
        let Exchange { request, is_recursive, findings, .. } = &*self.0;
        let findings = findings.get_or_init(Findings::default);
        let edns = response.edns().map(|edns| complete_edns(edns.clone(), request, findings.subnet));
        // The new binding has a shorter lifetime, so that it can borrow `edns`.
        let mut response = response;
        if let Some(edns) = &edns {
            response.set_edns(edns);
        }
        let metadata = response.metadata_mut();
        metadata.authoritative &= metadata.response_code != ResponseCode::Refused;
        metadata.response_code = findings.code.unwrap_or(metadata.response_code);
        metadata.truncation = findings.truncated;
        metadata.recursion_desired = request.recursion_desired;
        metadata.recursion_available = *is_recursive;

        let mut bytes = Vec::with_capacity(MIN_UDP.into());
        let mut encoder = BinEncoder::new(&mut bytes);
        if request.message.protocol() == Protocol::Udp {
            encoder.set_max_size(request.message.max_payload().min(MAX_UDP));
        }
        let info = response.destructive_emit(&mut encoder).inspect_err(log_failure)?;
        self.0.response.get_or_init(|| bytes);
        Ok(info)
    }
}

fn complete_edns(mut edns: Edns, request: &ClientRequest, subnet: Option<ClientSubnet>) -> Edns {
    // A server without DNSSEC repeats this bit too (RFC 3225, section 3).
    let dnssec_ok = request.message.edns.as_ref().is_some_and(|asked| asked.flags().dnssec_ok);
    edns.set_max_payload(MAX_UDP).set_dnssec_ok(dnssec_ok);
    if let Some(subnet) = subnet {
        edns.options_mut().insert(EdnsOption::Subnet(subnet));
    }
    edns
}

/// The response to a message of which only the header is usable.
pub(crate) fn header_only(asked: &Metadata, code: ResponseCode) -> Option<Vec<u8>> {
    let mut response = Message::error_msg(asked.id, asked.op_code, code);
    response.metadata.recursion_desired = asked.recursion_desired;
    response.to_vec().inspect_err(log_failure).ok()
}

/// A truncated response without records, which makes the client repeat its query over TCP.
pub(crate) fn retry_over_tcp(request: &ClientRequest) -> Option<Vec<u8>> {
    let asked = &request.message.metadata;
    let mut response = Message::response(asked.id, asked.op_code);
    response.metadata.recursion_desired = request.recursion_desired;
    response.metadata.checking_disabled = asked.checking_disabled;
    response.metadata.truncation = true;
    response.add_query(request.question()?.original().clone());
    if request.message.edns.is_some() {
        response.edns = Some(complete_edns(Edns::new(), request, None));
    }
    response.to_vec().inspect_err(log_failure).ok()
}

fn log_failure(error: &ProtoError) {
    tracing::warn!(%error, "a DNS response can't be written");
}
