//! Decides how often the final reads are repeated, and which of them count.
//!
//! An app may read from several replicas in turn, so one good read proves little. A read is settled after several good
//! rounds in a row. When the app's time is up, some more rounds are kept, good or bad.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skein_consistency::Action;
use skein_model::RegionCode;

/// The good answers in a row that a read needs from all regions together, and from each.
const ANSWERS: usize = 8;
const ANSWERS_OF_REGION: usize = 3;
/// With more reads than this, they check each other, and each needs only two rounds.
const FEW_READS: usize = 20;
/// The rounds after one that has missed a write.
const AFTER_MISS: usize = 6;
/// The rounds after a region has contradicted itself. Reads from two replicas by chance pass them once in 16 million.
const AFTER_CONTRADICTION: usize = 24;
/// A region is given up only after so many rounds in a row without an answer.
const FAILED_ROUNDS: u32 = 3;

/// How long the app is given. All times count from the healing.
#[derive(Debug, Clone, Copy)]
pub(super) struct Patience {
    /// Until when a write may be missing from all reads.
    pub(super) missing: Duration,
    /// How much longer, after each sign that the app catches up.
    pub(super) catching_up: Duration,
    /// Until when reads may fail or differ.
    pub(super) limit: Duration,
}

/// One read in one region.
pub(super) struct Sample {
    /// Its number in [`Settling::due`].
    pub(super) read: usize,
    pub(super) region: RegionCode,
    /// Its index in the history.
    pub(super) index: usize,
    /// `None` if it has failed.
    pub(super) result: Option<Action>,
    /// The number of acknowledged writes that it misses.
    pub(super) missing: usize,
}

pub(super) struct Settling {
    reads: Vec<FinalRead>,
    /// The regions that are still asked, with their rounds in a row without an answer.
    regions: BTreeMap<RegionCode, u32>,
    exempt: BTreeSet<RegionCode>,
    patience: Patience,
    /// Whether replicas have to agree.
    compares: bool,
    fewest_missing: Option<usize>,
    /// The last attempts of the regions that were given up.
    failed: Vec<usize>,
}

struct FinalRead {
    action: Action,
    /// The answers since the last round that was discarded.
    streak: BTreeMap<RegionCode, Streak>,
    needed: usize,
    /// Whether its time is up, so that the last rounds are being made.
    is_closing: bool,
}

struct Streak {
    first_result: Action,
    indexes: Vec<usize>,
}

impl Settling {
    pub(super) fn new(
        actions: Vec<Action>,
        regions: &[RegionCode],
        exempt: BTreeSet<RegionCode>,
        patience: Patience,
        compares: bool,
    ) -> Self {
        let needed = if actions.len() > FEW_READS {
            2
        } else {
            ANSWERS.div_ceil(regions.len()).max(ANSWERS_OF_REGION)
        };
        Self {
            reads: actions
                .into_iter()
                .map(|action| FinalRead { action, streak: BTreeMap::new(), needed, is_closing: false })
                .collect(),
            regions: regions.iter().map(|region| (*region, 0)).collect(),
            exempt,
            patience,
            compares,
            fewest_missing: None,
            failed: Vec::new(),
        }
    }

    /// The reads of the next round in a region, with their numbers.
    pub(super) fn due(&self, region: RegionCode) -> Vec<(usize, Action)> {
        if !self.regions.contains_key(&region) {
            return Vec::new();
        }
        let due = self.reads.iter().enumerate().filter(|(_, read)| read.answers(region) < read.needed);
        due.map(|(number, read)| (number, read.action.clone())).collect()
    }

    pub(super) fn is_over(&self) -> bool {
        self.regions.keys().all(|region| self.reads.iter().all(|read| read.answers(*region) >= read.needed))
    }

    /// Returns whether the round is waited out: something was wrong, and the app still has time.
    pub(super) fn on_round(&mut self, now: Duration, samples: Vec<Sample>) -> bool {
        let mut waits = samples.iter().any(|sample| sample.result.is_none());
        self.note_failures(now, &samples);

        let mut by_read: BTreeMap<usize, Vec<Sample>> = BTreeMap::new();
        for sample in samples.into_iter().filter(|sample| sample.result.is_some()) {
            by_read.entry(sample.read).or_default().push(sample);
        }
        if !by_read.is_empty() {
            let most = |samples: &Vec<Sample>| samples.iter().map(|sample| sample.missing).max();
            self.note_missing(now, by_read.values().filter_map(most).sum());
        }

        for (number, samples) in by_read {
            waits |= self.reads[number].on_round(now, samples, self.patience, self.compares);
        }
        waits
    }

    /// The indexes of the reads that count.
    pub(super) fn finals(self) -> Vec<usize> {
        let streaks = self.reads.into_iter().flat_map(|read| read.streak.into_values());
        streaks.flat_map(|streak| streak.indexes).chain(self.failed).collect()
    }

    fn note_failures(&mut self, now: Duration, samples: &[Sample]) {
        let asked: BTreeSet<RegionCode> = samples.iter().map(|sample| sample.region).collect();
        for region in asked {
            let own = || samples.iter().filter(|sample| sample.region == region);
            let Some(failed_rounds) = self.regions.get_mut(&region) else { continue };
            if own().any(|sample| sample.result.is_some()) {
                if std::mem::take(failed_rounds) > 0 {
                    self.extend(now);
                }
                continue;
            }

            *failed_rounds += 1;
            let is_exempt = self.exempt.contains(&region);
            if *failed_rounds >= FAILED_ROUNDS && (is_exempt || now >= self.patience.limit) {
                self.regions.remove(&region);
                if !is_exempt {
                    self.failed.extend(own().map(|sample| sample.index));
                }
            }
        }
    }

    fn note_missing(&mut self, now: Duration, missing: usize) {
        if self.fewest_missing.is_some_and(|fewest| missing < fewest) {
            self.extend(now);
        }
        self.fewest_missing = Some(self.fewest_missing.map_or(missing, |fewest| fewest.min(missing)));
    }

    /// The app has made progress, so it may need only more time.
    fn extend(&mut self, now: Duration) {
        if now < self.patience.limit {
            self.patience.missing = self.patience.missing.max(now + self.patience.catching_up);
        }
    }
}

impl FinalRead {
    fn answers(&self, region: RegionCode) -> usize {
        self.streak.get(&region).map_or(0, |streak| streak.indexes.len())
    }

    /// Takes the answers of a round. Returns whether they were discarded.
    fn on_round(&mut self, now: Duration, samples: Vec<Sample>, patience: Patience, compares: bool) -> bool {
        let is_behind = samples.iter().any(|sample| sample.missing > 0);
        let mut contradicts_itself = false;
        for Sample { region, index, result, .. } in samples {
            let Some(result) = result else { continue };
            let streak = self.streak.entry(region);
            let streak =
                streak.or_insert_with(|| Streak { first_result: result.clone(), indexes: Vec::new() });
            contradicts_itself |= compares && differ(&streak.first_result, &result);
            streak.indexes.push(index);
        }
        let results: Vec<&Action> = self.streak.values().map(|streak| &streak.first_result).collect();
        let differs =
            contradicts_itself || (compares && results.windows(2).any(|pair| differ(pair[0], pair[1])));
        if !is_behind && !differs {
            return false;
        }

        let deadline = if differs { patience.limit.max(patience.missing) } else { patience.missing };
        if now < deadline {
            self.streak.clear();
            self.is_closing = false;
            self.needed = self.needed.max(if contradicts_itself { AFTER_CONTRADICTION } else { AFTER_MISS });
            return true;
        }
        // The rounds that follow tell a loss from replicas that differ.
        if !self.is_closing {
            self.is_closing = true;
            self.needed =
                self.streak.values().map(|streak| streak.indexes.len()).max().unwrap_or(0) + AFTER_MISS;
        }
        false
    }
}

/// Lists that leave items out may differ without any fault of the app.
fn differ(one: &Action, other: &Action) -> bool {
    let is_partial = |action: &Action| matches!(action, Action::List { partial: true, .. });
    one != other && !is_partial(one) && !is_partial(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// What a region answers in a round, which takes a second: the number of missing writes, or `None` for a failure.
    type App<'a> = &'a dyn Fn(&str, u32) -> Option<usize>;

    /// Returns the seconds until the end, and the answers that count.
    fn settled(regions: &[&str], exempt: &[&str], app: App<'_>) -> (u32, BTreeSet<Option<usize>>) {
        let codes =
            |names: &[&str]| Vec::from_iter(names.iter().map(|name| name.parse::<RegionCode>().unwrap()));
        let patience = Patience { missing: 10 * SECOND, catching_up: 10 * SECOND, limit: 60 * SECOND };
        let exempt = codes(exempt).into_iter().collect();
        let mut settling =
            Settling::new(vec![Action::list(Vec::new())], &codes(regions), exempt, patience, true);
        let mut history = Vec::new();
        let mut second = 0;

        while !settling.is_over() {
            let mut samples = Vec::new();
            for region in codes(regions).into_iter().filter(|region| !settling.due(*region).is_empty()) {
                let missing = app(region.as_str(), second);
                let result = missing.map(|missing| Action::list((missing as u32..100).collect()));
                samples.push(Sample {
                    read: 0,
                    region,
                    index: history.len(),
                    result,
                    missing: missing.unwrap_or(0),
                });
                history.push(missing);
            }
            second += 1;
            settling.on_round(second * SECOND, samples);
        }
        (second, settling.finals().into_iter().map(|index| history[index]).collect())
    }

    fn answers<const N: usize>(answers: [Option<usize>; N]) -> BTreeSet<Option<usize>> {
        answers.into()
    }

    #[test]
    fn good_app_is_asked_a_few_times() {
        assert_eq!(settled(&["iad", "lhr"], &[], &|_, _| Some(0)), (4, answers([Some(0)])));
    }

    #[test]
    fn good_replica_does_not_make_up_for_a_bad_one() {
        for replicas in 2..6 {
            let (seconds, seen) =
                settled(&["iad"], &[], &|_, second| Some(usize::from(second % replicas == 1)));
            assert!(
                seconds >= 60 && seen.contains(&Some(1)),
                "{replicas} replicas: {seen:?} after {seconds} s"
            );
        }
    }

    #[test]
    fn write_that_is_missing_everywhere_is_given_up_early() {
        assert_eq!(settled(&["iad", "lhr"], &[], &|_, _| Some(3)), (16, answers([Some(3)])));
    }

    #[test]
    fn replica_or_queue_may_catch_up_within_the_limit() {
        let replica: App<'_> = &|region, second| Some(usize::from(region == "lhr" && second < 50));
        let queue: App<'_> = &|_, second| Some(40_usize.saturating_sub(second as usize));
        for app in [replica, queue] {
            assert_eq!(settled(&["iad", "lhr"], &[], app).1, answers([Some(0)]));
        }
    }

    #[test]
    fn app_has_a_minute_to_answer_and_then_its_time_to_catch_up() {
        let late: App<'_> = &|_, second| (second >= 50).then_some(usize::from(second < 55));
        assert_eq!(settled(&["iad"], &[], late).1, answers([Some(0)]));
        assert_eq!(settled(&["iad"], &[], &|_, _| None), (60, answers([None])));
    }

    #[test]
    fn occasional_error_is_no_failure() {
        assert_eq!(settled(&["iad"], &[], &|_, second| (second % 3 > 0).then_some(0)).1, answers([Some(0)]));
    }

    #[test]
    fn exempt_region_need_not_answer() {
        let app: App<'_> = &|region, _| (region == "iad").then_some(0);
        assert_eq!(settled(&["iad", "lhr"], &["lhr"], app), (4, answers([Some(0)])));
        assert_eq!(settled(&["iad", "lhr"], &[], app), (60, answers([None, Some(0)])));
    }
}
