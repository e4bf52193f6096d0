//! Runs a workload: sets its clients up, lets them write and read, and at last reads everything from each region.

mod outcome;
mod recorder;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use skein_api_client::Client;
use skein_consistency::Action;
use skein_model::random::Seed;
use skein_model::{MachineId, Random as _, RegionCode};
use tokio::time::Instant;

use self::recorder::{Log, Recorder};
use super::clock::RunClock;
use super::error::RunError;
use super::target::Targets;
use crate::client::{Browser, Hop};
use crate::record::{Analysis, WorkloadRecord, operations};
use crate::scenario::Workload;
use crate::workloads::{Ledger, Written};

/// How long an app may answer errors before the run, for example because its database starts.
const WARM_UP: Duration = Duration::from_secs(20);
/// How much of an answer is quoted, in characters.
const QUOTED: usize = 120;
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The clients in each region that make the final reads.
const FINAL_READERS: u32 = 8;
/// After so many failures in a row, a final reader gives up for this round.
const MAX_FINAL_FAILURES: u32 = 3;

pub(super) struct WorkloadRun<'a> {
    recorder: Recorder<'a>,
    clients: Vec<Browser>,
    /// One for each region. They write nothing, so no cookie leads them to the primary.
    final_readers: Vec<Browser>,
}

/// A client, with the final reads that it has to make.
struct FinalReader {
    browser: Browser,
    unread: Vec<Action>,
}

impl<'a> WorkloadRun<'a> {
    /// Waits until the app works, and sends the requests for set-up.
    pub(super) async fn set_up(
        workload: &'a Workload,
        targets: &Targets,
        api: &Client,
    ) -> Result<Self, RunError> {
        let recorder = Recorder::new(workload, api.clone());
        let regions =
            workload.from.iter().flat_map(|region| std::iter::repeat_n(region, workload.clients as usize));
        let browsers = regions.chain(&workload.from).zip(1..).map(|(region, number)| {
            Browser::new(
                number,
                *region,
                &[&targets.endpoints[&(workload.app.clone(), *region)]],
                workload.timeout,
            )
        });
        let mut clients: Vec<Browser> = browsers.collect::<Result<_, _>>()?;
        let first_reader = clients.len() - workload.from.len();
        join_all(clients[first_reader..].iter().map(|browser| warm_up(&recorder, browser.clone()))).await;
        try_join_all(clients.iter_mut().map(|browser| set_up(workload, browser))).await?;
        Ok(Self { recorder, final_readers: clients.split_off(first_reader), clients })
    }

    /// Writes and reads until the load ends. `report` gets the time of each operation, or `None` if it was not done.
    pub(super) async fn play(&mut self, clock: &RunClock, seed: u64, report: &dyn Fn(Option<Duration>)) {
        let began = clock.began;
        let recorder = &self.recorder;
        let interval_s = self.clients.len() as f64 / recorder.workload.rate;
        let play = async |browser: &mut Browser| {
            let mut rng = Seed::new(seed).child(&format!("{} {}", recorder.workload.name, browser.number));
            let mut due_s = interval_s * rng.fraction();
            let mut own_write = None;
            while !clock.is_over_at(Duration::from_secs_f64(due_s)) {
                // A browser shows the result of a write at once.
                if own_write.is_none() && !clock.reach(Duration::from_secs_f64(due_s)).await {
                    break;
                }
                let action = recorder.workload.kind.next_action(
                    recorder.workload,
                    &mut recorder.log.borrow_mut().ledger,
                    own_write.take(),
                    &mut rng,
                );
                let started = Instant::now();
                let index = recorder.perform(browser, action, began).await;
                let record = &recorder.log.borrow().history[index];
                if let Action::Write { key, value } = record.operation.action
                    && record.is_done()
                {
                    own_write = Some(Written { key, value });
                }
                report(record.is_done().then(|| started.elapsed()));
                due_s = (due_s + interval_s * (0.5 + rng.fraction())).max(began.elapsed().as_secs_f64());
            }
        };
        join_all(self.clients.iter_mut().map(&play)).await;
    }

    /// Makes the final reads, and judges the history. `regions` has those of the Machines.
    pub(super) async fn finish(
        self,
        began: Instant,
        regions: &BTreeMap<MachineId, RegionCode>,
    ) -> WorkloadRecord {
        let Self { recorder, final_readers, .. } = self;
        let workload = recorder.workload;
        let mut readers =
            share_out(workload.kind.final_reads(workload, &recorder.log.borrow().ledger), &final_readers);
        let deadline = Instant::now() + workload.settle;
        loop {
            let rounds = join_all(readers.iter_mut().map(|reader| reader.read(&recorder, began))).await;
            recorder.finish_lookups().await;
            if Instant::now() >= deadline {
                break;
            }
            repeat_unsettled(workload, &mut recorder.log.borrow_mut(), readers.iter_mut().zip(rounds));
            if readers.iter().all(|reader| reader.unread.is_empty()) {
                break;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        let Log { mut history, without_id, .. } = recorder.log.take();
        for record in &mut history {
            record.served_from = record.machine.and_then(|machine| regions.get(&machine).copied());
        }
        WorkloadRecord {
            name: workload.name.clone(),
            kind: workload.kind,
            expect: workload.expect.clone(),
            value_offset: recorder.values.offset,
            analysis: Analysis::of(workload.kind, &history),
            history,
            without_id,
        }
    }
}

/// Reads until the answer is no error of the server. If it stays one, the verdict says so.
async fn warm_up(recorder: &Recorder<'_>, mut browser: Browser) {
    let deadline = Instant::now() + WARM_UP;
    // An id that no write has returned may be an error in itself.
    let Some(action) = recorder.workload.kind.final_reads(recorder.workload, &Ledger::default()).pop() else {
        return;
    };
    let request = recorder.prepare(&mut browser, &action);
    while Instant::now() < deadline
        && !browser.send(request).await.last().response.as_ref().is_ok_and(|answer| answer.status < 500)
    {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn set_up(workload: &Workload, browser: &mut Browser) -> Result<(), RunError> {
    let region = browser.region;
    for template in &workload.setup {
        let exchange = browser.send(template).await;
        let Hop { request, response: answer, .. } = exchange.own().unwrap_or(exchange.last()).clone();
        let failed = |problem: String| RunError::Setup { request: request.clone(), region, problem };
        let answer = answer.map_err(|problem| failed(format!("failed: {}", problem.text)))?;
        if answer.status >= 400 {
            return Err(failed(format!("got {}: {}", answer.status, answer.quote(QUOTED))));
        }
        for (name, source) in &template.save {
            let value = browser
                .take(&exchange, source)
                .ok_or_else(|| failed(format!("got no {{{name}}}: {}", answer.quote(QUOTED))))?;
            browser.variables.insert(name.clone(), value);
        }
    }
    Ok(())
}

/// Gives all reads to each region, where several copies of its client make them.
fn share_out(reads: Vec<Action>, browsers: &[Browser]) -> Vec<FinalReader> {
    let mut readers = Vec::new();
    for (copy, share) in reads.chunks(reads.len().div_ceil(FINAL_READERS as usize).max(1)).enumerate() {
        for mut browser in browsers.iter().cloned() {
            browser.number += (copy * browsers.len()) as u32;
            readers.push(FinalReader { browser, unread: share.to_vec() });
        }
    }
    readers
}

impl FinalReader {
    /// Returns the indexes of its reads in the history.
    async fn read(&mut self, recorder: &Recorder<'_>, began: Instant) -> Vec<usize> {
        let mut indexes = Vec::new();
        let mut failures = 0;
        while failures < MAX_FINAL_FAILURES
            && let Some(action) = self.unread.pop()
        {
            let index = recorder.perform(&mut self.browser, action, began).await;
            let record = &mut recorder.log.borrow_mut().history[index];
            record.operation.is_final = true;
            failures = if record.is_done() { 0 } else { failures + 1 };
            indexes.push(index);
        }
        indexes
    }
}

/// Hands the reads back that have failed or miss a write. They are then no final ones.
fn repeat_unsettled<'r>(
    workload: &Workload,
    log: &mut Log,
    rounds: impl Iterator<Item = (&'r mut FinalReader, Vec<usize>)>,
) {
    let incomplete: BTreeSet<usize> =
        workload.kind.check(&operations(&log.history)).lost.iter().map(|missed| missed.read).collect();
    for (reader, indexes) in rounds {
        for index in indexes {
            let record = &mut log.history[index];
            if !record.is_done() || incomplete.contains(&index) {
                record.operation.is_final = false;
                reader.unread.push(record.operation.action.clone());
            }
        }
    }
}
