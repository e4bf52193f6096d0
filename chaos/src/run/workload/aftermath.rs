//! What clients do after healing: they watch the app, read everything from each region, and write again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use skein_consistency::Action;
use skein_model::RegionCode;
use tokio::time::Instant;

use super::recorder::{Performed, Recorder};
use super::session::{RETRY_PAUSE, Session};
use super::settling::{Patience, Sample, Settling};
use super::team::Team;
use crate::record::operations;
use crate::workloads::{Ledger, Reads};

/// The time between two looks at an app that is watched.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The clients in each region that make the final reads.
const FINAL_READERS: usize = 8;
/// After so many failures in a row, a final reader gives up for this round.
const MAX_FINAL_FAILURES: u32 = 3;
/// The fewest writes that a region tries. A pool may have to find each of its broken connections.
pub(super) const MIN_ATTEMPTS: usize = 10;

/// The time after healing.
pub(super) struct Aftermath {
    pub(super) healed: Instant,
    pub(super) patience: Patience,
    pub(super) exempt: BTreeSet<RegionCode>,
}

impl Team<'_> {
    /// Reads until `end`, for effects that come and go. The final reads show those that stay.
    pub(super) async fn watch(&mut self, kind: &dyn Reads, end: Instant) {
        let recorder = &self.recorder;
        let actions = kind.final_reads(recorder.workload, &Ledger::default());
        let watch = async |reader: &mut Session| {
            for action in actions.iter().cycle() {
                if Instant::now() + WATCH_INTERVAL >= end {
                    break;
                }
                recorder.perform(reader, action.clone()).await;
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        };
        join_all(self.readers.iter_mut().map(&watch)).await;
        tokio::time::sleep_until(end).await;
    }

    /// Repeats these reads in each region until they have settled, and marks those that count as final.
    pub(super) async fn read_until_settled(&mut self, actions: Vec<Action>, aftermath: &Aftermath) {
        let recorder = &self.recorder;
        let workload = recorder.workload;
        let mut crews = copies(&self.readers, actions.len().clamp(1, FINAL_READERS));
        let Aftermath { healed, patience, exempt } = aftermath;
        let mut settling = Settling::new(
            actions,
            &workload.from,
            exempt.clone(),
            *patience,
            workload.expect.replicas_converge,
        );

        let mut bad_rounds = 0_u32;
        while !settling.is_over() {
            let rounds = crews.iter_mut().map(|crew| {
                let due = settling.due(crew[0].browser.region);
                read_round(recorder, crew, due)
            });
            let mut samples: Vec<Sample> = join_all(rounds).await.into_iter().flatten().collect();
            count_missing(recorder, &mut samples);
            let is_bad = samples.iter().any(|sample| sample.result.is_none() || sample.missing > 0);
            if settling.on_round(healed.elapsed(), samples) {
                tokio::time::sleep(RETRY_PAUSE).await;
            }

            // Some apps show an empty list to a client whose login has ended.
            bad_rounds += u32::from(is_bad);
            for session in crews.iter_mut().flatten() {
                session.has_ended |= is_bad && bad_rounds.is_power_of_two();
            }
        }

        self.readers = crews.into_iter().map(|mut crew| crew.swap_remove(0)).collect();
        for index in settling.finals() {
            recorder.log.borrow_mut().history[index].operation.is_final = true;
        }
    }

    /// Writes in each region that did so before, until that succeeds. Returns the first and the last attempt of each
    /// region in which it does not.
    pub(super) async fn write_again(
        &mut self,
        aftermath: &Aftermath,
        write_once: impl AsyncFn(&Recorder<'_>, &mut Session) -> Performed,
    ) -> BTreeMap<RegionCode, [usize; 2]> {
        let recorder = &self.recorder;
        let has_written = |region: RegionCode| {
            let history = &recorder.log.borrow().history;
            history.iter().any(|record| {
                record.from == region && record.operation.action.is_write() && !record.has_failed()
            })
        };
        let deadline = aftermath.healed + aftermath.patience.limit;

        let write = async |sessions: &mut [Session]| {
            let region = sessions[0].browser.region;
            if aftermath.exempt.contains(&region) || !has_written(region) {
                return None;
            }
            let mut first = None;
            for attempt in 0_usize.. {
                let session = &mut sessions[attempt % sessions.len()];
                let write = write_once(recorder, session).await;
                let first = *first.get_or_insert(write.index);
                if write.is_done() {
                    break;
                }
                if attempt + 1 >= MIN_ATTEMPTS && Instant::now() >= deadline {
                    return Some((region, [first, write.index]));
                }
                // A refusal does not always say that the login has ended.
                session.has_ended |= (attempt + 1).is_power_of_two();
                tokio::time::sleep(2 * RETRY_PAUSE).await;
            }
            None
        };
        let regions = self.clients.chunks_mut(recorder.workload.clients as usize);
        join_all(regions.map(&write)).await.into_iter().flatten().collect()
    }
}

pub(super) async fn write_once(recorder: &Recorder<'_>, session: &mut Session) -> Performed {
    let action = recorder.log.borrow_mut().ledger.new_write(0);
    recorder.perform(session, action).await
}

/// So many copies of each region's reader, each with a number of its own.
fn copies(readers: &[Session], count: usize) -> Vec<Vec<Session>> {
    let copy = |reader: &Session, copy: usize| {
        let mut session = reader.clone();
        session.browser.number += (copy * readers.len()) as u32;
        session
    };
    readers.iter().map(|reader| (0..count).map(|number| copy(reader, number)).collect()).collect()
}

/// Shares the reads of one region out among its readers.
async fn read_round(recorder: &Recorder<'_>, crew: &mut [Session], due: Vec<(usize, Action)>) -> Vec<Sample> {
    let shares = due.chunks(due.len().div_ceil(crew.len()).max(1));
    let read = async |(session, share): (&mut Session, &[(usize, Action)])| {
        let region = session.browser.region;
        let mut samples = Vec::new();
        let mut failures = 0;
        for (read, action) in share {
            let performed = recorder.perform(session, action.clone()).await;
            failures = if performed.is_done() { 0 } else { failures + 1 };
            let result = performed.is_done().then_some(performed.action);
            samples.push(Sample { read: *read, region, index: performed.index, result, missing: 0 });
            if failures == MAX_FINAL_FAILURES {
                break;
            }
        }
        samples
    };
    join_all(crew.iter_mut().zip(shares).map(&read)).await.into_iter().flatten().collect()
}

/// Checks the history as if the reads of this round were the final ones.
fn count_missing(recorder: &Recorder<'_>, samples: &mut [Sample]) {
    let mut history = operations(&recorder.log.borrow().history);
    let positions: BTreeMap<usize, usize> =
        samples.iter().enumerate().map(|(position, sample)| (sample.index, position)).collect();
    for (index, operation) in history.iter_mut().enumerate() {
        operation.is_final = positions.contains_key(&index);
    }

    for missed in recorder.workload.kind.check(&history, &recorder.workload.expect).lost {
        samples[positions[&missed.read]].missing += 1;
    }
}
