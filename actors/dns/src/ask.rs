//! Resolves a single name for the binary itself, through the same code as queries from the network: for
//! `skein dig`, and for connections that the API or the SOCKS proxy opens to a name.

use hickory_proto::ProtoError;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use skein_model::NodeName;

use crate::answer::{Answer, Data, Kind};
use crate::steering::Origin;
use crate::{Dns, DnsClient, Transport};

/// The record type to look up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryType {
    /// IPv4 addresses.
    A,
    /// IPv6 addresses.
    Aaaa,
    /// Strings (TXT records).
    Txt,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueryResult {
    /// The response code as `dig` writes it, for example `NXDOMAIN`.
    pub code: String,
    /// The addresses or strings, one for each record.
    pub answers: Vec<String>,
}

/// The answer for a public client, with the edges that it leads to and the reasons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explained {
    pub result: QueryResult,
    pub edges: Vec<NodeName>,
    pub reasons: Vec<String>,
}

impl Dns {
    /// Resolves a name as a public port does.
    ///
    /// # Errors
    /// If the text is not a valid DNS name.
    pub fn explain(
        &self,
        name: &str,
        query_type: QueryType,
        origin: Origin,
    ) -> Result<Explained, ProtoError> {
        let kind = match query_type {
            QueryType::A => Kind::A,
            QueryType::Aaaa => Kind::Aaaa,
            QueryType::Txt => Kind::Txt,
        };
        let (answer, scope) = self.steer(&Name::from_ascii(name)?.to_lowercase(), kind, 0, origin);
        let (code, records) = match answer {
            Answer::Records { records, .. } => (ResponseCode::NoError, records),
            Answer::NoData(_) => (ResponseCode::NoError, Vec::new()),
            Answer::NxDomain(_) => (ResponseCode::NXDomain, Vec::new()),
            Answer::NotInZone => (ResponseCode::Refused, Vec::new()),
        };
        let text = |data| match data {
            Data::A(ip) => Some(ip.to_string()),
            Data::Aaaa(ip) => Some(ip.to_string()),
            Data::Txt(text) => Some(text),
            Data::Ns(_) | Data::Caa(_) | Data::Soa => None,
        };
        let answers: Vec<String> = records.into_iter().filter_map(text).collect();
        let (edges, reasons) = match scope.is_some() || (kind != Kind::Txt && !answers.is_empty()) {
            true => self.steering().explain(origin, scope.map(|_| kind == Kind::A)),
            false => Default::default(),
        };
        Ok(Explained { result: QueryResult { code: code_name(code), answers }, edges, reasons })
    }

    /// Resolves a name with this server. A name without a final dot is treated as fully qualified.
    ///
    /// # Errors
    /// If the text is not a valid DNS name.
    pub async fn ask(
        &self,
        name: &str,
        query_type: QueryType,
        client: DnsClient,
    ) -> Result<QueryResult, ProtoError> {
        let mut name = Name::from_ascii(name)?;
        name.set_fqdn(true);
        let record_type = match query_type {
            QueryType::A => RecordType::A,
            QueryType::Aaaa => RecordType::AAAA,
            QueryType::Txt => RecordType::TXT,
        };
        let mut query = Message::query();
        query.add_query(Query::query(name, record_type));
        query.metadata.recursion_desired = true;
        let Some(response) = self.answer(&query.to_vec()?, client, Transport::Tcp).await else {
            return Ok(QueryResult { code: code_name(ResponseCode::ServFail), answers: Vec::new() });
        };
        let response = Message::from_vec(&response)?;
        let text = |data: &RData| match (data, query_type) {
            (RData::A(ip), QueryType::A) => Some(ip.to_string()),
            (RData::AAAA(ip), QueryType::Aaaa) => Some(ip.to_string()),
            (RData::TXT(text), QueryType::Txt) => {
                Some(String::from_utf8_lossy(&text.txt_data.concat()).into_owned())
            }
            // A CNAME record before the requested records.
            (_, QueryType::A | QueryType::Aaaa | QueryType::Txt) => None,
        };
        let answers = response.answers.iter().filter_map(|record| text(&record.data)).collect();
        Ok(QueryResult { code: code_name(response.metadata.response_code), answers })
    }
}

/// Returns a response code as `dig` writes it.
fn code_name(code: ResponseCode) -> String {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "other codes come only from upstream servers, and are printed as numbers"
    )]
    match code {
        ResponseCode::NoError => "NOERROR".to_owned(),
        ResponseCode::FormErr => "FORMERR".to_owned(),
        ResponseCode::ServFail => "SERVFAIL".to_owned(),
        ResponseCode::NXDomain => "NXDOMAIN".to_owned(),
        ResponseCode::NotImp => "NOTIMP".to_owned(),
        ResponseCode::Refused => "REFUSED".to_owned(),
        other => format!("RCODE{}", u16::from(other)),
    }
}
