//! Rounds: each round measures every program in turn, so that other activity on the host affects all of them.
//!
//! The speed of a shared host changes within seconds, so a round consists of many short turns.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use crate::args::Args;
use crate::figure::{Figure, SATURATED};
use crate::load::{Load, closed_loop};
use crate::process;
use crate::program::Running;

/// How long a program is warmed up before its first round.
const WARM_UP: Duration = Duration::from_secs(1);
/// How long a program is measured before the next one.
const TURN: Duration = Duration::from_millis(250);
/// The maximum number of rounds for each valid round that is needed. Disturbed rounds are repeated.
const TRIES: usize = 4;

/// The number of rounds, and the time of each program in a round.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rounds {
    pub(crate) count: usize,
    pub(crate) time: Duration,
}

impl Rounds {
    /// Returns the mean of what `measure` returns for each program in each round.
    pub(crate) async fn run(
        self,
        programs: &[Running],
        mut measure: impl AsyncFnMut(&Running, Duration) -> anyhow::Result<f64>,
    ) -> anyhow::Result<Vec<Figure>> {
        for program in programs {
            measure(program, WARM_UP.min(self.time)).await?;
        }
        let mut values = vec![Vec::new(); programs.len()];
        for _ in 0..self.count {
            for (turns, values) in self.round(programs, &mut measure).await?.iter().zip(&mut values) {
                values.push(mean(turns.iter().copied()));
            }
        }
        let figures = programs.iter().zip(values);
        Ok(figures.map(|(program, values)| program.figure(values)).collect())
    }

    /// Runs one round, and returns the results of the turns of each program.
    pub(crate) async fn round<P, T>(
        self,
        programs: &[P],
        mut measure: impl AsyncFnMut(&P, Duration) -> anyhow::Result<T>,
    ) -> anyhow::Result<Vec<Vec<T>>> {
        let turns = self.time.div_duration_f64(TURN).ceil() as usize;
        in_turn(turns, programs, async |program| measure(program, TURN).await).await
    }

    /// Records the stacks of `program` with perf while `load` saturates the program, for flame graphs.
    pub(crate) async fn profile(self, program: &Running, load: Load, into: &Path) -> anyhow::Result<()> {
        let file = into.join(format!("{}.perf", program.name.replace([',', ' '], "")));
        let mut recording = process::record_stacks(&program.pids, &file)?;
        let result = load.run_closed_loop(self.time).await;
        recording.interrupt()?;
        result.map(drop)
    }

    /// Returns the maximum number of requests per second of each program, and the number of rounds that are
    /// ignored because another process used the core of a program or of the load.
    pub(crate) async fn saturate(
        self,
        programs: &[Running],
        load: impl Fn(&Running) -> Load,
    ) -> anyhow::Result<(Vec<Figure>, usize)> {
        for program in programs {
            load(program).run_closed_loop(WARM_UP.min(self.time)).await?;
        }
        let mut rounds: Vec<Vec<Sample>> = Vec::new();
        while rounds.len() < self.count * TRIES
            && rounds.iter().filter(|round| is_saturated(round)).count() < self.count
        {
            let turn =
                async |program: &Running, time| Sample::measure(program, programs, load(program), time).await;
            rounds.push(self.round(programs, turn).await?.iter().map(|turns| Sample::mean(turns)).collect());
        }
        let tried = rounds.len();
        let rounds = valid_rounds(rounds);
        let disturbed = tried - rounds.len();
        let figures = programs.iter().enumerate().map(|(index, program)| {
            let of = |what: fn(&Sample) -> f64| {
                rounds.iter().filter_map(move |round| Some(what(round.get(index)?)))
            };
            program.figure(of(|s| s.per_second).collect()).with_core_shares(of(|s| s.core_share).collect())
        });
        Ok((figures.collect(), disturbed))
    }
}

/// Measures the programs one after the other, `count` times. Returns the results of each program.
pub(crate) async fn in_turn<P, T>(
    count: usize,
    programs: &[P],
    mut measure: impl AsyncFnMut(&P) -> anyhow::Result<T>,
) -> anyhow::Result<Vec<Vec<T>>> {
    let mut results: Vec<_> = programs.iter().map(|_| Vec::new()).collect();
    for _ in 0..count {
        for (program, results) in programs.iter().zip(&mut results) {
            results.push(measure(program).await?);
        }
    }
    Ok(results)
}

/// Returns what `work` counts, per second of the processor time that `program` uses meanwhile.
pub(crate) async fn per_cpu_second(
    program: &Running,
    work: impl Future<Output = anyhow::Result<u64>>,
) -> anyhow::Result<f64> {
    let before = program.cpu_time()?;
    Ok(work.await? as f64 / program.cpu_time()?.saturating_sub(before).as_secs_f64())
}

fn mean(values: impl ExactSizeIterator<Item = f64>) -> f64 {
    let count = values.len() as f64;
    values.sum::<f64>() / count
}

/// The measurement of one program in one turn or round.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Sample {
    per_second: f64,
    /// The share of its core that the program used.
    core_share: f64,
}

impl Sample {
    fn mean(turns: &[Self]) -> Self {
        Self {
            per_second: mean(turns.iter().map(|turn| turn.per_second)),
            core_share: mean(turns.iter().map(|turn| turn.core_share)),
        }
    }

    /// Measures one of `all` programs. The others are idle on the same core, and their time is not counted.
    async fn measure(program: &Running, all: &[Running], load: Load, time: Duration) -> anyhow::Result<Self> {
        // Two programs of a row can be the same processes.
        let others: BTreeSet<_> =
            all.iter().flat_map(|other| &other.pids).filter(|pid| !program.pids.contains(pid)).collect();
        let time_of_others =
            || others.iter().map(|pid| process::cpu_time(**pid)).sum::<anyhow::Result<Duration>>();
        let clients = load.connect().await?;
        let begin = Instant::now();
        let before = program.cpu_time()?;
        let others_before = time_of_others()?;
        let per_second = closed_loop(clients, time).await?;
        let used = program.cpu_time()?.saturating_sub(before);
        let elapsed = begin.elapsed();
        let available = elapsed.saturating_sub(time_of_others()?.saturating_sub(others_before));
        Ok(Self {
            per_second: per_second * elapsed.div_duration_f64(available),
            core_share: used.div_duration_f64(available),
        })
    }
}

/// Returns whether every program used up its core, so that no other process disturbed the round.
fn is_saturated(round: &[Sample]) -> bool {
    round.iter().all(|sample| sample.core_share >= SATURATED)
}

/// Returns the valid rounds. If there are none, returns all rounds, so that the values are shown as invalid
/// with a reason.
fn valid_rounds(rounds: Vec<Vec<Sample>>) -> Vec<Vec<Sample>> {
    let saturated: Vec<_> = rounds.iter().filter(|round| is_saturated(round)).cloned().collect();
    if saturated.is_empty() { rounds } else { saturated }
}

pub(crate) fn rounds(args: &Args) -> Rounds {
    Rounds { count: args.rounds, time: Duration::from_secs(args.seconds) }
}

pub(crate) fn settings(args: &Args) -> String {
    format!(
        "medians of {} interleaved rounds of {} s, {} keep-alive connections, 100-byte bodies, 1 core",
        args.rounds, args.seconds, args.connections
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn host_that_slows_down_during_a_round_affects_all_programs_alike() {
        let rounds = Rounds { count: 1, time: Duration::from_secs(2) };
        let mut elapsed = Duration::ZERO;
        let speed = async |_: &&str, time| {
            elapsed += time;
            Ok(if elapsed <= rounds.time { 100 } else { 50 })
        };
        let turns = rounds.round(&["skein", "nginx"], speed).await.unwrap();
        assert_eq!(turns, [[100, 100, 100, 100, 50, 50, 50, 50]; 2]);
        assert_eq!(elapsed, rounds.time * 2);
    }

    #[test]
    fn a_round_counts_for_all_programs_or_for_none() {
        let sample = |core_share| Sample { per_second: 1.0, core_share };
        let calm = vec![sample(0.97), sample(0.99)];
        let noisy = vec![sample(0.60), sample(0.99)];
        assert_eq!(valid_rounds(vec![noisy.clone(), calm.clone(), noisy.clone()]), [calm]);
        assert_eq!(valid_rounds(vec![noisy.clone()]), [noisy], "shown as invalid, not hidden");
    }
}
