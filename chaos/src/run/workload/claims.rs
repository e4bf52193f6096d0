//! Runs a workload of claims: its calibration, its volleys, and the claims after healing.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use skein_consistency::Outcome;
use skein_model::RegionCode;
use tokio::time::Instant;

use super::aftermath::{Aftermath, MIN_ATTEMPTS};
use super::calibration::remedy;
use super::outcome::{Judgement, Objection};
use super::recorder::{Observed, Performed, Recorder};
use super::session::{RETRY_PAUSE, Session, SetupFailure};
use super::team::Team;
use super::volley::Volleys;
use crate::record::operations;
use crate::run::clock::RunClock;
use crate::run::error::Unfit;
use crate::workloads::claim;

/// The new keys that the calibration tries. A claim that has timed out may have taken its key.
const CALIBRATION_KEYS: usize = 3;

#[derive(Default)]
pub(super) struct Claims {
    volleys: Volleys,
    used_keys: Cell<u32>,
    /// The status with which the app has turned a claim down in the calibration. For some apps it is 403 or 500.
    losers_status: Cell<Option<u16>>,
}

impl Claims {
    /// Sets the clients up, and checks that the responses tell a winner from a loser.
    pub(super) async fn calibrate(&self, team: &mut Team<'_>, patience: Duration) -> Result<(), Box<Unfit>> {
        team.set_up(Instant::now() + patience).await?;
        let recorder = &team.recorder;
        let workload = recorder.workload;
        let (winners, losers) = team.clients.split_at_mut(claim::allowed_winners(&workload.expect));

        let deadline = Instant::now() + patience;
        let mut filled = self.fill_key(recorder, winners, deadline).await;
        while filled.is_err() && workload.keys.is_empty() && self.keys_used() < CALIBRATION_KEYS {
            filled = self.fill_key(recorder, winners, deadline).await;
        }
        let key = filled?;

        let excess = claim_once(recorder, &mut losers[0], key).await;
        if excess.is_done() {
            let cause = format!(
                "claim number {} of a key has succeeded, although it was sent after the others",
                winners.len() + 1
            );
            let remedy = "`success` has to tell a winner's response from a loser's. If the app confirms a claim to its \
                          owner again, make each client another user by {client} in `setup` or `write`";
            return Err(Unfit::of_operation(recorder, cause, &excess, remedy));
        }
        self.losers_status.set(excess.trail.status);
        self.mark_if_rejected(recorder, &excess);

        // This opens the connections and measures the response times for the first volley of the run.
        for claim in self.volleys.send(recorder, losers, key).await {
            self.mark_if_rejected(recorder, &claim);
        }
        Ok(())
    }

    /// Lets these clients win a new key one after the other, and returns it.
    async fn fill_key(
        &self,
        recorder: &Recorder<'_>,
        winners: &mut [Session],
        deadline: Instant,
    ) -> Result<u32, Box<Unfit>> {
        let mut key = self.new_key();
        while let Err(failure) = create(recorder, &mut winners[0], key).await {
            if !failure.is_outage() || Instant::now() >= deadline {
                return Err(Unfit::of_preparation("`create`", "create", &failure));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            key = self.new_key();
        }

        for (session, number) in winners.iter_mut().zip(1..) {
            let mut claim = self.claim_alone(recorder, session, key).await;
            while claim.trail.is_outage() && Instant::now() < deadline {
                tokio::time::sleep(RETRY_PAUSE).await;
                claim = self.claim_alone(recorder, session, key).await;
            }
            if !claim.is_done() {
                let cause = format!("claim number {number} of a key has not succeeded without any fault");
                let remedy = format!(
                    "{}. `create` makes a key that has to exist, `keys` have to be free, and {{client}} makes each client another user",
                    remedy("write", &claim.judgement)
                );
                return Err(Unfit::of_operation(recorder, cause, &claim, &remedy));
            }
        }
        Ok(key)
    }

    /// Sends volleys until the load ends, or until a list has no more keys.
    pub(super) async fn play(
        &self,
        team: &mut Team<'_>,
        clock: &RunClock,
        report: &dyn Fn(Option<Duration>),
    ) {
        let workload = team.recorder.workload;
        let interval = Duration::from_secs_f64(team.clients.len() as f64 / workload.rate);
        let mut earliest = Duration::ZERO;

        for turn in 0.. {
            let mut due = clock.elapsed();
            if !workload.keys.is_empty() {
                let keys_left @ 1.. = workload.keys.len() - self.keys_used() else { break };
                due += claim::spacing(keys_left, due, clock.known_end());
            }
            due = due.max(earliest);
            if !clock.reach(due).await {
                break;
            }
            earliest = due + interval;

            let key = self.new_key();
            let creator = team.in_turn(turn);
            let recorder = &team.recorder;
            let claims = match create(recorder, &mut team.clients[creator], key).await {
                Ok(()) => self.volleys.send(recorder, &mut team.clients, key).await,
                Err(failure) => vec![record_unsent(recorder, &mut team.clients[creator], key, *failure)],
            };
            for claim in claims {
                let is_rejected = self.mark_if_rejected(recorder, &claim);
                report((claim.is_done() || is_rejected).then_some(claim.trail.waited));
            }
        }
    }

    /// Lets each region win a new key, and then claims the full keys again, since a failover may have freed them.
    /// Returns the first and the last attempt of each region that wins none.
    pub(super) async fn examine(
        &self,
        team: &mut Team<'_>,
        aftermath: &Aftermath,
    ) -> BTreeMap<RegionCode, [usize; 2]> {
        let workload = team.recorder.workload;
        tokio::time::sleep_until(aftermath.healed + workload.settle.unwrap_or_default()).await;

        let asked = team.clients.iter().filter(|session| !aftermath.exempt.contains(&session.browser.region));
        let asked: Vec<u32> = asked.map(|session| session.browser.number).collect();
        let shares =
            claim::final_claims(&operations(&team.recorder.log.borrow().history), &workload.expect, &asked);

        let win_new_key = async |recorder: &Recorder<'_>, session: &mut Session| {
            let key = self.new_key();
            match create(recorder, session, key).await {
                Ok(()) => claim_once(recorder, session, key).await,
                Err(failure) => record_unsent(recorder, session, key, *failure),
            }
        };
        let not_writing = if workload.expect.writes_again {
            team.write_again(aftermath, win_new_key).await
        } else {
            BTreeMap::new()
        };

        let deadline = aftermath.healed + aftermath.patience.limit;
        let recorder = &team.recorder;
        let claims = team.clients.iter_mut().filter_map(|session| {
            let keys = shares.get(&session.browser.number)?;
            Some(self.claim_again(recorder, session, keys, deadline))
        });
        join_all(claims).await;
        not_writing
    }

    /// Claims each key until the app decides on it, and marks those claims as final. A client that gives up marks its last.
    async fn claim_again(
        &self,
        recorder: &Recorder<'_>,
        session: &mut Session,
        keys: &[u32],
        deadline: Instant,
    ) {
        for key in keys {
            for attempt in 1_usize.. {
                let claim = claim_once(recorder, session, *key).await;
                let is_decided = claim.is_done() || self.mark_if_rejected(recorder, &claim);
                let gives_up = !is_decided && attempt >= MIN_ATTEMPTS && Instant::now() >= deadline;
                recorder.log.borrow_mut().history[claim.index].operation.is_final = is_decided || gives_up;
                if gives_up {
                    return;
                }
                if is_decided {
                    break;
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// A volley of one client, whose response time counts for the later ones.
    async fn claim_alone(&self, recorder: &Recorder<'_>, session: &mut Session, key: u32) -> Performed {
        self.volleys.send(recorder, std::slice::from_mut(session), key).await.remove(0)
    }

    fn keys_used(&self) -> usize {
        self.used_keys.get() as usize
    }

    fn new_key(&self) -> u32 {
        self.used_keys.replace(self.used_keys.get() + 1)
    }

    /// Returns whether the app itself has turned a claim down, and notes that in the history.
    fn mark_if_rejected(&self, recorder: &Recorder<'_>, claim: &Performed) -> bool {
        let status = claim.trail.status;
        let is_usual = status == self.losers_status.get();
        let is_rejected = match claim.judgement.objection {
            Some(Objection::Errors(_) | Objection::Unsuccessful(_)) => true,
            Some(Objection::Refused) => is_usual || status != Some(429),
            Some(Objection::Status) => is_usual || status == Some(409),
            // A redirect to the login may have the same status as a loser's.
            Some(Objection::Login) => is_usual && status == Some(403),
            Some(
                Objection::Unsent(_) | Objection::NoResponse | Objection::Proxy | Objection::Unconfirmed,
            )
            | None => false,
        };
        recorder.log.borrow_mut().history[claim.index].rejected = is_rejected;
        is_rejected
    }
}

async fn claim_once(recorder: &Recorder<'_>, session: &mut Session, key: u32) -> Performed {
    let action = recorder.log.borrow_mut().ledger.new_write(key);
    recorder.perform(session, action).await
}

/// Sends `create`, if the workload has it, and keeps what it saves for all claims of the key.
async fn create(recorder: &Recorder<'_>, session: &mut Session, key: u32) -> Result<(), Box<SetupFailure>> {
    let Some(template) = &recorder.workload.create else { return Ok(()) };
    session.renew_if_ended(recorder).await;
    recorder.select_key(&mut session.browser, key);
    if let Err(failure) = session.send(recorder, template).await {
        // A refusal does not always say that the login has ended.
        session.has_ended |= !failure.is_outage();
        return Err(failure);
    }

    let mut saved = session.browser.variables.clone();
    saved.retain(|name, _| template.save.contains_key(name));
    recorder.log.borrow_mut().saved.insert(key, saved);
    Ok(())
}

/// Records a failed `create` as a claim that was not sent, like one whose form could not be fetched.
fn record_unsent(
    recorder: &Recorder<'_>,
    session: &mut Session,
    key: u32,
    failure: SetupFailure,
) -> Performed {
    let SetupFailure { mut inspection, .. } = failure;
    let objection = Objection::Unsent("`create` has failed".to_owned());
    inspection.judgement = Judgement { outcome: Outcome::NotDone, objection: Some(objection) };
    let action = recorder.log.borrow_mut().ledger.new_write(key);
    recorder.conclude(session, Observed { action, inspection, size: None })
}
