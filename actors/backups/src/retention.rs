//! Decides which backups stay. One that has failed, in whole or in part, never takes the place of a good one.

use std::collections::{BTreeMap, BTreeSet};

use crate::catalog::Summary;

/// The ids of the backups that stay, of `all`, in which the oldest comes first. `copies` has the number of different
/// copies that are wanted of each part.
pub(crate) fn kept<'a>(
    all: &'a [Summary],
    keep: usize,
    copies: &BTreeMap<String, usize>,
) -> BTreeSet<&'a str> {
    let is_any_unaccounted =
        copies.keys().any(|part| all.iter().all(|summary| !summary.parts.contains_key(part)));
    let mut kept = BTreeSet::new();
    let mut complete = 0;
    let mut rounds = BTreeSet::new();
    let mut found: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for summary in all.iter().rev() {
        let mut stays = if summary.backup.gaps.is_empty() {
            complete += 1;
            complete <= keep
        } else {
            // What a damaged summary lists is unknown.
            summary.parts.is_empty() && (complete < keep || is_any_unaccounted)
        };
        // A later attempt of a round has everything that an earlier one had.
        stays |= rounds.len() < keep && complete < keep && rounds.insert(summary.round_ms);
        for (part, object) in &summary.parts {
            let found = found.entry(part).or_default();
            stays |=
                copies.get(part).is_some_and(|wanted| found.len() < *wanted) && found.insert(&object.name);
        }
        kept.extend(stays.then_some(summary.backup.id.as_str()));
    }
    kept
}

#[cfg(test)]
mod tests {
    use skein_api_types::backups::BackupJson;

    use super::*;
    use crate::catalog::Object;

    /// Makes backups and removes old ones, with `--keep 3`. Ids are hours.
    #[derive(Default)]
    struct History(Vec<Summary>);

    impl History {
        /// `parts` has the day of the copy of each volume.
        fn add(&mut self, hour: u64, parts: &[(&str, u64)], wanted: &[(&str, usize)]) {
            let gaps =
                parts.iter().filter(|(_, day)| *day < hour / 24).map(|(part, _)| part.to_string()).collect();
            let object = |(part, day): &(&str, u64)| {
                (part.to_string(), Object { name: format!("{part}.{day}"), size: 1 })
            };
            self.0.push(Summary {
                backup: BackupJson { id: hour.to_string(), gaps, ..BackupJson::default() },
                parts: parts.iter().map(object).collect(),
                round_ms: hour / 24,
            });
            let all = self.0.clone();
            let kept =
                kept(&all, 3, &wanted.iter().map(|(part, count)| (part.to_string(), *count)).collect());
            self.0.retain(|summary| kept.contains(summary.backup.id.as_str()));
        }

        fn days(&self) -> Vec<u64> {
            self.0.iter().map(|summary| summary.round_ms).collect()
        }
    }

    const BOTH: &[(&str, usize)] = &[("near", 3), ("far", 3)];

    fn five_good_days() -> History {
        let mut history = History::default();
        (0..5).for_each(|day| history.add(day * 24, &[("near", day), ("far", day)], BOTH));
        assert_eq!(history.days(), [2, 3, 4]);
        history
    }

    #[test]
    fn hourly_attempts_for_a_hundred_days_remove_no_good_backup_and_do_not_pile_up() {
        let mut history = five_good_days();
        (5 * 24..105 * 24).for_each(|hour| history.add(hour, &[("near", hour / 24), ("far", 4)], BOTH));
        assert_eq!(history.days(), [2, 3, 4, 102, 103, 104]);
        (105..108).for_each(|day| history.add(day * 24, &[("near", day), ("far", day)], BOTH));
        assert_eq!(history.days(), [105, 106, 107]);
    }

    #[test]
    fn each_volume_keeps_its_copies_although_no_backup_is_complete() {
        let mut history = History::default();
        (1..9).for_each(|day| history.add(day * 24, &[("near", 0), ("far", day.min(4))], BOTH));
        assert_eq!(history.days(), [2, 3, 6, 7, 8]);
    }

    #[test]
    fn last_copy_of_a_lost_volume_stays_for_as_long_as_it_is_wanted() {
        let mut history = five_good_days();
        (5..50).for_each(|day| history.add(day * 24, &[("near", day)], &[("near", 3), ("far", 1)]));
        assert_eq!(history.days(), [4, 47, 48, 49]);
        history.add(50 * 24, &[("near", 50)], &[("near", 3)]);
        assert_eq!(history.days(), [48, 49, 50]);
    }
}
