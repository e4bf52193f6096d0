//! Compares the instruction counts of two builds.

use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use clap::ValueEnum as _;

use crate::benchmark::Benchmark;

/// Compares the given benchmarks, or all if none is given. Returns whether none needs more than `limit` percent more
/// instructions than before.
///
/// # Errors
/// valgrind or one of the builds cannot be run.
#[expect(clippy::print_stdout, reason = "the table is this program's output")]
pub(crate) fn run(base: &Path, limit: f64, benchmarks: &[Benchmark], planted: bool) -> anyhow::Result<bool> {
    let own = std::env::current_exe().context("find this binary")?;
    let benchmarks = if benchmarks.is_empty() { Benchmark::value_variants() } else { benchmarks };
    let mut within_limit = true;
    println!("{:<10} {:>14} {:>14} {:>8}", "", "before", "now", "ratio");
    for benchmark in benchmarks {
        let name = benchmark.name();
        let now = instructions_per_run(&own, *benchmark, planted)?;
        let Some(before) =
            has_benchmark(base, &name)?.then(|| instructions_per_run(base, *benchmark, false)).transpose()?
        else {
            println!("{name:<10} {:>14} {now:>14.0} {:>8}", "-", "new");
            continue;
        };
        let verdict = Verdict::of(before, now, limit);
        println!("{name:<10} {before:>14.0} {now:>14.0} {:>8.3}{}", now / before, verdict.label());
        within_limit &= verdict != Verdict::MoreExpensive;
    }
    println!("instructions each, by valgrind's callgrind; more than {limit} % above fails");
    Ok(within_limit)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Same,
    Cheaper,
    MoreExpensive,
}

impl Verdict {
    fn of(before: f64, now: f64, limit: f64) -> Self {
        let growth = (now / before - 1.0) * 100.0;
        match growth {
            growth if growth > limit => Self::MoreExpensive,
            growth if growth < -limit => Self::Cheaper,
            _ => Self::Same,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Same => "",
            Self::Cheaper => "  cheaper",
            Self::MoreExpensive => "  DEARER",
        }
    }
}

fn has_benchmark(program: &Path, name: &str) -> anyhow::Result<bool> {
    let output = Command::new(program).args(["run", name, "1"]).output();
    Ok(output.with_context(|| format!("run {}", program.display()))?.status.success())
}

fn instructions_per_run(program: &Path, benchmark: Benchmark, planted: bool) -> anyhow::Result<f64> {
    let few = benchmark.repetitions();
    let many = benchmark.repetitions() * 3;
    let less = count(program, &benchmark.name(), few, planted)?;
    let more = count(program, &benchmark.name(), many, planted)?;
    Ok(more.saturating_sub(less) as f64 / (many - few) as f64)
}

fn count(program: &Path, benchmark: &str, times: u64, planted: bool) -> anyhow::Result<u64> {
    let mut command = Command::new("valgrind");
    command.args(["--tool=callgrind", "--callgrind-out-file=/dev/null"]).arg(program);
    command.args(["run", benchmark, &times.to_string()]).args(planted.then_some("--planted"));
    let output = command.output().context("run valgrind (Debian package valgrind)")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{benchmark} failed under valgrind:\n{stderr}");
    parse_total(&stderr).with_context(|| format!("valgrind counted nothing:\n{stderr}"))
}

fn parse_total(output: &str) -> Option<u64> {
    output.lines().find_map(|line| line.split_once("Collected :")?.1.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_is_parsed_from_the_output_of_callgrind() {
        let output = "==7== Events    : Ir\n==7== Collected : 251234\n==7==\n";
        assert_eq!(parse_total(output), Some(251_234));
        assert_eq!(parse_total("==7== error"), None);
    }

    #[test]
    fn growth_beyond_the_limit_is_a_regression() {
        assert_eq!(Verdict::of(100.0, 104.9, 5.0), Verdict::Same);
        assert_eq!(Verdict::of(100.0, 105.2, 5.0), Verdict::MoreExpensive);
        assert_eq!(Verdict::of(100.0, 94.0, 5.0), Verdict::Cheaper);
    }
}
