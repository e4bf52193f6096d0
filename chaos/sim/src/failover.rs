//! Counts avoidable failures and detours of requests while one thing is wrong.
//!
//! Clients reach an edge, and the app has a near Machine, which gets the fault, and a far one. The edge runs the
//! production's routing, and the Machines' nodes its rules for checks. The oracle knows none of these rules. It compares
//! what each client got with the truth of the world, and allows only the bounds that the manual states.

mod bounds;
mod case;
mod edge;
mod links;
mod machines;
mod oracle;
mod request;
mod truth;

use std::rc::Rc;
use std::time::Duration;

use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep_until, timeout};

use bounds::Bounds;
pub use case::Case;
use case::Fault;
use edge::Edge;
pub use oracle::Verdict;
use oracle::{Observation, Outcome};
use request::Request;
use truth::Truth;

/// The time before the fault. An app has at least five requests a second then, so its response time is known.
const WARM_UP: Duration = Duration::from_millis(4_100);
const WARM_UP_GAP: Duration = Duration::from_millis(200);
/// A request without a response after this time has hung.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
const LONG_POLL: Duration = Duration::from_secs(25);

/// Runs one case on a virtual clock. A case always has the same result.
///
/// # Panics
/// If the system can't create a runtime.
pub fn run(case: Case) -> Verdict {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    LocalSet::new().block_on(&runtime.expect("a runtime without I/O can be built"), simulate(case))
}

async fn simulate(case: Case) -> Verdict {
    let truth = Truth::new(case, Instant::now(), WARM_UP);
    let bounds = Bounds::of(case);
    let edge = Rc::new(Edge::start(truth));
    let mut polls = JoinSet::new();
    if case.fault == Fault::LongPolls {
        polls.spawn_local(poll(Rc::clone(&edge)));
        polls.spawn_local(poll(Rc::clone(&edge)));
    }

    let gap = case.traffic.gap();
    let end = truth.until + bounds.recovery + (gap * 3).max(Duration::from_secs(2));
    let mut clients = JoinSet::new();
    let mut next = Instant::now();
    while next < end {
        sleep_until(next).await;
        clients.spawn_local(observe(Rc::clone(&edge)));
        next += if next < truth.from { gap.min(WARM_UP_GAP) } else { gap };
    }

    let mut observations = clients.join_all().await;
    observations.sort_by_key(|observation| observation.began);
    oracle::judge(&truth, &bounds, &observations)
}

/// Sends one request, as a client that does not retry.
async fn observe(edge: Rc<Edge>) -> Observation {
    let began = Instant::now();
    let request = Request::new(&edge, edge.truth.case.response_time());
    let outcome = timeout(CLIENT_TIMEOUT, request.route()).await.unwrap_or(Outcome::Hung);
    Observation { began, ended: Instant::now(), outcome, deliveries: request.deliveries.take() }
}

async fn poll(edge: Rc<Edge>) {
    sleep_until(edge.truth.from).await;
    while matches!(Request::new(&edge, LONG_POLL).route().await, Outcome::Served(_)) {}
}
