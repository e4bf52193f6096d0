//! Requests that fail while the nearer of two servers has a fault, beside HAProxy and nginx.
//!
//! The processor is not the limit here, so all programs run at the same time, each on three servers of its own.

mod app;
mod clients;
mod rig;

use std::time::Duration;

use anyhow::Context as _;
use tokio::time::{Instant, sleep_until};

pub(crate) use self::app::serve as serve_with_faults;
use self::clients::Tally;
use self::rig::{CHECK_INTERVAL, Fault, Proxy, Rig, Timeouts};
use crate::args::{INSTALLED, PACKAGED};
use crate::figure::Figure;
use crate::program::version;
use crate::report::{Better, Report};
use crate::{Args, process};

const FAULTS: [Fault; 4] = [Fault::Crash, Fault::Hang, Fault::Errors, Fault::Silence];
const FAULT_TIME: Duration = Duration::from_secs(20);
/// Longer than nginx leaves a server out.
const RECOVERY_TIME: Duration = Duration::from_secs(13);
/// A fault begins this long after a probe, which is nearly the worst time for a check.
const AFTER_PROBE: Duration = Duration::from_millis(200);
const RETURN_GOAL_SECONDS: f64 = 3.0;
const OURS: &[&str] = &[INSTALLED, PACKAGED];

#[derive(Clone, Copy)]
struct Traffic {
    per_second: u32,
    /// How often each fault occurs. It meets a GET and a POST first in turn.
    repeats: u32,
    /// By how many failed requests a program may be behind by chance.
    chance: f64,
}

const TRAFFIC: [Traffic; 2] = [
    Traffic { per_second: 1, repeats: 2, chance: 0.0 },
    Traffic { per_second: 100, repeats: 1, chance: 2.0 },
];

struct Contender {
    name: &'static str,
    version: String,
    proxy: Proxy,
}

pub(super) fn run(args: &Args) -> anyhow::Result<Vec<Report>> {
    let contenders = contenders(args)?;
    let mut all = Vec::new();
    for traffic in TRAFFIC {
        let results: anyhow::Result<Vec<_>> = std::thread::scope(|scope| {
            let threads = Vec::from_iter(contenders.iter().map(|contender| {
                scope.spawn(move || measure(&contender.proxy, traffic).context(contender.name))
            }));
            threads
                .into_iter()
                .map(|thread| thread.join().ok().context("a measurement has panicked")?)
                .collect()
        });
        let results = results?;
        for (index, fault) in FAULTS.into_iter().enumerate() {
            let tallies =
                Vec::from_iter(contenders.iter().zip(results.iter().map(|by_fault| by_fault[index])));
            all.extend(reports(fault, traffic, &tallies));
        }
    }
    Ok(all)
}

fn contenders(args: &Args) -> anyhow::Result<Vec<Contender>> {
    let mut all = Vec::new();
    for (name, Args { skein, .. }) in args.builds() {
        let version = version(&skein.to_string_lossy(), "--version")
            .with_context(|| format!("run {}", skein.display()))?;
        all.push(Contender { name, version, proxy: Proxy::Skein(skein) });
    }
    for (program, name, proxy) in [
        ("haproxy", "haproxy", Proxy::Haproxy(Timeouts::USUAL)),
        ("haproxy", "haproxy, tight", Proxy::Haproxy(Timeouts::TIGHT)),
        ("nginx", "nginx", Proxy::Nginx(Timeouts::USUAL)),
        ("nginx", "nginx, tight", Proxy::Nginx(Timeouts::TIGHT)),
    ] {
        if args.peers.as_ref().is_none_or(|peers| peers.iter().any(|peer| peer.eq_ignore_ascii_case(program)))
        {
            let version = version(program, "-v").with_context(|| format!("{program} is not installed"))?;
            all.push(Contender { name, version, proxy });
        }
    }
    Ok(all)
}

/// Returns a tally for each fault. Takes the thread for itself.
fn measure(proxy: &Proxy, traffic: Traffic) -> anyhow::Result<Vec<Tally>> {
    process::use_both_cores()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut rig = Rig::start(proxy).await?;
        let mut tallies = vec![Tally::default(); FAULTS.len()];
        for (fault, tally) in FAULTS.into_iter().zip(&mut tallies) {
            for repeat in 0..traffic.repeats {
                clients::warm_up().await?;
                rig.until_probed().await?;

                // The fault begins half-way between two requests.
                let gap = Duration::from_secs(1) / traffic.per_second;
                let from = Instant::now() + CHECK_INTERVAL + AFTER_PROBE;
                let period = from - CHECK_INTERVAL + gap / 2..from + FAULT_TIME + RECOVERY_TIME;
                let faulting = async {
                    sleep_until(from).await;
                    rig.set(fault, true)?;
                    let began = Instant::now();
                    sleep_until(from + FAULT_TIME).await;
                    rig.set(fault, false)?;
                    anyhow::Ok(began..Instant::now())
                };
                let (exchanges, faulty) = tokio::join!(clients::send(period, gap, repeat % 2 == 1), faulting);
                tally.add(&exchanges, &faulty?, rig.take_repeated_posts()?);
            }
        }
        Ok(tallies)
    })
}

fn reports(fault: Fault, traffic: Traffic, tallies: &[(&Contender, Tally)]) -> [Report; 4] {
    let Traffic { per_second, repeats, chance } = traffic;
    let report = |title, unit, value: fn(&Tally) -> f64| {
        let settings = format!("{fault}, {repeats} × {} s, {per_second} requests/s", FAULT_TIME.as_secs());
        let figures = tallies
            .iter()
            .map(|(of, tally)| Figure::new(of.name, &of.version, "on three servers", vec![value(tally)]));
        Report::new(title, unit, Better::Lower, settings).with(figures.collect(), Vec::new())
    };

    let mut failed = report("Failover: failed requests", "requests", |tally| tally.failed as f64);
    let peers = tallies.iter().filter(|(of, _)| !matches!(of.proxy, Proxy::Skein(_)));
    if let Some(best) = peers.map(|(_, tally)| tally.failed).min() {
        failed = failed.with_goal(OURS, best as f64 + chance);
    }
    [
        failed,
        report("Failover: GETs without an app's answer", "requests", |tally| tally.lost_gets as f64)
            .with_goal(OURS, 0.0),
        report("Failover: POSTs that ran twice", "requests", |tally| tally.repeated_posts as f64)
            .with_goal(OURS, 0.0),
        report("Failover: return of the traffic", "s", |tally| tally.return_time.as_secs_f64())
            .with_goal(OURS, RETURN_GOAL_SECONDS),
    ]
}
