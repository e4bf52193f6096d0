//! Answers DNS queries, from the bytes of a query to the bytes of the response.

use std::cell::Cell;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::ArcSwap;
use futures_util::FutureExt as _;
use hickory_proto::op::{LowerQuery, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::ClientSubnet;
use hickory_proto::rr::{LowerName, Name};
use skein_clock as clock;
use skein_cluster::metrics::Families;
use skein_cluster::{BoxFuture, ClusterViewReader};
use skein_entropy::Entropy;
use skein_model::RegionCode;
use skein_model::cluster_view::ClusterView;
use skein_model::edges::Edges;
use skein_model::sampling::{Sampler, Sampling};
use skein_model::suspicion::Proximity;
use skein_model::tls::is_local;

use crate::answer::{Answer, Kind, NameServer, PublicZone, QueryContext, Question};
use crate::client::{DnsClient, Transport};
use crate::counters::{Counters, Outcome};
use crate::request::{ClientRequest, InvalidRequest};
use crate::resolved_names::ResolvedNames;
use crate::steering::{Origin, Steering};
use crate::trace::QuerySpan;
use crate::upstream::{Forwarder, Reply};
use crate::waiting::WaitingQueries;
use crate::{Upstream, address_response, answer as dns, records, response, zones};

/// The configuration of the DNS server.
#[derive(Debug, Clone)]
pub struct DnsConfig {
    /// The upstream servers for names outside the cluster. Without them, queries for such names are
    /// refused.
    pub upstream: Option<Upstream>,
    /// Zones below `internal` that the upstream servers have, in lower case and without the final dot.
    pub forward_zones: Vec<String>,
    /// The maximum number of queries of one client that wait for upstream servers. Further queries are
    /// answered with SERVFAIL.
    pub max_waiting_per_client: usize,
    /// The name servers of the base domain, for its NS records. If there are none, those of the cluster's nodes.
    pub servers: Vec<NameServer>,
    /// The CAs that may issue certificates for the base domain. If there are none, it has no CAA records.
    pub authorities: Vec<String>,
    /// The region of this server.
    pub region: Option<RegionCode>,
    /// A database with the places of addresses.
    pub geo_database: Option<PathBuf>,
    /// The limit of public responses over UDP to one network.
    pub responses_per_second: Option<NonZeroU32>,
    /// Which queries are traced, while `exports_spans` is set.
    pub sampling: Sampling,
    pub exports_spans: Arc<AtomicBool>,
}

impl Default for DnsConfig {
    fn default() -> Self {
        Self {
            upstream: None,
            forward_zones: Vec::new(),
            max_waiting_per_client: 512,
            servers: Vec::new(),
            authorities: Vec::new(),
            region: None,
            geo_database: None,
            responses_per_second: None,
            sampling: Sampling::default(),
            exports_spans: Arc::default(),
        }
    }
}

/// Answers the DNS queries of a node. Its callers receive the queries and send the responses. Names outside the
/// cluster are resolved only while a [`DnsServer`](crate::DnsServer) runs. Cloning is cheap.
#[derive(Clone)]
pub struct Dns(Arc<Inner>);

struct Inner {
    config: DnsConfig,
    reader: ClusterViewReader,
    proximity: Arc<dyn Proximity + Send + Sync>,
    /// It can't be upgraded while no DNS actor runs.
    forwarder: ArcSwap<Weak<Forwarder>>,
    waiting: WaitingQueries,
    counters: Counters,
    steering: Steering,
    sampler: Sampler,
    /// Set by [`Dns::remember_names`].
    resolved_names: OnceLock<ResolvedNames>,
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
    /// The query waits for upstream servers.
    Forward(BoxFuture<'static, Option<Vec<u8>>>),
}

impl Dns {
    /// Returns a server that answers from the cluster views of `reader`.
    pub fn new(
        config: DnsConfig,
        reader: ClusterViewReader,
        proximity: Arc<dyn Proximity + Send + Sync>,
    ) -> Self {
        let waiting = WaitingQueries::new(config.max_waiting_per_client);
        let forwarder = ArcSwap::default();
        let counters = Counters::default();
        let steering = Steering::new(config.region);
        let sampler = Sampler::new(config.sampling);
        Self(Arc::new(Inner {
            config,
            reader,
            proximity,
            forwarder,
            waiting,
            counters,
            steering,
            sampler,
            resolved_names: OnceLock::new(),
        }))
    }

    /// From now on, remembers the host names that Machines resolve through the upstream servers.
    pub fn remember_names(&self) {
        self.0.resolved_names.get_or_init(ResolvedNames::new);
    }

    /// The remembered names of an address, in lower case and without the final dot. The one that a Machine has asked for
    /// last comes first.
    pub fn names_of(&self, address: IpAddr) -> Arc<[String]> {
        self.0.resolved_names.get().map(|names| names.of(address)).unwrap_or_default()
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
        self.count(Outcome::Limited);
        if !truncates {
            return None;
        }
        response::retry_over_tcp(&ClientRequest::read(query, DnsClient::PUBLIC, Transport::Udp).ok()?)
    }

    pub(crate) fn count(&self, outcome: Outcome) {
        self.0.counters.add(outcome);
    }

    /// Returns the response to a query, or `None` if the query must not be answered or the response can't be
    /// written. Accepts any bytes. Waits only for upstream servers, and less than 5 seconds.
    pub async fn answer(&self, query: &[u8], client: DnsClient, transport: Transport) -> Option<Vec<u8>> {
        match self.begin(query, client, transport) {
            QueryStep::Done(answer) => answer,
            QueryStep::Forward(forward) => forward.await,
        }
    }

    pub(crate) fn upstream(&self) -> Option<&Upstream> {
        self.0.config.upstream.as_ref()
    }

    /// Lets queries use the actor's forwarder for as long as it exists.
    pub(crate) fn use_forwarder(&self, forwarder: &Arc<Forwarder>) {
        self.0.forwarder.store(Arc::new(Arc::downgrade(forwarder)));
    }

    /// Returns the number of queries by outcome.
    pub fn metrics(&self) -> Families {
        [self.0.counters.render(), self.0.steering.places.metrics()].into_iter().collect()
    }

    /// Answers a query as far as that is possible without waiting.
    pub(crate) fn begin(&self, query: &[u8], client: DnsClient, transport: Transport) -> QueryStep {
        let request = match ClientRequest::read(query, client, transport) {
            Ok(request) => request,
            Err(InvalidRequest::Ignore) => {
                self.count(Outcome::Malformed);
                return QueryStep::Done(None);
            }
            Err(InvalidRequest::Respond(asked, code)) => {
                self.count(Outcome::of_error(code));
                return QueryStep::Done(response::header_only(&asked, code));
            }
        };
        let is_sampled = self.0.config.exports_spans.load(Ordering::Relaxed)
            && self.0.sampler.decide(None, clock::monotonic_ms(), &mut Entropy::default());
        if !is_sampled {
            return self.respond(request);
        }
        let span = QuerySpan::begin(&request, transport, &self.0.reader.load());
        match self.respond(request) {
            QueryStep::Done(response) => QueryStep::Done(span.end(response)),
            QueryStep::Forward(responding) => {
                QueryStep::Forward(responding.map(|response| span.end(response)).boxed())
            }
        }
    }

    fn respond(&self, request: ClientRequest) -> QueryStep {
        if let Some(response) = self.short_way(&request) {
            self.count(Outcome::Answered);
            return QueryStep::Done(Some(response));
        }
        let mut responding = zones::respond(self.clone(), request).boxed();
        match (&mut responding).now_or_never() {
            Some(response) => QueryStep::Done(response),
            None => QueryStep::Forward(responding),
        }
    }

    /// Answers an ordinary query for a few addresses without hickory's catalog.
    fn short_way(&self, request: &ClientRequest) -> Option<Vec<u8>> {
        let question = address_response::question(request)?;
        let (answer, _) = self.search(request, question).ok()?;
        address_response::write(request, &answer, self.is_recursive(request.client))
    }

    /// Searches the zones that the client sees. Also returns the subnet for the response, if the query names one.
    ///
    /// # Errors
    /// The code for an invalid subnet.
    pub(crate) fn search(
        &self,
        request: &ClientRequest,
        question: &LowerQuery,
    ) -> Result<(Answer, Option<ClientSubnet>), ResponseCode> {
        let kind = records::kind(question.query_type());
        let rotation = request.message.metadata.id;
        let DnsClient::Public(resolver) = request.client else {
            return Ok((self.decide(question.name(), kind, rotation, request.client), None));
        };
        let subnet = request.subnet()?;
        let (answer, scope) = self.steer(question.name(), kind, rotation, Origin::Resolver(resolver, subnet));
        let scope = scope.unwrap_or(0);
        Ok((answer, subnet.map(|subnet| ClientSubnet::new(subnet.addr(), subnet.prefix_len(), scope))))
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
        let steering = &self.0.steering;
        let scope = Cell::new(None);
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
        let cluster_view = self.0.reader.load();
        let Some(network) = client.network() else {
            return self.public_answer(&question, &cluster_view, None);
        };
        if self.0.config.forward_zones.iter().any(|zone| is_in_zone(&labels, zone)) {
            return Answer::NotInZone;
        }
        let context = QueryContext { network, cluster_view: &cluster_view, proximity: &*self.0.proximity };
        let answer = dns::answer_private(&question, &context);
        if answer == Answer::NotInZone {
            self.base_domain_answer(&question, &cluster_view, client)
        } else {
            answer
        }
    }

    fn public_answer(
        &self,
        question: &Question<'_>,
        cluster_view: &ClusterView,
        edges: Option<&dyn Fn(bool) -> Vec<IpAddr>>,
    ) -> Answer {
        let DnsConfig { servers, authorities, .. } = &self.0.config;
        let known = self.0.steering.edges.load();
        let servers = if servers.is_empty() { &known.name_servers } else { servers };
        let zone = PublicZone { serial: cluster_view.applied as u32, servers, authorities, edges };
        dns::answer_public(question, &cluster_view.cluster_store, zone)
    }

    /// Answers names below the base domain for clients in a private network. The base domain of a testbed
    /// exists only on this server. If the base domain is in public DNS, this server answers only for existing
    /// records, because the domain's owner may have other names there. The base domain itself has only SOA and NS
    /// records here. Queries for its other records are forwarded in both cases.
    fn base_domain_answer(
        &self,
        question: &Question<'_>,
        cluster_view: &ClusterView,
        client: DnsClient,
    ) -> Answer {
        let edges = |is_ipv4| self.edges_for_member(cluster_view, client, is_ipv4, question.rotation);
        let answer = self.public_answer(question, cluster_view, Some(&edges));
        let local =
            cluster_view.cluster_store.settings().is_some_and(|settings| is_local(&settings.base_domain));
        let apex = matches!(&answer, Answer::NoData(zone) if zone.label_count == question.name.len());
        let found = matches!(answer, Answer::Records { .. });
        if found || (local && !apex) { answer } else { Answer::NotInZone }
    }

    /// A Machine gets the addresses of its own server, whose edge it reaches without a packet on the network. Other
    /// clients get those of the nearest ready edges.
    fn edges_for_member(
        &self,
        cluster_view: &ClusterView,
        client: DnsClient,
        is_ipv4: bool,
        rotation: u16,
    ) -> Vec<IpAddr> {
        if let DnsClient::Member(member) = client
            && !member.is_peer()
            && let own @ [_, ..] = cluster_view.cluster_store.addresses_of_node(member.node)
        {
            return own.iter().copied().filter(|ip| ip.is_ipv4() == is_ipv4).collect();
        }
        let steering = &self.0.steering;
        steering.addresses(&steering.edges.load(), steering.here(), is_ipv4, rotation)
    }

    pub(crate) fn is_recursive(&self, client: DnsClient) -> bool {
        client.network().is_some() && self.0.config.upstream.is_some()
    }

    /// Asks the upstream servers, unless too many queries of the client wait for them.
    pub(crate) async fn forward(&self, query: &Query, client: DnsClient) -> (Reply, Outcome) {
        let Some(forwarder) = self.0.forwarder.load().upgrade() else {
            return (Reply::code(ResponseCode::ServFail), Outcome::Failed);
        };
        let Some(_waiting) = self.0.waiting.add(client) else {
            return (Reply::code(ResponseCode::ServFail), Outcome::Busy);
        };
        let is_own = |name: &Name| {
            let name = Name::from(LowerName::new(name));
            self.decide(&name, Kind::Other, 0, client) != Answer::NotInZone
        };
        let begun = clock::now();
        let reply = forwarder.ask(query.name().clone(), query.query_type(), is_own).await;
        self.0.counters.forwarded.add(clock::now() - begun);
        if let Some(names) = self.0.resolved_names.get()
            && matches!(client, DnsClient::Member(member) if !member.is_peer())
        {
            names.add(&reply.answers);
        }

        let outcome = if reply.code == ResponseCode::ServFail { Outcome::Failed } else { Outcome::Forwarded };
        (reply, outcome)
    }
}

fn is_in_zone(name: &[&[u8]], zone: &str) -> bool {
    let mut labels = name.iter().rev().copied();
    zone.rsplit('.').all(|label| labels.next() == Some(label.as_bytes()))
}

#[cfg(test)]
mod tests;
