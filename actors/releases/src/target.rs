//! Validates a change of an app, and decides what should run after it.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use skein_api_types::releases::{Change, Group, GroupMount, Groups, Options, Strategy, Target};
use skein_model::ProcessGroup;
use skein_model::machine::{Guest, MachineJson, RELEASE_KEY};

use crate::machine::{Role, Seen, is_deployed};

/// The Machines that releases give one app.
pub const MAX_MACHINES: u64 = 500;

/// The metadata key of a configuration whose size `skein scale` has set. Deploys keep such a size.
pub const SCALED_KEY: &str = "skein_scaled";

type Counts = BTreeMap<String, u32>;

/// The target of the release `number`. `base` is that of the current release, or of the one to which a rollback leads.
///
/// # Errors
/// A message for the user.
pub fn target(
    change: Change,
    number: u32,
    base: Option<Target>,
    machines: &[Seen],
) -> anyhow::Result<Target> {
    let base = || {
        let base = base.context("the app has no complete release; deploy it first")?;
        let counts = counts(&base.groups, machines);
        let options = Options { release_command: None, no_rollback: false, ..base.options };
        anyhow::Ok(Target { counts, options, has_new_version: false, ..base })
    };
    let target = match change {
        Change::Deploy { groups, regions, is_default_region, options } => {
            let mut counts = counts(&groups, machines);
            counts.values_mut().for_each(|counts| fill(counts, &regions, is_default_region));
            Target {
                version: number,
                has_new_version: true,
                groups,
                counts,
                options: *options,
                call_id: None,
            }
        }
        Change::Rollback { strategy, .. } => {
            let mut target = Target { version: number, has_new_version: true, ..base()? };
            target.options.strategy = strategy.unwrap_or(target.options.strategy);
            // A group that a later release has removed returns.
            let is_gone = |group: &ProcessGroup| machines.iter().all(|machine| machine.group != *group);
            for (group, counts) in target.counts.iter_mut().filter(|(group, _)| is_gone(group)) {
                counts.insert(primary_region(&target.groups[group]), 1);
            }
            target
        }
        Change::Count { counts, regions, max_per_region } => {
            let mut target = base()?;
            for (group, count) in counts {
                ensure!(u64::from(count) <= MAX_MACHINES, too_many(count.into()));
                let home = primary_region(known_group(&mut target.groups, &group)?);
                spread(target.counts.entry(group).or_default(), count, &regions, home, max_per_region)?;
            }
            return check_count(target);
        }
        Change::Size { group, guest } => {
            let mut target = Target { version: number, has_new_version: true, ..base()? };
            for name in group.map_or_else(|| target.groups.keys().cloned().collect(), |group| vec![group]) {
                let config = &mut known_group(&mut target.groups, &name)?.config;
                config.metadata.insert(SCALED_KEY.to_owned(), "true".to_owned());
                let old = config.guest.get_or_insert_default();
                let Guest { cpu_kind, cpus, memory_mb, .. } = guest.clone();
                (old.cpu_kind, old.cpus, old.memory_mb) =
                    (cpu_kind.or(old.cpu_kind.take()), cpus.or(old.cpus), memory_mb.or(old.memory_mb));
            }
            target
        }
    };
    check_strategy(&target)?;
    check_count(target)
}

/// The target that describes Machines from before an app's first release.
pub fn adopt(machines: &[MachineJson]) -> Target {
    let mut groups = Groups::new();
    let members =
        machines.iter().filter(|machine| is_deployed(machine) && Role::of(&machine.config) == Role::Member);
    // A Machine that has just been created or updated has the newest configuration.
    let mut members: Vec<_> = members.collect();
    members.sort_by_key(|machine| machine.instance_id);
    for machine in members {
        let mut config = machine.config.clone();
        config.metadata.remove(RELEASE_KEY);
        let mounts = config.mounts.drain(..).map(|mount| GroupMount {
            source: mount.name,
            destination: mount.path,
            ..GroupMount::default()
        });
        let mounts = mounts.collect();
        groups.insert(config.process_group(), Group { config, mounts, checks: Vec::new() });
    }
    Target { counts: counts(&groups, &Seen::all(machines, |_| false)), groups, ..Target::default() }
}

fn counts(groups: &Groups, machines: &[Seen]) -> BTreeMap<ProcessGroup, Counts> {
    let mut all: BTreeMap<_, _> = groups.keys().map(|group| (group.clone(), Counts::new())).collect();
    for machine in machines.iter().filter(|machine| machine.role == Role::Member) {
        if let Some(counts) = all.get_mut(&machine.group) {
            *counts.entry(machine.region.clone()).or_default() += 1;
        }
    }
    all
}

/// Raises the numbers to how often `regions` has each.
fn fill(counts: &mut Counts, regions: &[String], is_default_region: bool) {
    let (has_machines, mut wanted) = (!counts.is_empty(), Counts::new());
    for region in regions.iter().filter(|region| !has_machines || !(is_default_region || region.is_empty())) {
        *wanted.entry(region.trim().to_ascii_lowercase()).or_default() += 1;
    }
    for (region, wanted) in wanted {
        let count = counts.entry(region).or_default();
        *count = wanted.max(*count);
    }
}

/// Adds Machines to the emptiest of the regions, or takes them from the fullest. The primary region is favoured.
fn spread(
    counts: &mut Counts,
    total: u32,
    regions: &[String],
    home: String,
    max: Option<u32>,
) -> anyhow::Result<()> {
    let mut regions: Vec<String> = regions.iter().map(|region| region.trim().to_ascii_lowercase()).collect();
    if regions.is_empty() {
        regions = if counts.is_empty() { vec![home.clone()] } else { counts.keys().cloned().collect() };
    }
    let max = max.unwrap_or(u32::MAX);
    let mut chosen: Counts = regions
        .into_iter()
        .map(|region| (region.clone(), counts.remove(&region).unwrap_or(0).min(max)))
        .collect();
    ensure!(
        u64::from(total) <= u64::from(max) * chosen.len() as u64,
        "{total} Machines do not fit into {} regions of at most {max}",
        chosen.len()
    );
    loop {
        let (sum, rank) = (chosen.values().sum::<u32>(), |(region, count): &(&String, &mut u32)| {
            (**count, **region != home)
        });
        match sum.cmp(&total) {
            std::cmp::Ordering::Less => {
                chosen.iter_mut().min_by_key(rank).into_iter().for_each(|(_, count)| *count += 1)
            }
            std::cmp::Ordering::Greater => {
                chosen.iter_mut().max_by_key(rank).into_iter().for_each(|(_, count)| *count -= 1)
            }
            std::cmp::Ordering::Equal => break,
        }
    }
    counts.extend(chosen.into_iter().filter(|(_, count)| *count > 0));
    Ok(())
}

fn primary_region(group: &Group) -> String {
    group.config.env.get("PRIMARY_REGION").map(|region| region.to_ascii_lowercase()).unwrap_or_default()
}

fn known_group<'a>(groups: &'a mut Groups, name: &ProcessGroup) -> anyhow::Result<&'a mut Group> {
    let names = groups.keys().map(ProcessGroup::as_str).collect::<Vec<_>>().join(", ");
    groups.get_mut(name).with_context(|| format!("the app has no process group {name}; it has {names}"))
}

fn check_strategy(Target { groups, options, .. }: &Target) -> anyhow::Result<()> {
    let name = match options.strategy {
        Strategy::Canary => Some("canary"),
        Strategy::Bluegreen => Some("bluegreen"),
        Strategy::Rolling | Strategy::Immediate => None,
    };
    if let Some((name, (group, _))) = name.zip(groups.iter().find(|(_, group)| !group.mounts.is_empty())) {
        bail!(
            "the strategy {name} starts further Machines, which would lack the volumes of group {group}; use rolling"
        );
    }
    ensure!(options.max_unavailable.is_none_or(|share| share > 0.0), "max_unavailable must be above 0");
    Ok(())
}

fn too_many(count: u64) -> String {
    format!("an app may have at most {MAX_MACHINES} deployed Machines, not {count}")
}

fn check_count(target: Target) -> anyhow::Result<Target> {
    let count = target.counts.values().flat_map(Counts::values).map(|count| u64::from(*count)).sum();
    ensure!(count <= MAX_MACHINES, too_many(count));
    Ok(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(text: &str) -> Counts {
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
            let mut filled = counts(before);
            fill(&mut filled, &regions(named), is_default);
            assert_eq!(filled, counts(after), "{before} {named}");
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
            let mut spread_out = counts(before);
            let result = spread(&mut spread_out, total, &regions(named), "lhr".to_owned(), max);
            assert_eq!(result.ok().map(|()| spread_out), after.map(counts), "{before} {total}");
        }
    }
}
