//! Answers DNS queries, from the bytes of a query to the bytes of the response.

use std::cell::Cell;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{LowerName, Name};
use skein_cluster::{SnapshotReader, clock};
use skein_model::RegionCode;
use skein_model::edges::Edges;
use skein_model::snapshot::Snapshot;
use skein_model::suspicion::Proximity;
use skein_model::tls::is_local;

use crate::answer::{Answer, Kind, NameServer, PublicZone, QueryContext, Question};
use crate::client::{DnsClient, Transport};
use crate::counters::{Counters, Outcome};
use crate::message::{self, InvalidQuery, Reply, Request};
use crate::steering::{Origin, Steering};
use crate::upstream::Forwarder;
use crate::waiting::{WaitingQueries, WaitingQuery};
use crate::{Upstream, address_response, answer as dns};

/// The configuration of the DNS server.
#[derive(Debug, Clone)]
pub struct DnsConfig {
    /// The upstream servers for names outside the cluster. Without them, queries for such names are
    /// refused.
    pub upstream: Option<Upstream>,
    /// The maximum number of queries of one client that wait for upstream servers. Further queries are
    /// answered with SERVFAIL.
    pub max_waiting_per_client: usize,
    /// The name servers of the base domain, for its NS records. If there are none, those of the cluster's nodes.
    pub servers: Vec<NameServer>,
    /// The authorities that may issue certificates for the base domain. If there are none, it has no CAA records.
    pub authorities: Vec<String>,
    /// The region of this server.
    pub region: Option<RegionCode>,
    /// A database with the places of addresses.
    pub geo_database: Option<PathBuf>,
    /// The limit of public responses over UDP to one network.
    pub responses_per_second: Option<NonZeroU32>,
}

impl Default for DnsConfig {
    fn default() -> Self {
        Self {
            upstream: None,
            max_waiting_per_client: 512,
            servers: Vec::new(),
            authorities: Vec::new(),
            region: None,
            geo_database: None,
            responses_per_second: None,
        }
    }
}

/// Answers the DNS queries of a node. Its callers receive the queries and send the responses. Names outside the
/// cluster are resolved only while a [`DnsServer`](crate::DnsServer) runs. Cloning is cheap.
#[derive(Clone)]
pub struct Dns(Arc<Inner>);

struct Inner {
    config: DnsConfig,
    reader: SnapshotReader,
    proximity: Arc<dyn Proximity + Send + Sync>,
    /// It can't be upgraded while no DNS actor runs.
    forwarder: ArcSwap<Weak<Forwarder>>,
    waiting: WaitingQueries,
    counters: Counters,
    steering: Steering,
}

impl std::fmt::Debug for Dns {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dns").field("config", &self.0.config).finish_non_exhaustive()
    }
}

/// The result of the part of a query that needs no waiting.
pub(crate) enum QueryStep {
    /// The query is finished. This is the response, if there is one.
    Done(Option<Vec<u8>>),
    /// The query must be forwarded to upstream servers.
    Forward(Box<Forward>),
}

impl Dns {
    /// Returns a server that answers from the snapshots of `reader`.
    pub fn new(
        config: DnsConfig,
        reader: SnapshotReader,
        proximity: Arc<dyn Proximity + Send + Sync>,
    ) -> Self {
        let waiting = WaitingQueries::new(config.max_waiting_per_client);
        let (forwarder, counters) = (ArcSwap::default(), Counters::default());
        let steering = Steering::new(config.region);
        Self(Arc::new(Inner { config, reader, proximity, forwarder, waiting, counters, steering }))
    }

    /// Replaces the edges with which public clients are answered.
    pub fn set_edges(&self, edges: Arc<Edges>) {
        self.0.steering.edges.store(edges);
    }

    pub(crate) fn config(&self) -> &DnsConfig {
        &self.0.config
    }

    pub(crate) fn steering(&self) -> &Steering {
        &self.0.steering
    }

    /// Counts a query beyond the rate of its network. With `truncates`, returns a response that sends its client to TCP.
    pub(crate) fn limit(&self, query: &[u8], truncates: bool) -> Option<Vec<u8>> {
        let Some(Ok(request)) = truncates.then(|| message::read(query)) else {
            self.0.counters.add(Outcome::Limited);
            return None;
        };
        let reply = Reply { truncated: true, ..Reply::default() };
        self.finish(&request, &reply, Transport::Udp, DnsClient::PUBLIC, Outcome::Limited)
    }

    /// Returns the response to a query, or `None` if the query must not be answered or the response can't be
    /// written. Accepts any bytes. Waits only for upstream servers, and less than 5 seconds.
    pub async fn answer(&self, query: &[u8], client: DnsClient, transport: Transport) -> Option<Vec<u8>> {
        match self.begin(query, client, transport) {
            QueryStep::Done(answer) => answer,
            QueryStep::Forward(forward) => forward.finish().await,
        }
    }

    pub(crate) fn upstream(&self) -> Option<&Upstream> {
        self.0.config.upstream.as_ref()
    }

    /// Lets queries use the actor's forwarder for as long as it exists.
    pub(crate) fn use_forwarder(&self, forwarder: &Arc<Forwarder>) {
        self.0.forwarder.store(Arc::new(Arc::downgrade(forwarder)));
    }

    /// Returns the number of queries by outcome, in the Prometheus text format.
    pub fn metrics(&self) -> String {
        self.0.counters.render() + &self.0.steering.places.metrics()
    }

    /// Answers a query from the cluster's own data, or returns it to be forwarded. Does not wait.
    pub(crate) fn begin(&self, query: &[u8], client: DnsClient, transport: Transport) -> QueryStep {
        let request = match message::read(query) {
            Ok(request) => request,
            Err(InvalidQuery::Ignore) => {
                self.0.counters.add(Outcome::Malformed);
                return QueryStep::Done(None);
            }
            Err(InvalidQuery::Respond(code, answer)) => {
                let outcome =
                    if code == ResponseCode::NotImp { Outcome::Refused } else { Outcome::Malformed };
                self.0.counters.add(outcome);
                return QueryStep::Done(Some(answer));
            }
        };
        let done = |reply: &Reply, outcome| {
            QueryStep::Done(self.finish(&request, reply, transport, client, outcome))
        };
        if !message::supports_edns_version(&request) {
            return done(&Reply::code(ResponseCode::BADVERS), Outcome::Refused);
        }
        let query = &request.query;
        if !message::is_ordinary(query) {
            return done(&Reply::code(ResponseCode::Refused), Outcome::Refused);
        }
        let (kind, rotation) = (message::kind(query.query_type()), request.metadata.id);
        let (answer, subnet) = match (client, message::client_subnet(&request)) {
            (DnsClient::Public(_), Err(code)) => return done(&Reply::code(code), Outcome::Malformed),
            (DnsClient::Public(resolver), Ok(subnet)) => {
                let (answer, scope) =
                    self.steer(query.name(), kind, rotation, Origin::Resolver(resolver, subnet));
                (answer, subnet.map(|subnet| (subnet, scope.unwrap_or(0))))
            }
            (DnsClient::Member(_) | DnsClient::Network(_), _) => {
                (self.decide(query.name(), kind, rotation, client), None)
            }
        };
        if subnet.is_none()
            && let Some(response) = address_response::write(&request, &answer, self.is_recursive(client))
        {
            self.0.counters.add(Outcome::Answered);
            return QueryStep::Done(Some(response));
        }
        match Reply::decided(query.original().name(), answer) {
            Ok(Some(reply)) => done(&Reply { subnet, ..reply }, Outcome::Answered),
            Ok(None) => self.forward(request, client, transport),
            Err(error) => {
                tracing::warn!(%error, "an answer can't be written as DNS records");
                done(&Reply::code(ResponseCode::ServFail), Outcome::Failed)
            }
        }
    }

    /// Answers a public client. If the answer depends on the edges, also returns the scope of the client's place.
    pub(crate) fn steer(
        &self,
        name: &Name,
        kind: Kind,
        rotation: u16,
        origin: Origin,
    ) -> (Answer, Option<u8>) {
        let labels: Vec<&[u8]> = name.iter().collect();
        let (steering, scope) = (&self.0.steering, Cell::new(None));
        let edges = steering.edges.load();
        let addresses = |is_ipv4| {
            let client = steering.locate(origin);
            scope.set(Some(client.scope));
            steering.addresses(&edges, client, is_ipv4, rotation)
        };
        let has_addresses = edges.all.iter().any(|known| !known.addresses.is_empty());
        let question = Question { name: &labels, kind, rotation };
        let addresses = has_addresses.then_some(&addresses as &dyn Fn(bool) -> Vec<IpAddr>);
        (self.public_answer(&question, &self.0.reader.load(), addresses), scope.get())
    }

    /// Returns the cluster's answer, or [`Answer::NotInZone`] for names outside the cluster.
    fn decide(&self, name: &Name, kind: Kind, rotation: u16, client: DnsClient) -> Answer {
        let labels: Vec<&[u8]> = name.iter().collect();
        let question = Question { name: &labels, kind, rotation };
        let snapshot = self.0.reader.load();
        let Some(network) = client.network() else { return self.public_answer(&question, &snapshot, None) };
        let context = QueryContext { network, snapshot: &snapshot, proximity: &*self.0.proximity };
        let answer = dns::answer_private(&question, &context);
        if answer == Answer::NotInZone { self.base_domain_answer(&question, &snapshot) } else { answer }
    }

    fn public_answer(
        &self,
        question: &Question<'_>,
        snapshot: &Snapshot,
        edges: Option<&dyn Fn(bool) -> Vec<IpAddr>>,
    ) -> Answer {
        let (DnsConfig { servers, authorities, .. }, known) = (&self.0.config, self.0.steering.edges.load());
        let servers = if servers.is_empty() { &known.name_servers } else { servers };
        let zone = PublicZone { serial: snapshot.applied as u32, servers, authorities, edges };
        dns::answer_public(question, &snapshot.registry, zone)
    }

    /// Answers names below the base domain for clients in a private network. The base domain of a testbed
    /// exists only on this server. If the base domain is in public DNS, this server answers only for existing
    /// records, because the domain's owner may have other names there. The base domain itself has only SOA and NS
    /// records here. Queries for its other records are forwarded in both cases.
    fn base_domain_answer(&self, question: &Question<'_>, snapshot: &Snapshot) -> Answer {
        let answer = self.public_answer(question, snapshot, None);
        let local = snapshot.registry.settings().is_some_and(|settings| is_local(&settings.base_domain));
        let apex = matches!(&answer, Answer::NoData(zone) if zone.label_count == question.name.len());
        let found = matches!(answer, Answer::Records { .. });
        if found || (local && !apex) { answer } else { Answer::NotInZone }
    }

    fn is_recursive(&self, client: DnsClient) -> bool {
        client.network().is_some() && self.0.config.upstream.is_some()
    }

    fn forward(&self, request: Request, client: DnsClient, transport: Transport) -> QueryStep {
        let refuse = |code, outcome| {
            QueryStep::Done(self.finish(&request, &Reply::code(code), transport, client, outcome))
        };
        if !self.is_recursive(client) {
            return refuse(ResponseCode::Refused, Outcome::Refused);
        }
        let Some(forwarder) = self.0.forwarder.load().upgrade() else {
            return refuse(ResponseCode::ServFail, Outcome::Failed);
        };
        let Some(waiting) = self.0.waiting.add(client) else {
            return refuse(ResponseCode::ServFail, Outcome::Busy);
        };
        QueryStep::Forward(Box::new(Forward {
            dns: self.clone(),
            forwarder,
            request,
            client,
            transport,
            _waiting: waiting,
        }))
    }

    fn finish(
        &self,
        request: &Request,
        reply: &Reply,
        transport: Transport,
        client: DnsClient,
        outcome: Outcome,
    ) -> Option<Vec<u8>> {
        self.0.counters.add(outcome);
        message::write(request, reply, transport, self.is_recursive(client))
            .inspect_err(|error| tracing::warn!(%error, "a DNS answer can't be written"))
            .ok()
    }
}

/// A query that must be forwarded to upstream servers.
pub(crate) struct Forward {
    dns: Dns,
    forwarder: Arc<Forwarder>,
    request: Request,
    client: DnsClient,
    transport: Transport,
    _waiting: WaitingQuery,
}

impl Forward {
    /// Waits for the upstream servers and returns the response.
    pub(crate) async fn finish(self) -> Option<Vec<u8>> {
        let query = &self.request.query;
        let is_own = |name: &Name| {
            let name = Name::from(LowerName::new(name));
            self.dns.decide(&name, Kind::Other, 0, self.client) != Answer::NotInZone
        };
        let begun = clock::now();
        let reply = self.forwarder.ask(query.original().name().clone(), query.query_type(), is_own).await;
        self.dns.0.counters.forwarded.add(clock::now() - begun);
        let failed = reply.code == ResponseCode::ServFail;
        let outcome = if failed { Outcome::Failed } else { Outcome::Forwarded };
        self.dns.finish(&self.request, &reply, self.transport, self.client, outcome)
    }
}
