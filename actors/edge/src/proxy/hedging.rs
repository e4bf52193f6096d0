//! Makes an attempt, and a second one beside it if the routing finds that the first Machine hangs.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::app_faults::Clearance;
use skein_model::cluster_view::ClusterView;
use skein_routing::routing::{AttemptTarget, HEDGE_INTERVAL, Hedge, Routing};

use crate::proxy::attempt::{Attempt, Outcome, ProxiedRequest, rewritten_headers};
use crate::proxy::state::ProxyState;
use crate::shared::trace::Trace;

/// Returns the first answer, or the last failure, with its target.
pub(super) async fn attempt(
    state: &ProxyState,
    cluster_view: &ClusterView,
    request: &mut ProxiedRequest<'_>,
    target: AttemptTarget,
    routing: &mut Routing<ProxyState>,
    trace: &Trace,
    now: Instant,
) -> (AttemptTarget, Outcome) {
    let headers = request.take_headers(routing);
    let is_admitted = AtomicBool::new(false);
    let mut on_admitted = || is_admitted.store(true, Ordering::Relaxed);
    let attempt = Attempt::new(state, cluster_view, request, &target, routing, trace, now);
    let mut first = pin!(attempt.make(headers, &mut on_admitted));

    let mut pause = HEDGE_INTERVAL;
    let (winner, outcome) = loop {
        let waiting = poll_fn(|cx| {
            let polled = first.as_mut().poll(cx);
            if is_admitted.load(Ordering::Relaxed) {
                routing.on_admitted();
            }
            polled
        });
        if let Ok(outcome) = tokio::time::timeout(pause, waiting).await {
            break (target.clone(), outcome);
        }

        let hedge = routing.hedge(
            &target,
            &state.routing_inputs(&state.reader.load(), &state.estimates.load(), clock::now()),
            &mut Entropy::default(),
        );
        match hedge {
            Hedge::Later(next) => pause = next,
            Hedge::Attempt(second) => {
                let racing = race(state, request, first.as_mut(), [&target, &second], routing, trace);
                // Boxed: few requests get here.
                if let Some(ended) = Box::pin(racing).await {
                    break ended;
                }
            }
        }
    };
    routing.on_hedge_end(&winner);
    (winner, outcome)
}

/// Makes the second attempt. Returns `None` if that has not reached its app, and the first one still waits.
async fn race(
    state: &ProxyState,
    request: &ProxiedRequest<'_>,
    mut first: Pin<&mut impl Future<Output = Outcome>>,
    [first_target, second_target]: [&AttemptTarget; 2],
    routing: &mut Routing<ProxyState>,
    trace: &Trace,
) -> Option<(AttemptTarget, Outcome)> {
    // A request with two attempts needs no place in a queue.
    routing.on_admitted();
    if let Some(hold) = request.announce(state, second_target) {
        let clearance = tokio::select! {
            outcome = &mut first => return Some((first_target.clone(), outcome)),
            clearance = hold => clearance,
        };
        if clearance == Clearance::Abandon {
            return Some((first_target.clone(), first.await));
        }
    }

    let mut on_admitted = || {};
    let cluster_view = state.reader.load();
    let headers = rewritten_headers(routing, || request.headers.rebuild());
    let attempt = Attempt::new(state, &cluster_view, request, second_target, routing, trace, clock::now());
    let mut second = pin!(attempt.make(headers, &mut on_admitted));

    let mut note_failure = |target, failed| {
        let estimates = state.estimates.load();
        routing.on_hedge_failure(
            target,
            failed,
            &state.routing_inputs(&cluster_view, &estimates, clock::now()),
        )
    };
    let (target, outcome) = tokio::select! {
        biased;
        outcome = &mut first => match outcome {
            Outcome::Answered(_) => (first_target, outcome),
            Outcome::Failed(failed) => {
                note_failure(first_target, failed);
                (second_target, second.await)
            }
        },
        outcome = &mut second => match outcome {
            Outcome::Answered(_) => (second_target, outcome),
            Outcome::Failed(failed) => {
                let may_hedge_again = note_failure(second_target, failed);
                if may_hedge_again {
                    return None;
                }
                (first_target, first.await)
            }
        },
    };
    Some((target.clone(), outcome))
}
