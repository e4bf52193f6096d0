//! Runs a workload: calibrates it, lets its clients write and read, and examines the app after healing.
//!
//! `recorder`, `list` and `session` carry out operations. `inspect`, `outcome`, `items` and `pages` understand their
//! responses, and `settling` decides on the final reads; these five do no I/O. A workload without
//! reads is run by `claims`, which sends its writes through `volley`.

mod aftermath;
mod calibration;
mod cap;
mod claims;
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
mod volley;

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

use self::aftermath::{Aftermath, write_once};
use self::claims::Claims;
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
use crate::record::{Analysis, Cap, Phase, WorkloadRecord};
use crate::scenario::Workload;
use crate::workloads::{Mode, Reads, Written};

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
    driver: Driver,
    limits: Limits,
}

/// What decides on the operations, by the [`Mode`] of the workload.
enum Driver {
    Reads(&'static dyn Reads),
    Claims(Claims),
}

/// What is found after healing, beside the history.
struct Examination {
    not_writing: BTreeMap<RegionCode, [usize; 2]>,
    cap: Option<Cap>,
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
        let (driver, reading_regions) = match workload.kind.mode() {
            Mode::Reads(kind) => (Driver::Reads(kind), &workload.from[..]),
            Mode::Volleys => (Driver::Claims(Claims::default()), &[][..]),
        };
        let sessions = writers.chain(reading_regions).zip(1..).map(|(region, number)| {
            let browser =
                Browser::new(number, *region, &targets.reachable(&workload.app, *region), workload.timeout)?;
            Ok(Session { browser, has_ended: false })
        });
        let mut clients: Vec<Session> = sessions.collect::<Result<_, RunError>>()?;
        let readers = clients.split_off(clients.len() - reading_regions.len());

        let mut team = Team { recorder: Recorder::new(workload, api.clone()), clients, readers };
        let calibrated = match &driver {
            Driver::Reads(kind) => team.calibrate(*kind, limits.calibration).await,
            Driver::Claims(claims) => claims.calibrate(&mut team, limits.calibration).await,
        };
        match calibrated {
            Ok(()) => Ok(Self { team, driver, limits }),
            Err(unfit) => Err(RunError::CannotJudge {
                workload: workload.name.clone(),
                unfit,
                app: workload.app.clone(),
                log: logs::tail(api, &workload.app).await,
            }),
        }
    }

    /// Sends operations until the load ends. `report` gets the time of each, or `None` if it has failed.
    pub(super) async fn play(&mut self, clock: &RunClock, seed: u64, report: &dyn Fn(Option<Duration>)) {
        self.team.recorder.begin_run(clock.began);
        match &self.driver {
            Driver::Reads(kind) => self.team.write_and_read(*kind, clock, seed, report).await,
            Driver::Claims(claims) => claims.play(&mut self.team, clock, report).await,
        }
    }

    /// Examines the app after healing, and judges the history. `regions` has those of the Machines.
    pub(super) async fn finish(
        self,
        exempt: &BTreeSet<RegionCode>,
        regions: &BTreeMap<MachineId, RegionCode>,
    ) -> WorkloadRecord {
        let Self { mut team, driver, limits } = self;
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

        let Examination { not_writing, cap } = match &driver {
            Driver::Reads(kind) => team.examine(*kind, &aftermath).await,
            Driver::Claims(claims) => {
                Examination { not_writing: claims.examine(&mut team, &aftermath).await, cap: None }
            }
        };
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
            keys: workload.keys.clone(),
            analysis: Analysis::of(workload, &history),
            history,
            without_id,
            not_writing,
            exempt: aftermath.exempt,
            cap,
        }
    }
}

impl Team<'_> {
    async fn write_and_read(
        &mut self,
        kind: &dyn Reads,
        clock: &RunClock,
        seed: u64,
        report: &dyn Fn(Option<Duration>),
    ) {
        let began = clock.began;
        let recorder = &self.recorder;
        let workload = recorder.workload;

        let interval_s = self.clients.len() as f64 / workload.rate;
        let play = async |session: &mut Session| {
            let mut rng = Seed::new(seed).child(&format!("{} {}", workload.name, session.browser.number));
            let mut due_s = interval_s * rng.fraction();
            let mut own_write = None;
            while !clock.is_over_at(Duration::from_secs_f64(due_s)) {
                // A browser shows the result of a write at once.
                if own_write.is_none() && !clock.reach(Duration::from_secs_f64(due_s)).await {
                    break;
                }
                let action = kind.next_action(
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
        join_all(self.clients.iter_mut().map(&play)).await;
    }

    async fn examine(&mut self, kind: &dyn Reads, aftermath: &Aftermath) -> Examination {
        let workload = self.recorder.workload;
        if let Some(settle) = workload.settle {
            self.watch(kind, aftermath.healed + settle).await;
        }
        let actions = kind.final_reads(workload, &self.recorder.log.borrow().ledger);
        self.read_until_settled(actions, aftermath).await;

        // A write to a register would hide a lost value, so this comes after the reads.
        let not_writing = if workload.expect.writes_again {
            self.write_again(aftermath, write_once).await
        } else {
            BTreeMap::new()
        };
        Examination { not_writing, cap: self.examine_cap(aftermath).await }
    }
}
