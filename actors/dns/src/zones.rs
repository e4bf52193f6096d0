//! The zone handlers through which hickory's `Catalog` reaches the cluster view and the upstream servers.
//!
//! Each client sees other names, and hickory passes a handler only the source address. So each request has a catalog of
//! its own. The cluster view decides which zone has a name, so the handlers form one chain at the root.

use std::sync::{Arc, LazyLock, OnceLock};

use async_trait::async_trait;
use hickory_proto::ProtoError;
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{DNSClass, LowerName, Name, Record, RecordType, TSigResponseContext};
use hickory_resolver::lookup::Lookup;
use hickory_server::net::runtime::TokioTime;
use hickory_server::server::{Request, RequestHandler as _, RequestInfo};
use hickory_server::zone_handler::LookupControlFlow::{self, Break, Skip};
use hickory_server::zone_handler::{
    AuthLookup, AxfrPolicy, Catalog, LookupError, LookupOptions, LookupRecords, ZoneHandler, ZoneTransfer,
    ZoneType,
};

use crate::answer::Answer;
use crate::counters::Outcome;
use crate::dns::Dns;
use crate::records;
use crate::request::ClientRequest;
use crate::response::{Exchange, Findings, ResponseWriter};

static ROOT: LazyLock<LowerName> = LazyLock::new(|| Name::root().into());

/// Lets hickory answer a request, and counts the outcome. Waits only for upstream servers.
pub(crate) async fn respond(dns: Dns, request: ClientRequest) -> Option<Vec<u8>> {
    let is_recursive = dns.is_recursive(request.client);
    let exchange =
        Arc::new(Exchange { request, is_recursive, findings: OnceLock::new(), response: OnceLock::new() });
    let zones = ClusterZones { dns: dns.clone(), exchange: Arc::clone(&exchange) };
    let forwarding = Forwarding { dns: dns.clone(), exchange: Arc::clone(&exchange) };
    let mut catalog = Catalog::new();
    catalog.upsert(ROOT.clone(), vec![Arc::new(zones), Arc::new(forwarding)]);

    let writer = ResponseWriter(Arc::clone(&exchange));
    let sent = catalog.handle_request::<_, TokioTime>(&exchange.request.message, writer).await;

    let outcome = exchange.findings.get().and_then(|findings| findings.outcome);
    dns.count(outcome.unwrap_or(Outcome::of_error(sent.response_code)));
    exchange.response.get().cloned()
}

/// The private zones of the client's network, and the public zone of the base domain.
struct ClusterZones {
    dns: Dns,
    exchange: Arc<Exchange>,
}

impl ClusterZones {
    fn search_cluster_view(&self) -> Result<LookupControlFlow<AuthLookup>, ResponseCode> {
        let request = &self.exchange.request;
        let question = request.question().ok_or(ResponseCode::FormErr)?;
        if question.query_class() != DNSClass::IN
            || matches!(question.query_type(), RecordType::IXFR | RecordType::OPT)
        {
            return Err(ResponseCode::Refused);
        }
        let (answer, subnet) = self.dns.search(request, question)?;
        let name = question.original().name();
        let failed = |error: ProtoError| {
            tracing::warn!(%error, "an answer can't be written as DNS records");
            ResponseCode::ServFail
        };
        let mut findings = Findings { outcome: Some(Outcome::Answered), subnet, ..Findings::default() };
        if let Answer::NoData(zone) | Answer::NxDomain(zone) = &answer {
            findings.soa = Some(records::soa(name, zone).map_err(failed)?);
        }
        let result = match answer {
            Answer::Records { records, ttl, truncated, zone } => {
                findings.truncated = truncated;
                let record = |data| Ok(Record::from_rdata(name.clone(), ttl, records::rdata(data, &zone)?));
                let records = records.into_iter().map(record).collect::<Result<_, _>>().map_err(failed)?;
                Ok(LookupRecords::Section(records).into())
            }
            Answer::NoData(_) => Err(LookupError::NameExists),
            Answer::NxDomain(_) => Err(ResponseCode::NXDomain.into()),
            Answer::NotInZone if self.exchange.is_recursive => return Ok(Skip),
            Answer::NotInZone => return Err(ResponseCode::Refused),
        };
        self.exchange.findings.get_or_init(|| findings);
        Ok(Break(result))
    }
}

#[async_trait]
impl ZoneHandler for ClusterZones {
    fn zone_type(&self) -> ZoneType {
        ZoneType::Primary
    }

    async fn search(
        &self,
        _: &Request,
        _: LookupOptions,
    ) -> (LookupControlFlow<AuthLookup>, Option<TSigResponseContext>) {
        let result = self.search_cluster_view().unwrap_or_else(|code| {
            // hickory would make a negative answer of any other error, and clients would cache it.
            self.exchange.findings.get_or_init(|| Findings { code: Some(code), ..Findings::default() });
            Break(Err(ResponseCode::Refused.into()))
        });
        (result, None)
    }

    /// hickory calls this after `search`, for the authority section. Only negative answers have one.
    async fn lookup(
        &self,
        _: &LowerName,
        _: RecordType,
        _: Option<&RequestInfo<'_>>,
        _: LookupOptions,
    ) -> LookupControlFlow<AuthLookup> {
        let soa = self.exchange.findings.get().and_then(|findings| findings.soa.clone());
        Break(Ok(LookupRecords::Section(Vec::from_iter(soa)).into()))
    }

    async fn zone_transfer(
        &self,
        _: &Request,
        _: LookupOptions,
        _: u64,
    ) -> Option<(Result<ZoneTransfer, LookupError>, Option<TSigResponseContext>)> {
        Some((Err(ResponseCode::Refused.into()), None))
    }

    fn axfr_policy(&self) -> AxfrPolicy {
        AxfrPolicy::Deny
    }

    fn origin(&self) -> &LowerName {
        &ROOT
    }

    async fn nsec_records(&self, _: &LowerName, _: LookupOptions) -> LookupControlFlow<AuthLookup> {
        Skip
    }

    fn metrics_label(&self) -> &'static str {
        "cluster"
    }
}

/// All other names, for clients in a private network.
struct Forwarding {
    dns: Dns,
    exchange: Arc<Exchange>,
}

impl Forwarding {
    async fn forward(&self, query: Query) -> LookupControlFlow<AuthLookup> {
        let (reply, outcome) = self.dns.forward(&query, self.exchange.request.client).await;
        let findings = Findings { outcome: Some(outcome), code: Some(reply.code), ..Findings::default() };
        self.exchange.findings.get_or_init(|| findings);
        let mut lookup = Lookup::new_with_max_ttl(query, reply.answers);
        lookup.extend_authorities(reply.authority);
        Break(Ok(lookup.into()))
    }
}

#[async_trait]
impl ZoneHandler for Forwarding {
    fn zone_type(&self) -> ZoneType {
        ZoneType::External
    }

    async fn search(
        &self,
        request: &Request,
        _: LookupOptions,
    ) -> (LookupControlFlow<AuthLookup>, Option<TSigResponseContext>) {
        match request.request_info() {
            Ok(info) => (self.forward(info.query.original().clone()).await, None),
            Err(error) => (Break(Err(error)), None),
        }
    }

    async fn lookup(
        &self,
        name: &LowerName,
        kind: RecordType,
        _: Option<&RequestInfo<'_>>,
        _: LookupOptions,
    ) -> LookupControlFlow<AuthLookup> {
        self.forward(Query::query(name.into(), kind)).await
    }

    fn axfr_policy(&self) -> AxfrPolicy {
        AxfrPolicy::Deny
    }

    fn origin(&self) -> &LowerName {
        &ROOT
    }

    async fn nsec_records(&self, _: &LowerName, _: LookupOptions) -> LookupControlFlow<AuthLookup> {
        Skip
    }

    fn metrics_label(&self) -> &'static str {
        "forwarding"
    }
}
