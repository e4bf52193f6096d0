//! Carries out the steps of the production's [`Routing`] for one request, connection or UDP flow, as the edge does.

use std::cell::RefCell;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use http::HeaderMap;
use skein_model::code::ErrorCode;
use skein_model::random::Seed;
use skein_model::service::PublicPort;
use skein_model::suspicion::SILENCE;
use skein_model::wire::RefuseReason;
use skein_routing::estimate::{AttemptEnd, Estimate};
use skein_routing::replay::Form;
use skein_routing::replay::cache::cache_fields::{CacheFields, CacheKey};
use skein_routing::replay::client_selection::read_selection;
use skein_routing::retry::{Failure, Repetition};
use skein_routing::routing::{
    AttemptTarget, Client, EdgeResources, Failed, HEDGE_INTERVAL, Hedge, Instruction, Repeatable,
    ReplayCacheState, Routing, Step, Timeouts, Wait, WaitEnd,
};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::case::{Case, Choice, Site};
use super::edge::Edge;
use super::links::now;
use super::machines::{HARD_LIMIT, Response};
use super::oracle::Outcome;
use crate::request::PORT;

const TIMEOUTS: Timeouts = Timeouts { route: Duration::from_secs(30), queue: Duration::from_secs(10) };
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
const QUEUE_INTERVAL: Duration = Duration::from_millis(250);

/// What an attempt gets from its Machine.
enum Answer {
    Final(Outcome),
    Instruction(String),
    /// A TCP connection was accepted. What follows is up to the client and the app.
    Connected,
}

pub(super) struct Request<'a> {
    edge: &'a Edge,
    case: Case,
    takes: Duration,
    pub(super) deliveries: RefCell<Vec<Instant>>,
}

/// Reports the end of an attempt to the estimate of its Machine, also when the attempt is dropped.
struct InFlight<'a> {
    edge: &'a Edge,
    estimate: &'a Estimate,
    sent_ms: u64,
    end: AttemptEnd,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.estimate.record_end(self.end, self.sent_ms, self.edge.truth.now_ms());
    }
}

impl<'a> Request<'a> {
    pub(super) fn new(edge: &'a Edge, takes: Duration) -> Self {
        Self { edge, case: edge.truth.case, takes, deliveries: RefCell::default() }
    }

    pub(super) async fn route(&self) -> Outcome {
        let edge = self.edge;
        let is_udp = self.case.choice == Choice::Udp;
        let mut routing = self.begin();
        let mut rng = Seed::new(edge.truth.now_ms());
        loop {
            match edge.decide(|inputs| routing.next(inputs, &mut rng)) {
                Step::Fail(error) => return Outcome::ProxyError(error.code),
                Step::Attempt(target) if is_udp => return self.datagram(Site::of(target.machine.node)).await,
                Step::Wait(_) if is_udp => return Outcome::Hung,
                Step::Attempt(target) => {
                    let (target, result) = self.hedged_attempt(&target, &mut routing, &mut rng).await;
                    match result {
                        Ok(Answer::Final(outcome)) => return outcome,
                        Ok(Answer::Connected) => return self.converse(Site::of(target.machine.node)).await,
                        Ok(Answer::Instruction(text)) => self.follow(text, &target, &mut routing),
                        Err(failed) => {
                            let repeatable =
                                Repeatable { is_idempotent: !self.case.is_post, is_replayable: true };
                            edge.decide(|inputs| routing.on_failure(&target, failed, repeatable, inputs));
                        }
                    }
                }
                Step::Wait(Wait::Pause(pause)) => sleep(pause).await,
                Step::Wait(Wait::Turn { until, .. }) => {
                    sleep_until(until.min(now() + QUEUE_INTERVAL).into()).await;
                    let end = if now() < until { WaitEnd::Turn } else { WaitEnd::TimedOut };
                    edge.decide(|inputs| routing.on_wake(end, inputs));
                }
                Step::ReadBody => {
                    let client = Client { headers: &HeaderMap::new(), body: Ok(()), unix_us: 0 };
                    edge.decide(|inputs| routing.on_body(client, |_| None, inputs));
                }
            }
        }
    }

    fn begin(&self) -> Routing<Edge> {
        let Self { edge, case, .. } = *self;
        let mut headers = HeaderMap::new();
        if let Some((name, value)) = case.choice.header() {
            headers.insert(name, value.parse().expect("the headers of cases are valid"));
        }
        let selection = read_selection(&headers, &edge.regions);
        let port = if case.choice == Choice::Udp { PublicPort::Udp(PORT) } else { PORT.into() };

        edge.count_request(edge.app, edge.truth.now_ms());
        let app = &edge.cluster_view.borrow().apps[&edge.app];
        let mut routing = Routing::new(app, port, selection.clone(), 0, now(), TIMEOUTS);
        if case.choice.is_http() {
            routing.set_repetition(if case.is_post { Repetition::Unsafe } else { Repetition::Concurrent });
        }
        if case.choice == Choice::ReplayCached {
            let key = CacheKey { host: "shop.test".into(), path: b"/cart"[..].into(), session: None };
            let state = ReplayCacheState::new(edge.app, key, selection, 0);
            edge.decide(|inputs| routing.route_by_cache(state, &headers, inputs));
        }
        routing
    }

    fn follow(&self, text: String, source: &AttemptTarget, routing: &mut Routing<Edge>) {
        let mut cache = CacheFields::default();
        if self.case.choice == Choice::ReplayCached {
            cache.pattern = Some(b"/*".to_vec());
            cache.ttl_secs = Some(300);
        }
        let form = if self.case.choice == Choice::ReplayJson { Form::Json } else { Form::Header };
        let instruction = Instruction {
            form,
            text: Ok(text.into_bytes()),
            cache,
            source: &source.machine,
            max_path: usize::MAX,
        };
        self.edge.decide(|inputs| routing.on_instruction(&instruction, inputs));
    }

    /// Returns the result that counts, with its target.
    async fn hedged_attempt(
        &self,
        target: &AttemptTarget,
        routing: &mut Routing<Edge>,
        rng: &mut Seed,
    ) -> (AttemptTarget, Result<Answer, Failed>) {
        let replays = routing.replays();
        let replay_until = routing.replay_until();
        let attempt = async |target: AttemptTarget| {
            let result = self.attempt(&target, replays, replay_until).await;
            (target, result)
        };
        let mut first = pin!(attempt(target.clone()));
        if !target.may_hedge {
            return first.await;
        }

        let mut pause = HEDGE_INTERVAL;
        let mut second = pin!(loop {
            if let Ok(ended) = timeout(pause, &mut first).await {
                return ended;
            }
            match self.edge.decide(|inputs| routing.hedge(target, inputs, rng)) {
                Hedge::Attempt(second) => break attempt(second),
                Hedge::Later(next) => pause = next,
            }
        });
        let (ended, other) = tokio::select! {
            biased;
            ended = &mut first => (ended, second),
            ended = &mut second => (ended, first),
        };
        let (target, Err(failed)) = &ended else { return ended };
        self.edge.decide(|inputs| routing.on_hedge_failure(target, *failed, inputs));
        other.await
    }

    /// Makes an attempt, and reports it to the estimate of its Machine.
    async fn attempt(
        &self,
        target: &AttemptTarget,
        replays: u32,
        replay_until: Option<std::time::Instant>,
    ) -> Result<Answer, Failed> {
        let edge = self.edge;
        let estimate = edge.estimates.get(target.machine.record.id).expect("each Machine has an estimate");
        let sent_ms = edge.truth.now_ms();
        estimate.record_sent(target.machine.health_ms, sent_ms);
        let mut in_flight = InFlight { edge, estimate, sent_ms, end: target.end_if_dropped };

        let result = match self.case.choice.instruction() {
            _ if target.machine.node != Site::Edge.node() => self.send_remote(target, replay_until).await,
            Some(text) if replays == 0 => Ok(Answer::Instruction(text)),
            Some(_) | None => self.work(Site::Edge).await,
        };

        let now_ms = edge.truth.now_ms();
        in_flight.end = match &result {
            Ok(_) => {
                estimate.record_worker_count(estimate.own_requests(), now_ms);
                estimate.record_response(sent_ms, now_ms);
                AttemptEnd::Answered
            }
            Err(failed) => {
                if matches!(failed.failure, Failure::Refused(RefuseReason::Connect(_))) {
                    estimate.record_connect_failure(target.machine.health_ms, now_ms);
                }
                AttemptEnd::Failed(failed.failure)
            }
        };
        drop(in_flight);
        result
    }

    async fn send_remote(
        &self,
        target: &AttemptTarget,
        replay_until: Option<std::time::Instant>,
    ) -> Result<Answer, Failed> {
        let Self { edge, case, .. } = *self;
        let links = &edge.links;
        let hop = Site::of(target.next_hop());
        links.detector(hop).mark_used(now());
        links.expect_acknowledgement(hop);
        let given_up = |failure, is_budget_charged| {
            let is_stale = edge.decide(|inputs| target.has_other_path(inputs));
            Err(Failed { is_stale, is_budget_charged, ..Failed::new(failure) })
        };
        let mut abandoned = pin!(async {
            links.until_suspect(hop).await;
            if !edge.decide(|inputs| target.try_abandon_silent_hop(true, inputs)) {
                pending::<()>().await;
            }
        });

        if links.is_stalled(hop) || (case.is_post && links.detector(hop).is_suspect(now())) {
            let is_dead = !edge.cluster_view.borrow().nodes[&hop.node()].alive;
            let limit = if is_dead { now() } else { now() + DIAL_TIMEOUT };
            let limit = replay_until.map_or(limit, |until| until.min(limit));
            tokio::select! {
                biased;
                () = links.until_answered(hop) => {}
                () = &mut abandoned => return given_up(Failure::Unreachable, true),
                () = sleep_until(limit.into()) => return given_up(Failure::Unreachable, false),
            }
        }

        let lost = Failure::Broken { code: ErrorCode::PU03, reached_app: true };
        tokio::select! {
            biased;
            result = self.exchange(hop, Site::of(target.machine.node)) => result,
            () = abandoned, if !case.is_post => given_up(lost, true),
            () = links.until_stalled(hop) => Err(Failed::new(lost)),
        }
    }

    /// Carries the request to the worker, perhaps through a relay, and the answer back.
    async fn exchange(&self, hop: Site, worker: Site) -> Result<Answer, Failed> {
        let links = &self.edge.links;
        if hop == worker {
            return self.call(Site::Edge, worker).await;
        }

        links.detector(worker).relay_started(now());
        links.deliver(Site::Edge, hop).await;
        let is_reached = self.edge.truth.passes(hop, worker);
        let result = if is_reached {
            self.call(hop, worker).await
        } else {
            sleep(SILENCE).await;
            Err(Failed::new(Failure::Refused(RefuseReason::Unreachable)))
        };
        links.deliver(hop, Site::Edge).await;
        links.detector(worker).relay_ended(now(), is_reached);
        result
    }

    async fn call(&self, from: Site, worker: Site) -> Result<Answer, Failed> {
        self.edge.links.deliver(from, worker).await;
        let result = self.work(worker).await;
        self.edge.links.deliver(worker, from).await;
        result
    }

    async fn work(&self, site: Site) -> Result<Answer, Failed> {
        let machine = &self.edge.machines[&site];
        if let Err(reason) = machine.admit() {
            let load = (reason == RefuseReason::Full).then_some(HARD_LIMIT);
            return Err(Failed { load, ..Failed::new(Failure::Refused(reason)) });
        }
        if self.case.choice == Choice::Tcp {
            return Ok(Answer::Connected);
        }

        self.deliveries.borrow_mut().push(Instant::now());
        match machine.serve(self.takes).await {
            Response::Success => Ok(Answer::Final(Outcome::Served(site))),
            Response::ServerError => {
                machine.server_errors.record();
                Ok(Answer::Final(Outcome::AppError))
            }
            Response::Cut => Err(Failed::new(Failure::Broken { code: ErrorCode::PU02, reached_app: true })),
        }
    }

    /// One exchange that the proxy does not see into.
    async fn converse(&self, site: Site) -> Outcome {
        self.deliveries.borrow_mut().push(Instant::now());
        match self.edge.machines[&site].serve(self.takes).await {
            Response::Success => Outcome::Served(site),
            Response::ServerError | Response::Cut => Outcome::AppError,
        }
    }

    async fn datagram(&self, site: Site) -> Outcome {
        let links = &self.edge.links;
        links.detector(site).mark_used(now());
        if !links.send(Site::Edge, site).await || self.edge.machines[&site].admit().is_err() {
            return Outcome::Hung;
        }
        let outcome = self.converse(site).await;
        if links.send(site, Site::Edge).await { outcome } else { Outcome::Hung }
    }
}
