//! The options of `skein chaos explore`.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use fly_toml::quote_word;
use skein_chaos::explore::FaultKinds;

use crate::chaos::run::args::ProjectArgs;

/// Each job has a cluster, and a host has names for 100 of them.
const MAX_JOBS: usize = 64;
const MEMBER_TIME: &str = "45s";
const LONGEST_MEMBER_TIME: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, Args)]
#[command(after_help = "Exit codes:\n\
    \x20 0  the app survived all runs\n\
    \x20 1  an expectation failed, and the smallest scenario is in a file\n\
    \x20 2  no fault was confirmed in any run\n\
    \x20 3  Skein can't judge a run, the scenario could not be run, or the command was interrupted\n\n\
    Each run has new apps and volumes.")]
pub(crate) struct ExploreArgs {
    /// A scenario with the apps, the workloads and the expectations; its own faults are left out
    #[arg(value_name = "NAME|FILE")]
    pub(super) scenario: String,
    /// Begins no further schedule after this time; shrinking takes extra time [default: the whole plan, and at least 5m]
    #[arg(long = "for", alias = "time", value_name = "TIME", value_parser = skein_chaos::duration)]
    pub(super) time: Option<Duration>,
    /// Only these groups (nodes, links, machines, dependencies, deploys) or faults (such as kill, partition, reset) [default: all]
    #[arg(long, value_name = "LIST")]
    pub(super) faults: Option<FaultKinds>,
    /// How long the plan isolates, hangs and crashes each member of a stateful app; a failover has to take less
    #[arg(long, value_name = "TIME", default_value = MEMBER_TIME, value_parser = member_time)]
    pub(super) member_faults: Duration,
    /// The number of random schedules after the plan [default: as many as the time allows]
    #[arg(long, value_name = "N")]
    pub(super) random: Option<u32>,
    /// Tries only random schedules
    #[arg(long, conflicts_with = "member_faults")]
    pub(super) no_plan: bool,
    /// How many runs go on at once [default: two for each core and at most one for each free GiB, or one if runs could disturb each other]
    #[arg(short, long, value_name = "N", value_parser = jobs)]
    pub(super) jobs: Option<NonZeroUsize>,
    /// The seed of the random schedules [default: a random one, which is shown]
    #[arg(long, value_name = "N")]
    pub(super) seed: Option<u64>,
    /// The file for the smallest failing scenario [default: a new NAME-failing.toml beside the scenario]
    #[arg(short, long, value_name = "FILE")]
    pub(super) output: Option<PathBuf>,
    /// How often that file is run again, to see how reliably it fails
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) repeats: u32,
    /// Writes a report of the whole search: a page, JUnit XML if the name ends in .xml, or Markdown if it ends in .md; may be repeated
    #[arg(long, value_name = "FILE")]
    pub(super) report: Vec<PathBuf>,
    #[command(flatten)]
    pub(super) project: ProjectArgs,
}

fn member_time(text: &str) -> Result<Duration, String> {
    let time = skein_chaos::duration(text)?;
    let is_valid = (Duration::from_secs(1)..=LONGEST_MEMBER_TIME).contains(&time);
    if is_valid { Ok(time) } else { Err("write a time from 1s to 1h".to_owned()) }
}

fn jobs(text: &str) -> Result<NonZeroUsize, String> {
    let jobs = text.parse().ok().filter(|jobs: &NonZeroUsize| jobs.get() <= MAX_JOBS);
    jobs.ok_or_else(|| format!("write a number from 1 to {MAX_JOBS}"))
}

impl ExploreArgs {
    /// The words after `skein chaos` that try the same schedules again, without the options of the project.
    pub(super) fn words(&self, seed: u64) -> String {
        let time = |option: &str, time: Duration| format!("{option} {}s", time.as_secs_f64());
        let mut words = vec![format!("explore {} --seed {seed}", quote_word(&self.scenario))];
        words.extend(self.time.map(|limit| time("--for", limit)));
        words.extend(self.faults.iter().map(|kinds| format!("--faults {}", quote_word(&kinds.to_string()))));
        if member_time(MEMBER_TIME) != Ok(self.member_faults) {
            words.push(time("--member-faults", self.member_faults));
        }
        words.extend(self.random.map(|count| format!("--random {count}")));
        words.extend(self.no_plan.then(|| "--no-plan".to_owned()));
        words.extend(self.jobs.map(|jobs| format!("--jobs {jobs}")));
        words.join(" ")
    }
}
