//! Runs one seed. If an invariant is broken, finds the shortest trace that breaks it.

use skein_model::random::Seed;

use crate::input::{Input, Trace, decode, generate};
use crate::invariants::Violation;
use crate::schedule::Micros;
use crate::world::{Counts, IncidentCounts, Setup, World};

/// Regions for a cluster in which several nodes share a region, and two regions are close to each other.
const SHARED: &[&str] = &["fra", "fra", "nrt", "fra", "nrt", "ams", "nrt", "ams", "fra"];

/// The parameters of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub seed: u64,
    pub nodes: u8,
    /// The number of random inputs, in addition to those that set up the cluster.
    pub steps: usize,
    /// The indexes of the inputs to run, or `None` for all of them.
    pub keep: Option<Vec<usize>>,
}

impl Plan {
    /// Returns the default plan of a seed: nine nodes, or one node in each region for every fifth seed.
    pub fn new(seed: u64) -> Self {
        let nodes = if seed.is_multiple_of(5) { 18 } else { 9 };
        Self { seed, nodes, steps: 250, keep: None }
    }

    /// For every fourth seed, several nodes share a region, unless the plan has another number of nodes than
    /// `SHARED`.
    fn setup(&self) -> Setup {
        let shares_regions = self.seed % 4 == 2 && usize::from(self.nodes) == SHARED.len();
        if shares_regions { Setup::in_regions(SHARED) } else { Setup::new(self.nodes) }
    }

    /// Returns the command line that repeats this run.
    pub fn command(&self) -> String {
        let Self { seed, nodes, steps, keep } = self;
        let mut command = format!("just sim {seed}");
        let default_plan = Self::new(*seed);
        if *nodes != default_plan.nodes {
            command.push_str(&format!(" --nodes {nodes}"));
        }
        if *steps != default_plan.steps {
            command.push_str(&format!(" --steps {steps}"));
        }
        if let Some(keep) = keep {
            let keep: Vec<String> = keep.iter().map(ToString::to_string).collect();
            command.push_str(&format!(" --keep {}", keep.join(",")));
        }
        command
    }

    pub fn full_trace(&self) -> Trace {
        generate(&Seed::new(self.seed), self.seed, self.nodes, self.steps)
    }

    /// Returns the inputs to run, each with its index in the full trace.
    pub fn trace(&self) -> Vec<(usize, (Micros, Input))> {
        let full_trace = self.full_trace().into_iter().enumerate();
        match &self.keep {
            None => full_trace.collect(),
            Some(keep) => full_trace.filter(|(index, _)| keep.contains(index)).collect(),
        }
    }

    pub fn run(&self) -> RunResult {
        run_trace(self.seed, self.setup(), self.trace())
    }
}

pub fn run_trace(seed: u64, setup: Setup, trace: Vec<(usize, (Micros, Input))>) -> RunResult {
    let (log, counts, causes, violation) = World::new(&Seed::new(seed), setup, trace).run();
    RunResult { log, counts, causes, violation }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunResult {
    /// The log, with one line for each event.
    pub log: String,
    pub counts: Counts,
    /// The number of failures, by what failed and by the cause.
    pub causes: IncidentCounts,
    /// The invariant that was broken, if any.
    pub violation: Option<Violation>,
}

/// Returns the plan with as few inputs as possible that still breaks the same invariant. This is delta
/// debugging over the trace, with at most `budget` runs.
pub fn shrink(plan: &Plan, violation: &Violation, budget: usize) -> Plan {
    let mut indexes: Vec<usize> = plan.trace().into_iter().map(|(index, _)| index).collect();
    let mut runs_left = budget;
    let mut still_fails = |keep: &[usize]| {
        if runs_left == 0 {
            return false;
        }
        runs_left -= 1;
        let result = Plan { keep: Some(keep.to_vec()), ..plan.clone() }.run();
        result.violation.is_some_and(|found| found.invariant == violation.invariant)
    };
    let mut size = indexes.len().div_ceil(2).max(1);
    loop {
        let mut has_shrunk = false;
        let mut start = 0;
        while start < indexes.len() {
            let end = (start + size).min(indexes.len());
            let candidate: Vec<usize> = indexes[..start].iter().chain(&indexes[end..]).copied().collect();
            if still_fails(&candidate) {
                indexes = candidate;
                has_shrunk = true;
            } else {
                start = end;
            }
        }
        if size == 1 && !has_shrunk {
            break;
        }
        size = if has_shrunk { size.min(indexes.len().max(1)) } else { size.div_ceil(2) };
    }
    Plan { keep: Some(indexes), ..plan.clone() }
}

/// Decodes `bytes` into a trace and runs it, for a fuzzer.
///
/// # Panics
/// If an invariant is broken. The message names the invariant and contains the log.
pub fn fuzz(bytes: &[u8]) {
    let (first, rest) = bytes.split_first().unwrap_or((&0, &[]));
    let nodes = 3 + first % 4;
    let trace = decode(rest, nodes).into_iter().enumerate().collect();
    let (log, _, _, violation) = World::new(&Seed::new(u64::from(*first)), Setup::new(nodes), trace).run();
    if let Some(violation) = violation {
        panic!("{violation}\n{log}");
    }
}
