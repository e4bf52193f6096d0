//! Counts the instructions of routing decisions and related work. Unlike times, the counts do not depend on
//! the load of the host.
//!
//! `run` repeats a benchmark. `compare` counts its instructions under valgrind with two different numbers of
//! repetitions, for this build and for another one, and fails if a benchmark needs more instructions than
//! before, beyond a limit in percent. The difference of the two counts does not include the setup.

mod benchmark;
mod cluster_state;
mod compare;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::benchmark::Benchmark;

#[derive(Debug, Parser)]
#[command(about = "Counts the CPU instructions of routing decisions")]
struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Runs one benchmark a number of times
    Run {
        /// The benchmark
        #[arg(value_enum)]
        benchmark: Benchmark,
        /// The number of runs
        times: u64,
        /// Repeats every tenth run: a slow-down that a comparison must find
        #[arg(long)]
        planted: bool,
    },
    /// Counts instructions here and with another build of this binary
    Compare {
        /// The other build, made from the parent commit
        #[arg(long, value_name = "BINARY")]
        base: PathBuf,
        /// The largest allowed growth, in percent
        #[arg(long, default_value_t = 5.0)]
        limit: f64,
        /// Only these benchmarks; all of them by default
        #[arg(value_enum)]
        benchmarks: Vec<Benchmark>,
        /// Adds a slow-down to this build, to test that the comparison finds it
        #[arg(long)]
        planted: bool,
    },
}

fn main() -> ExitCode {
    let result = match Args::parse().verb {
        Verb::Run { benchmark, times, planted } => {
            benchmark.run(times, planted);
            Ok(true)
        }
        Verb::Compare { base, limit, benchmarks, planted } => {
            compare::run(&base, limit, &benchmarks, planted)
        }
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(2)
        }
    }
}
