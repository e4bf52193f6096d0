//! The numbers of Machines in each region.

use std::collections::BTreeMap;

use skein_api_types::releases::{Assignment, Groups};
use skein_model::ProcessGroup;

use crate::error::TargetError;

/// By region. An empty string is any region.
pub(super) type Counts = BTreeMap<String, u32>;

pub(super) fn counts(groups: &Groups, machines: &[Assignment]) -> BTreeMap<ProcessGroup, Counts> {
    let mut all: BTreeMap<_, _> = groups.keys().map(|group| (group.clone(), Counts::new())).collect();
    for machine in machines {
        *all.entry(machine.group.clone()).or_default().entry(machine.region.clone()).or_default() += 1;
    }
    all
}

/// Raises the numbers to how often `regions` has each.
pub(super) fn fill(counts: &mut Counts, regions: &[String], is_default_region: bool) {
    let has_machines = !counts.is_empty();
    let mut wanted = Counts::new();
    for region in regions.iter().filter(|region| !has_machines || !(is_default_region || region.is_empty())) {
        *wanted.entry(region.trim().to_ascii_lowercase()).or_default() += 1;
    }
    for (region, wanted) in wanted {
        let count = counts.entry(region).or_default();
        *count = wanted.max(*count);
    }
}

/// Adds Machines to the emptiest of the regions, or takes them from the fullest. The primary region is favoured.
/// `with_volumes` has the region of each Machine with volumes, the oldest first. Of these, the newest are taken.
pub(super) fn spread(
    counts: &mut Counts,
    total: u32,
    regions: &[String],
    home: &str,
    most: Option<u32>,
    with_volumes: &[&str],
) -> Result<(), TargetError> {
    let mut regions: Vec<String> = regions.iter().map(|region| region.trim().to_ascii_lowercase()).collect();
    if regions.is_empty() {
        regions = if counts.is_empty() { vec![home.to_owned()] } else { counts.keys().cloned().collect() };
    }
    let most = most.unwrap_or(u32::MAX);
    let mut chosen = Counts::new();
    for region in regions {
        *chosen.entry(region.clone()).or_default() += counts.remove(&region).unwrap_or(0).min(most);
    }
    if u64::from(total) > u64::from(most) * chosen.len() as u64 {
        return Err(TargetError::RegionsTooSmall { total, regions: chosen.len(), most });
    }
    let newest = |region: &str, count: u32| {
        (0..with_volumes.len()).filter(|index| with_volumes[*index] == region).take(count as usize).max()
    };
    let sum = chosen.values().sum();
    for _ in sum..total {
        let emptiest = chosen.iter_mut().min_by_key(|(region, count)| (**count, *region != home));
        emptiest.into_iter().for_each(|(_, count)| *count += 1);
    }
    for _ in total..sum {
        let fullest = chosen
            .iter_mut()
            .max_by_key(|(region, count)| (newest(region, **count), **count, *region != home));
        fullest.into_iter().for_each(|(_, count)| *count -= 1);
    }
    counts.extend(chosen.into_iter().filter(|(_, count)| *count > 0));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Counts {
        text.split_terminator(' ').map(|pair| (pair[..3].to_owned(), pair[3..].parse().unwrap())).collect()
    }

    fn regions(text: &str) -> Vec<String> {
        text.split_terminator(' ').map(str::to_owned).collect()
    }

    #[test]
    fn deploy_adds_machines_only_where_they_are_missing() {
        for (before, named, is_default, after) in [
            ("", "iad", true, "iad1"),
            ("lhr1", "iad", true, "lhr1"),
            ("iad1 nrt3", "IAD iad lhr nrt", false, "iad2 lhr1 nrt3"),
        ] {
            let mut filled = parse(before);
            fill(&mut filled, &regions(named), is_default);
            assert_eq!(filled, parse(after), "{before} {named}");
        }
    }

    #[test]
    fn count_is_spread_over_the_regions_in_turn() {
        for (before, total, named, max, after) in [
            ("iad1 lhr1", 5, "", None, Some("iad2 lhr3")),
            ("iad3 lhr1", 1, "", None, Some("lhr1")),
            ("iad2", 2, "nrt syd", None, Some("iad2 nrt1 syd1")),
            ("iad2 lhr1", 0, "", None, Some("")),
            ("", 2, "", None, Some("lhr2")),
            ("iad3 lhr1", 4, "", Some(2), Some("iad2 lhr2")),
            ("iad1", 3, "", Some(2), None),
        ] {
            let mut spread_out = parse(before);
            let result = spread(&mut spread_out, total, &regions(named), "lhr", max, &[]);
            assert_eq!(result.ok().map(|()| spread_out), after.map(parse), "{before} {total}");
        }
    }
}
