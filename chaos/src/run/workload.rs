//! Runs a workload: calibrates it, lets its clients write and read, and examines the app after healing.
//!
//! `recorder`, `list` and `session` carry out operations. `inspect`, `outcome`, `items` and `pages` understand their
//! responses, and `settling` decides on the final reads; these five do no I/O.

mod aftermath;
mod calibration;
mod cap;
mod exempt;
mod handling;
mod inspect;
mod items;
mod list;
mod outcome;
mod pages;
mod recorder;
mod session;
mod settling;
mod team;
mod values;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use skein_api_client::Client;
use skein_consistency::Action;
use skein_model::random::Seed;
use skein_model::{MachineId, Random as _, RegionCode};
use tokio::time::Instant;

use self::aftermath::Aftermath;
pub(super) use self::exempt::Presence;
use self::recorder::{Log, Recorder};
use self::session::Session;
use self::settling::Patience;
use self::team::Team;
use super::clock::RunClock;
use super::error::RunError;
use super::logs;
use super::target::Targets;
use crate::client::Browser;
use crate::record::{Analysis, Phase, WorkloadRecord};
use crate::scenario::Workload;
use crate::workloads::Written;

/// How long a workload waits for its app.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// For each step of the calibration, for example because a database starts.
    calibration: Duration,
    /// For a write that no region shows after healing, while there is no progress.
    catching_up: Duration,
    /// For answers, new writes and the agreement of replicas after healing.
    recovery: Duration,
}

impl Limits {
    pub(super) const USUAL: Self = Self {
        calibration: Duration::from_secs(20),
        catching_up: Duration::from_secs(10),
        recovery: Duration::from_secs(60),
    };
}

pub(super) struct WorkloadRun<'a> {
    team: Team<'a>,
    limits: Limits,
}

impl<'a> WorkloadRun<'a> {
    /// Sets the clients up, and checks without faults that they can write and read.
    pub(super) async fn prepare(
        workload: &'a Workload,
        targets: &Targets,
        api: &Client,
        limits: Limits,
    ) -> Result<Self, RunError> {
        let writers =
            workload.from.iter().flat_map(|region| std::iter::repeat_n(region, workload.clients as usize));
        let sessions = writers.chain(&workload.from).zip(1..).map(|(region, number)| {
            let browser =
                Browser::new(number, *region, &targets.reachable(&workload.app, *region), workload.timeout)?;
            Ok(Session { browser, has_ended: false })
        });
        let mut clients: Vec<Session> = sessions.collect::<Result<_, RunError>>()?;
        let readers = clients.split_off(clients.len() - workload.from.len());

        let mut team = Team { recorder: Recorder::new(workload, api.clone()), clients, readers };
        match team.calibrate(limits.calibration).await {
            Ok(()) => Ok(Self { team, limits }),
            Err(unfit) => Err(RunError::CannotJudge {
                workload: workload.name.clone(),
                unfit,
                app: workload.app.clone(),
                log: logs::tail(api, &workload.app).await,
            }),
        }
    }

    /// Writes and reads until the load ends. `report` gets the time of each operation, or `None` if it was not done.
    pub(super) async fn play(&mut self, clock: &RunClock, seed: u64, report: &dyn Fn(Option<Duration>)) {
        let began = clock.began;
        let recorder = &self.team.recorder;
        let workload = recorder.workload;
        recorder.begin_run(began);

        let interval_s = self.team.clients.len() as f64 / workload.rate;
        let play = async |session: &mut Session| {
            let mut rng = Seed::new(seed).child(&format!("{} {}", workload.name, session.browser.number));
            let mut due_s = interval_s * rng.fraction();
            let mut own_write = None;
            while !clock.is_over_at(Duration::from_secs_f64(due_s)) {
                // A browser shows the result of a write at once.
                if own_write.is_none() && !clock.reach(Duration::from_secs_f64(due_s)).await {
                    break;
                }
                let action = workload.kind.next_action(
                    workload,
                    &mut recorder.log.borrow_mut().ledger,
                    own_write.take(),
                    &mut rng,
                );
                let performed = recorder.perform(session, action).await;

                if let (true, Action::Write { key, value }) = (performed.is_done(), &performed.action) {
                    own_write = Some(Written { key: *key, value: *value });
                }
                report(performed.is_done().then_some(performed.trail.waited));
                due_s = (due_s + interval_s * (0.5 + rng.fraction())).max(began.elapsed().as_secs_f64());
            }
        };
        join_all(self.team.clients.iter_mut().map(&play)).await;
    }

    /// Examines the app after healing, and judges the history. `regions` has those of the Machines.
    pub(super) async fn finish(
        self,
        exempt: &BTreeSet<RegionCode>,
        regions: &BTreeMap<MachineId, RegionCode>,
    ) -> WorkloadRecord {
        let Self { mut team, limits } = self;
        let workload = team.recorder.workload;
        let Limits { catching_up, recovery, .. } = limits;
        let settle = workload.settle;
        let aftermath = Aftermath {
            healed: Instant::now(),
            patience: Patience {
                missing: settle.unwrap_or(catching_up),
                catching_up,
                limit: recovery.max(settle.unwrap_or_default()),
            },
            exempt: workload.from.iter().copied().filter(|region| exempt.contains(region)).collect(),
        };
        team.recorder.phase.set(Some(Phase::AfterHealing));

        if let Some(settle) = settle {
            team.watch(aftermath.healed + settle).await;
        }
        let actions = workload.kind.final_reads(workload, &team.recorder.log.borrow().ledger);
        team.read_until_settled(actions, &aftermath).await;
        // A write to a register would hide a lost value, so this comes after the reads.
        let not_writing =
            if workload.expect.writes_again { team.write_again(&aftermath).await } else { BTreeMap::new() };
        let cap = team.examine_cap(&aftermath).await;
        team.recorder.finish_lookups().await;

        let Log { mut history, without_id, .. } = team.recorder.log.take();
        for record in &mut history {
            record.served_from = record.machine.and_then(|machine| regions.get(&machine).copied());
        }
        WorkloadRecord {
            name: workload.name.clone(),
            kind: workload.kind,
            expect: workload.expect.clone(),
            value_offset: team.recorder.inspector.values.offset,
            analysis: Analysis::of(workload.kind, &history),
            history,
            without_id,
            not_writing,
            exempt: aftermath.exempt,
            cap,
        }
    }
}
