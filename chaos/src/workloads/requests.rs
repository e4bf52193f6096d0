//! A load: one request at a steady rate, however long the answers take.

mod sender;
pub(crate) mod writes;

use std::sync::Arc;
use std::time::Duration;

use skein_model::Random as _;
use skein_model::random::Seed;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

pub(crate) use self::sender::Sender;
use crate::run::clock::RunClock;
use crate::run::target::Targets;
use crate::run::traffic::Finished;
use crate::run::{RunError, explain};
use crate::scenario::Load;

/// The maximum number of requests of a load that wait for an answer. Further ones count as failed.
const MAX_WAITING: usize = 5_000;

/// When the requests of a load are sent.
#[derive(Debug, Clone)]
pub(crate) struct Schedule {
    /// The index of the load.
    pub(crate) load: usize,
    pub(crate) clock: RunClock,
    pub(crate) rate: f64,
    pub(crate) start: Duration,
    /// `None` if it lasts as long as the run.
    pub(crate) end: Option<Duration>,
}

/// Sets up the clients of each load, in order, one for each of its regions.
///
/// # Errors
/// [`RunError::NoService`] if an app can't be reached from a region, or [`RunError::Client`].
pub(crate) fn clients(loads: &[Load], targets: &Targets) -> Result<Vec<Vec<Arc<Sender>>>, RunError> {
    let clients_of = |load: &Load| -> Result<Vec<Arc<Sender>>, RunError> {
        let called_address = load.calls.as_ref().and_then(|called| targets.called.get(called));
        let path = called_address.map_or_else(|| load.path.clone(), |address| format!("/call?to={address}"));
        let load = &Load { path, ..load.clone() };
        let clients = load.from.iter().map(|region| {
            let endpoint = targets.endpoints.get(&(load.app.clone(), *region));
            let endpoint = endpoint.ok_or_else(|| RunError::NoService { app: load.app.clone() })?;
            let client = Sender::new(load, *region, endpoint.clone())?;
            Ok(Arc::new(client.with_callee(targets.reachable_callee(load).cloned())))
        });
        clients.collect()
    };
    loads.iter().map(clients_of).collect()
}

/// Sends the requests of a load, and returns when all have ended. Each is sent at a random moment of its own
/// interval, by a random one of the clients. With `api`, the Machine of each answer is looked up.
pub(crate) async fn send_all(
    clients: Vec<Arc<Sender>>,
    schedule: Schedule,
    mut random: Seed,
    api: Option<skein_api_client::Client>,
    finished: mpsc::Sender<Finished>,
) {
    let Schedule { load, clock, rate, start, end } = schedule;
    let mut waiting = JoinSet::new();
    for number in 0_u64.. {
        let due = start + Duration::from_secs_f64((number as f64 + random.fraction()) / rate);
        let client = &clients[random.below(clients.len())];
        if end.is_some_and(|end| due >= end) || !clock.reach(due).await {
            break;
        }

        while waiting.try_join_next().is_some() {}
        if waiting.len() >= MAX_WAITING {
            // The receiver no longer exists after the run was interrupted.
            if finished.send(Finished { load, ..client.unsent(due, MAX_WAITING) }).await.is_err() {
                return;
            }
            continue;
        }
        let client = Arc::clone(client);
        let finished = finished.clone();
        let api = api.clone();
        waiting.spawn(async move {
            let mut request = Finished { load, ..client.send(due).await };
            if let (Some(api), Some(id), Ok(())) = (api, &request.request_id, &request.result) {
                request.machine = explain::record(&api, id).await.and_then(|record| record.ended.machine);
            }
            finished.send(request).await.is_ok()
        });
    }
    while waiting.join_next().await.is_some() {}
    // At a low rate, the last request is long before the end, for which others may wait.
    if let Some(end) = end {
        clock.reach(end).await;
    }
}
