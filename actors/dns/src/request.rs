//! Makes a request for hickory from the bytes of a client.

use std::net::{Ipv4Addr, SocketAddr};

use hickory_proto::op::{Header, HeaderCounts, LowerQuery, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_proto::serialize::binary::BinDecodable as _;
use hickory_server::net::xfer::Protocol;
use hickory_server::server::Request;
use ipnet::IpNet;

use crate::client::{DnsClient, Transport};

/// The bit "recursion desired" in the third byte of the header (RFC 1035, section 4.1.1).
const RECURSION_DESIRED: u8 = 1;

/// A request, and what hickory does not know about it.
#[derive(Debug)]
pub(crate) struct ClientRequest {
    pub(crate) message: Request,
    pub(crate) client: DnsClient,
    /// The client's own bit. It is always set in `message`, because hickory refuses to forward a query without it.
    pub(crate) recursion_desired: bool,
}

/// The reason why bytes are not a request.
#[derive(Debug)]
pub(crate) enum InvalidRequest {
    /// The message is shorter than a header, or it is a response. It must not be answered: two servers
    /// could otherwise answer each other for ever.
    Ignore,
    /// Only the header is usable. The response has this code.
    Respond(Metadata, ResponseCode),
}

impl ClientRequest {
    pub(crate) fn read(
        bytes: &[u8],
        client: DnsClient,
        transport: Transport,
    ) -> Result<Self, InvalidRequest> {
        let Header { metadata, counts } = Header::from_bytes(bytes).map_err(|_| InvalidRequest::Ignore)?;
        if metadata.message_type == MessageType::Response {
            return Err(InvalidRequest::Ignore);
        }
        let code =
            if metadata.op_code == OpCode::Query { ResponseCode::FormErr } else { ResponseCode::NotImp };
        // This bounds the work of parsing. A query has no other records than those for EDNS and a signature.
        if !matches!(counts, HeaderCounts { queries: 0..=1, answers: 0, authorities: 0, additionals: 0..=2 })
        {
            return Err(InvalidRequest::Respond(metadata, code));
        }
        let mut bytes = bytes.to_vec();
        bytes[2] |= RECURSION_DESIRED;
        let protocol = match transport {
            Transport::Udp => Protocol::Udp,
            Transport::Tcp => Protocol::Tcp,
        };
        // The zones go by `client`, which not every source address tells.
        let source = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        match Request::from_bytes(bytes, source, protocol) {
            Ok(message) if !has_compressed_question(&message) => {
                Ok(Self { message, client, recursion_desired: metadata.recursion_desired })
            }
            Ok(_) | Err(_) => Err(InvalidRequest::Respond(metadata, code)),
        }
    }

    pub(crate) fn question(&self) -> Option<&LowerQuery> {
        self.message.queries.queries().first()
    }

    /// The subnet of a public resolver's client, if the query names one.
    ///
    /// # Errors
    /// The code for an address that is longer than its prefix (RFC 7871, section 6).
    pub(crate) fn subnet(&self) -> Result<Option<IpNet>, ResponseCode> {
        let option = self.message.edns.as_ref().and_then(|edns| edns.option(EdnsCode::Subnet));
        let (DnsClient::Public(_), Some(EdnsOption::Subnet(option))) = (self.client, option) else {
            return Ok(None);
        };
        let subnet = IpNet::new(option.addr(), option.source_prefix()).ok();
        subnet.filter(|subnet| subnet.trunc() == *subnet).map(Some).ok_or(ResponseCode::FormErr)
    }
}

/// A response repeats the bytes of the question. A pointer in them leads into the header, which differs there.
fn has_compressed_question(request: &Request) -> bool {
    request.queries.queries().first().is_some_and(|question| {
        let labels: usize = question.name().iter().map(|label| 1 + label.len()).sum();
        // The root label, the type and the class follow.
        request.queries.as_bytes().len() != labels + 5
    })
}
