//! `skein-sim`: the command line of the simulator.

use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use skein_entropy::Entropy;
use skein_model::Random;
use skein_model::random::Seed;
use skein_sim::failover::Case;
use skein_sim::run::{Plan, shrink};
use skein_sim::world::IncidentCounts;
use skein_sim::{failover, figures, fit, releases};

#[derive(Debug, Parser)]
#[command(name = "skein-sim", about = "Simulates many nodes on a virtual clock and network")]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs one seed and prints its log to stdout.
    Run {
        /// The seed. By default a random seed, which is printed to stderr.
        seed: Option<u64>,
        /// The number of nodes. By default 9, or 18 (one for each region) for every fifth seed.
        #[arg(long)]
        nodes: Option<u8>,
        /// The number of inputs. By default 250.
        #[arg(long)]
        steps: Option<usize>,
        /// Runs only the inputs with these indexes.
        #[arg(long, value_delimiter = ',')]
        keep: Option<Vec<usize>>,
        /// The maximum number of runs to find the shortest trace of a failure. 0 prints the full trace.
        #[arg(long, default_value_t = 400)]
        shrinking: usize,
    },
    /// Runs many seeds. Prints failed seeds to stdout, and the number of failures by cause to stderr.
    Seeds {
        /// The first seed.
        #[arg(long, default_value_t = 1)]
        first: u64,
        /// The number of seeds.
        #[arg(long, default_value_t = 200)]
        count: u64,
    },
    /// Runs seeds of random releases while nodes fail. Prints failed seeds with their logs.
    Releases {
        /// The first seed.
        #[arg(long, default_value_t = 1)]
        first: u64,
        /// The number of seeds.
        #[arg(long, default_value_t = 1_000)]
        count: u64,
    },
    /// Counts avoidable failures and detours of requests. Prints the cases that exceed the manual's bounds.
    Failover {
        /// Runs only the cases that have all these words, such as `hangs quiet post`.
        words: Vec<String>,
        /// Runs few cases, which have every pair of properties.
        #[arg(long)]
        pairs: bool,
    },
    /// Measures gossip for several cluster sizes and loss rates, and writes a table and a plot.
    Figures {
        /// The output directory.
        #[arg(long)]
        out: std::path::PathBuf,
        /// The numbers of nodes.
        #[arg(long, value_delimiter = ',', default_value = "25,100,200,500")]
        nodes: Vec<u32>,
        /// The shares of lost packets, in percent.
        #[arg(long, value_delimiter = ',', default_value = "0,2,5")]
        loss: Vec<f64>,
    },
    /// Compares the model of gossip with the real chitchat.
    Fit {
        /// The numbers of nodes.
        #[arg(long, value_delimiter = ',', default_value = "25,100")]
        nodes: Vec<u32>,
        /// The shares of lost packets, in percent.
        #[arg(long, value_delimiter = ',', default_value = "0,2,5")]
        loss: Vec<f64>,
        /// The number of changes to measure in each case.
        #[arg(long, default_value_t = 60)]
        changes: u32,
        /// The number of node failures to measure in each case.
        #[arg(long, default_value_t = 8)]
        deaths: u32,
    },
}

fn main() -> anyhow::Result<ExitCode> {
    match Args::parse().command {
        Command::Run { seed, nodes, steps, keep, shrinking } => {
            let seed = seed.unwrap_or_else(|| Entropy::default().next_u64() >> 32);
            let default_plan = Plan::new(seed);
            let nodes = nodes.unwrap_or(default_plan.nodes);
            let steps = steps.unwrap_or(default_plan.steps);
            Ok(run(&Plan { seed, nodes, steps, keep }, shrinking))
        }
        Command::Seeds { first, count } => Ok(run_seeds(first..first + count)),
        Command::Releases { first, count } => Ok(run_releases(first..first + count)),
        Command::Failover { words, pairs } => {
            let mut cases = if pairs { Case::pairs() } else { Case::all() };
            cases.retain(|case| {
                words.iter().all(|word| case.to_string().split(' ').any(|known| known == word))
            });
            anyhow::ensure!(
                !cases.is_empty(),
                "no case has the words {words:?}; one is `{}`",
                Case::all()[0]
            );
            Ok(run_failover(&cases))
        }
        Command::Figures { out, nodes, loss } => {
            let mut figures = Vec::new();
            for nodes in nodes {
                for loss in &loss {
                    figures.push(figures::measure_case(nodes, loss / 100.0, &Seed::new(1))?);
                }
            }
            std::fs::create_dir_all(&out)?;
            std::fs::write(out.join("simulator.md"), figures::page(&figures))?;
            std::fs::write(out.join("simulator.svg"), figures::plot(&figures))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Fit { nodes, loss, changes, deaths } => {
            let seed = Seed::new(1);
            print_heading();
            for count in &nodes {
                for loss in &loss {
                    print_table(&fit::gossip::rows(*count, loss / 100.0, changes, deaths, &seed)?);
                }
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

#[expect(clippy::print_stdout, reason = "the command prints the table")]
fn print_heading() {
    println!("{}", fit::stats::HEADING);
}

#[expect(clippy::print_stdout, reason = "the command prints the table")]
fn print_table(rows: &[fit::stats::Row]) {
    for row in rows {
        println!("{row}");
    }
}

#[expect(clippy::print_stdout, clippy::print_stderr, reason = "the command prints the log")]
fn run(plan: &Plan, shrinking: usize) -> ExitCode {
    eprintln!("seed {}", plan.seed);
    let result = plan.run();
    print!("{}", result.log);
    print_causes(&result.causes);
    let Some(violation) = result.violation else { return ExitCode::SUCCESS };
    eprintln!("seed {}: {violation}", plan.seed);
    let shortest = shrink(plan, &violation, shrinking);
    eprintln!("the shortest trace that shows it:");
    for (index, (at, input)) in shortest.trace() {
        eprintln!("  [{index}] {}.{:06} {input}", at / 1_000_000, at % 1_000_000);
    }
    eprintln!("repeat it with: {}", shortest.command());
    ExitCode::FAILURE
}

#[expect(clippy::print_stderr, reason = "stdout contains only the log")]
fn print_causes(causes: &IncidentCounts) {
    for ((what, cause), count) in causes {
        eprintln!("{count:>7} {what}: {cause}");
    }
}

#[expect(clippy::print_stdout, reason = "the command prints the failed seeds")]
fn run_seeds(seeds: std::ops::Range<u64>) -> ExitCode {
    let mut all = IncidentCounts::new();
    let mut failed = false;
    for seed in seeds {
        let result = Plan::new(seed).run();
        for (cause, count) in result.causes {
            *all.entry(cause).or_default() += count;
        }
        if let Some(violation) = result.violation {
            println!("seed {seed}: {violation}");
            failed = true;
        }
    }
    print_causes(&all);
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

#[expect(clippy::print_stdout, reason = "the command prints the failed seeds")]
fn run_releases(seeds: std::ops::Range<u64>) -> ExitCode {
    let mut counts = BTreeMap::<String, usize>::new();
    let mut failed = 0;
    for seed in seeds.clone() {
        let outcome = releases::run(seed);
        outcome.happenings.into_iter().for_each(|what| *counts.entry(what).or_default() += 1);
        if let Err(violation) = outcome.verdict {
            println!("{}\nseed {seed}: {violation:#}", outcome.log.join("\n"));
            failed += 1;
        }
    }
    counts.iter().for_each(|(what, count)| println!("{count:>7} {what}"));
    println!("{failed} of {} seeds failed", seeds.count());
    if failed > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

#[expect(clippy::print_stdout, reason = "the command prints the failed cases")]
fn run_failover(cases: &[Case]) -> ExitCode {
    let mut total = failover::Verdict::default();
    let mut failed = 0;
    for case in cases {
        let verdict = failover::run(*case);
        total.requests += verdict.requests;
        total.failures += verdict.failures;
        total.detours += verdict.detours;
        if let Some(first) = verdict.violations.first() {
            println!("case {case}: {} outside the bounds, first {first}", verdict.violations.len());
            failed += 1;
        }
    }

    let failover::Verdict { requests, failures, detours, .. } = total;
    println!("{requests} requests, {failures} avoidable failures, {detours} avoidable detours");
    println!("{failed} of {} cases exceed the bounds", cases.len());
    if failed > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
