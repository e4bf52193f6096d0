//! The maximum throughput of a program, and its response times at half of it.

use std::net::SocketAddr;
use std::time::Duration;

use crate::app::{App, CACHED, REPLAYED};
use crate::args::PACKAGED;
use crate::load::{Load, Times};
use crate::program::{ONE_HOP, Program, REPLAYS, Running, TWO_HOPS};
use crate::report::{Better, Report};
use crate::rounds::{rounds, settings};
use crate::{Args, program};

const PER_SECOND: &str = "requests/s";

/// One hop: client, proxy, app.
pub(super) async fn hop(args: &Args) -> anyhow::Result<Report> {
    Ok(saturate(args, "one hop", &[ONE_HOP, program::GO_PROXIES].concat())
        .await?
        .with_wanted_ratio("nginx", 1.0)
        .with_wanted_ratio("haproxy", 1.0)
        .with_wanted_ratio_of(PACKAGED, "nginx", 1.25)
        .with_wanted_ratio_of(PACKAGED, "haproxy", 1.25)
        .with_wanted_ratio("nginx, few headers", 0.9))
}

/// Two hops: client, edge, another node, app. Both nodes use the same core.
pub(super) async fn two_hops(args: &Args) -> anyhow::Result<Report> {
    Ok(saturate(args, "two hops", TWO_HOPS)
        .await?
        .with_wanted_ratio("nginx twice, plain", 1.0)
        .with_wanted_ratio_of(PACKAGED, "nginx twice, plain", 1.2))
}

/// The app answers with `fly-replay` to the other region.
pub(super) async fn replay(args: &Args) -> anyhow::Result<Report> {
    Ok(saturate(args, "a replayed request", REPLAYS).await?.with_wanted_ratio(TWO_HOPS_NAME, 0.75))
}

/// The edge has cached the app's replay. This should cost as much as two hops through the same processes.
pub(super) async fn cached(args: &Args) -> anyhow::Result<Report> {
    let mut started = start_programs(args, program::CACHED_REPLAYS).await?;
    let two_hops =
        started.1.iter().map(program::skein::cordon_nearest).collect::<anyhow::Result<Vec<_>>>()?;
    started.1.extend(two_hops);
    Ok(compare(args, "a cached replay", started).await?.with_wanted_ratio(TWO_HOPS_NAME, 0.95))
}

/// Requests to a Machine with its own network namespace should cost no more than without.
pub(super) async fn isolation(args: &Args) -> anyhow::Result<Report> {
    Ok(saturate(args, "a Machine's isolation", program::ISOLATION)
        .await?
        .with_wanted_ratio("skein, portable", 0.95))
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

pub(super) async fn latency(args: &Args) -> anyhow::Result<Vec<Report>> {
    let [median, tail, far_tail] = response_times(args, ONE_HOP, ["p50", "p99", "p99.9"]).await?;
    Ok(vec![median, tail.with_wanted_ratio("nginx", 1.2), far_tail])
}

/// The collector shares the core of the clients, so the times include its work.
pub(super) async fn tracing(args: &Args) -> anyhow::Result<Vec<Report>> {
    let mut reports = vec![saturate(args, "one hop with traces", program::TRACING).await?];
    let titles = ["p50 with traces", "p99 with traces", "p99.9 with traces"];
    reports.extend(response_times(args, program::TRACING, titles).await?);
    Ok(reports)
}

/// Sends requests in an open loop, to all programs at half of the maximum throughput of the slowest one. Returns
/// the 50th, 99th and 99.9th percentile.
async fn response_times(
    args: &Args,
    programs: &[Program],
    titles: [&'static str; 3],
) -> anyhow::Result<[Report; 3]> {
    let (_app, programs, skipped) = start_programs(args, programs).await?;
    let mut rate = f64::INFINITY;
    for program in &programs {
        let load = load(args, program.address, "/");
        load.run_closed_loop(Duration::from_secs(1)).await?;
        rate = rate.min(load.run_closed_loop(Duration::from_secs(1)).await? / 2.0);
    }
    let mut times = vec![Vec::new(); programs.len()];
    for _ in 0..args.rounds {
        let turn =
            async |program: &Running, time| load(args, program.address, "/").run_open_loop(rate, time).await;
        for (turns, times) in rounds(args).round(&programs, turn).await?.into_iter().zip(&mut times) {
            times.push(turns.into_iter().sum::<Times>());
        }
    }
    let report = |title, quantile| {
        let figures = programs.iter().zip(&times).map(|(program, rounds)| {
            program.figure(rounds.iter().map(|times| times.value_at_quantile(quantile) as f64).collect())
        });
        let settings = format!("open loop at {rate:.0} requests/s; {}", settings(args));
        Report::new(title, "µs", Better::Lower, settings)
            .with(figures.collect(), skipped.clone())
            .with_ratios()
    };
    Ok([report(titles[0], 0.5), report(titles[1], 0.99), report(titles[2], 0.999)])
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
