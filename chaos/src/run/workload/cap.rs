//! Tells a list that leaves items out from one whose items are lost.
//!
//! A cap is the same at all times. So a list that lacks items proves their loss only if another one was longer, and
//! further writes make it longer unless it has a cap.

use std::collections::{BTreeMap, BTreeSet};

use skein_consistency::{Action, Value, Violations};
use tokio::time::Instant;

use super::aftermath::{Aftermath, write_once};
use super::session::RETRY_PAUSE;
use super::team::Team;
use crate::record::{Cap, OperationRecord, Phase};

/// How much longer the other list has to be. A message or a heading on a page may look like an item.
const MARGIN: usize = 3;
/// The writes before each of the first lists of the experiment.
const WRITES_PER_ROUND: usize = 6;
const ROUNDS_WITH_WRITES: usize = 3;

impl Team<'_> {
    /// Finds out whether the final lists lack items because of a cap. If so, `read` looks for these items.
    pub(super) async fn examine_cap(&mut self, aftermath: &Aftermath) -> Option<Cap> {
        self.try_to_lengthen(aftermath).await;

        let (mut cap, unlisted) = {
            let history = &mut self.recorder.log.borrow_mut().history;
            let unlisted = unproven_losses(history);
            if unlisted.is_empty() {
                return None;
            }
            let has_unstable_order = unlisted.values().any(|[_, list]| is_partial(&history[*list]));
            let length = longest(history);
            for record in history.iter_mut().filter(|record| may_be_cut(record, length)) {
                if let Action::List { partial, .. } = &mut record.operation.action {
                    *partial = true;
                }
            }
            let count = unlisted.len() as u64;
            (Cap { length, has_unstable_order, unlisted: count, unchecked: Violations::default() }, unlisted)
        };

        let has_read = self.recorder.workload.read.is_some();
        let mut finds = Vec::new();
        for (value, proof) in unlisted {
            if has_read && self.recorder.log.borrow().ledger.readable.contains_key(&value) {
                finds.push(Action::Find { value, found: false });
            } else if cap.unchecked.count == 0 {
                cap.unchecked = Violations { count: 1, proof: proof.into() };
            } else {
                cap.unchecked.count += 1;
            }
        }
        self.read_until_settled(finds, aftermath).await;
        Some(cap)
    }

    /// Writes and lists until the list is long enough to prove all losses, or has had its time to grow.
    async fn try_to_lengthen(&mut self, aftermath: &Aftermath) {
        let recorder = &self.recorder;
        let deadline = Instant::now() + aftermath.patience.catching_up;
        for round in 0.. {
            let is_undecided = {
                let history = &recorder.log.borrow().history;
                unproven_losses(history).values().any(|[_, list]| !is_partial(&history[*list]))
            };
            if !is_undecided || (round >= ROUNDS_WITH_WRITES && Instant::now() >= deadline) {
                return;
            }

            if round < ROUNDS_WITH_WRITES {
                let writers = self
                    .clients
                    .iter_mut()
                    .filter(|client| !aftermath.exempt.contains(&client.browser.region));
                let mut writers: Vec<_> = writers.collect();
                for number in 0..WRITES_PER_ROUND {
                    // Each round begins with other clients, since some may be unable to write.
                    let Some(position) = (round * WRITES_PER_ROUND + number).checked_rem(writers.len())
                    else {
                        break;
                    };
                    write_once(recorder, writers[position]).await;
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            let readers =
                self.readers.iter_mut().map(|reader| recorder.perform(reader, Action::list(Vec::new())));
            futures_util::future::join_all(readers).await;
        }
    }
}

fn is_partial(record: &OperationRecord) -> bool {
    matches!(record.operation.action, Action::List { partial: true, .. })
}

/// The length of the longest list. While clients write, several pages may count an item twice.
fn longest(history: &[OperationRecord]) -> usize {
    let is_reliable = |record: &&OperationRecord| {
        record.size.is_some_and(|size| size.pages == 1 || record.phase == Some(Phase::AfterHealing))
    };
    history
        .iter()
        .filter(is_reliable)
        .filter_map(|record| record.size)
        .map(|size| size.items)
        .max()
        .unwrap_or(0)
}

fn may_be_cut(record: &OperationRecord, longest: usize) -> bool {
    record.size.is_some_and(|size| size.items + MARGIN > longest) || is_partial(record)
}

/// The acknowledged items that a final list lacks, although it may be cut. Each comes with its write and that list.
fn unproven_losses(history: &[OperationRecord]) -> BTreeMap<Value, [usize; 2]> {
    let longest = longest(history);
    let mut losses = BTreeMap::new();
    for (list, record) in history.iter().enumerate() {
        if !record.operation.is_final || !may_be_cut(record, longest) {
            continue;
        }
        let listed: BTreeSet<Value> = record.operation.action.values_seen().into_iter().flatten().collect();
        for (write, earlier) in history[..list].iter().enumerate().filter(|(_, earlier)| earlier.is_done()) {
            if let Action::Write { value, .. } = earlier.operation.action
                && !listed.contains(&value)
            {
                losses.insert(value, [write, list]);
            }
        }
    }
    losses
}
