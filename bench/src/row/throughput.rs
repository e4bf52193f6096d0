//! The maximum throughput of a program, and its response times at half of it.

use std::net::SocketAddr;
use std::time::Duration;

use crate::app::{App, CACHED, REPLAYED};
use crate::load::Load;
use crate::program::{ONE_HOP, Program, REPLAYS, Running, TWO_HOPS};
use crate::report::{Better, Report};
use crate::rounds::{rounds, settings};
use crate::{Args, program};

const PER_SECOND: &str = "requests/s";

/// One hop: client, proxy, app.
pub(super) async fn hop(args: &Args) -> anyhow::Result<Report> {
    Ok(saturate(args, "one hop", ONE_HOP)
        .await?
        .with_minimum_ratio("nginx", 0.8)
        .with_minimum_ratio("haproxy", 0.8))
}

/// Two hops: client, edge, another node, app. Both nodes use the same core.
pub(super) async fn two_hops(args: &Args) -> anyhow::Result<Report> {
    Ok(saturate(args, "two hops", TWO_HOPS).await?.with_minimum_ratio("skein, one hop", 0.5))
}

/// The app answers with `fly-replay` to the other region. This should cost at most twice as much as two hops.
pub(super) async fn replay(args: &Args) -> anyhow::Result<Report> {
    Ok(saturate(args, "a replayed request", REPLAYS).await?.with_minimum_ratio(TWO_HOPS_NAME, 0.5))
}

/// The edge has cached the app's replay. This should cost as much as two hops through the same processes.
pub(super) async fn cached(args: &Args) -> anyhow::Result<Report> {
    let mut started = start_programs(args, program::CACHED_REPLAYS).await?;
    let two_hops =
        started.1.iter().map(program::skein::cordon_nearest).collect::<anyhow::Result<Vec<_>>>()?;
    started.1.extend(two_hops);
    Ok(compare(args, "a cached replay", started).await?.with_minimum_ratio(TWO_HOPS_NAME, 0.95))
}

/// Requests to a Machine with its own network namespace should cost no more than without.
pub(super) async fn isolation(args: &Args) -> anyhow::Result<Report> {
    Ok(saturate(args, "a Machine's isolation", program::ISOLATION)
        .await?
        .with_minimum_ratio("skein, portable", 0.95))
}

const TWO_HOPS_NAME: &str = "skein, two hops";

async fn saturate(args: &Args, title: &'static str, programs: &[Program]) -> anyhow::Result<Report> {
    compare(args, title, start_programs(args, programs).await?).await
}

async fn compare(
    args: &Args,
    title: &'static str,
    (_app, programs, skipped): StartedPrograms,
) -> anyhow::Result<Report> {
    let (figures, disturbed) =
        rounds(args).saturate(&programs, |program| load(args, program.address, path(program))).await?;
    if let (Some(into), Some(program)) = (&args.profile, programs.first()) {
        rounds(args).profile(program, load(args, program.address, path(program)), into).await?;
    }
    let settings = format!("{}; {disturbed} further rounds were disturbed and do not count", settings(args));
    Ok(Report::new(title, PER_SECOND, Better::Higher, settings).with(figures, skipped).with_ratios())
}

/// Sends requests in an open loop at half of each program's maximum throughput.
pub(super) async fn latency(args: &Args) -> anyhow::Result<Report> {
    let (_app, programs, skipped) = start_programs(args, ONE_HOP).await?;
    let mut half_rates = Vec::new();
    for program in &programs {
        let load = load(args, program.address, "/");
        load.run_closed_loop(Duration::from_secs(1)).await?;
        half_rates
            .push(load.run_closed_loop(Duration::from_secs(args.seconds.min(3))).await?.per_second() / 2.0);
    }
    let figures = rounds(args).run(&programs, async |program, time| {
        let index = programs.iter().position(|other| other.name == program.name).unwrap_or_default();
        let answers = load(args, program.address, "/").run_open_loop(half_rates[index], time).await?;
        Ok(answers.times.value_at_quantile(0.99) as f64)
    });
    let rates =
        programs.iter().zip(&half_rates).map(|(program, rate)| format!("{} {rate:.0}/s", program.name));
    let rates = rates.collect::<Vec<_>>().join(", ");
    let settings = format!("open loop at half of each one's saturation: {rates}; {}", settings(args));
    Ok(Report::new("p99 at half of saturation", "µs", Better::Lower, settings)
        .with(figures.await?, skipped)
        .with_ratios())
}

/// The app, the programs in front of it, and the missing programs with the reason.
type StartedPrograms = (App, Vec<Running>, Vec<(String, String)>);

async fn start_programs(args: &Args, programs: &[Program]) -> anyhow::Result<StartedPrograms> {
    let app = App::start().await?;
    let (programs, skipped) = program::start_selected(programs, args, app.address).await?;
    for program in &programs {
        program.ready(path(program)).await?;
    }
    Ok((app, programs, skipped))
}

fn path(program: &Running) -> &'static str {
    match program.name.rsplit_once(", ") {
        Some((_, "replay")) => REPLAYED,
        Some((_, "cached")) => CACHED,
        _ => "/",
    }
}

fn load(args: &Args, address: SocketAddr, path: &'static str) -> Load {
    Load { address, path, connections: args.connections }
}
