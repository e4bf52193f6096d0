//! Pages and downloads across long paths that lose or reorder packets, and across policers and shallow queues,
//! beside nginx over the kernel's TCP.
//!
//! The path is the limit here and not the processor, so all programs run at the same time, each on paths of its own.
//! Only shallow queues are measured one at a time: a wait for the processor ends in a burst that overflows them.

mod clients;
mod rig;

use std::thread::ScopedJoinHandle;
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::sleep;

use self::clients::{REQUESTS_PER_SECOND, Times, download, requests};
use self::rig::{APP, PROXY, Proxy, Rig};
use crate::app::{BODY, PAGE, PAGE_BYTES};
use crate::args::{INSTALLED, PACKAGED};
use crate::figure::Figure;
use crate::line::{Bottleneck, MBIT, Shape};
use crate::program::version;
use crate::report::{Better, Report};
use crate::{Args, process};

const ROUND_TRIPS_MS: [u64; 2] = [80, 150];
/// The percentages of lost and of reordered packets.
const FAULTS: [(f64, f64); 5] = [(0.0, 0.0), (0.1, 0.0), (1.0, 0.0), (3.0, 0.0), (0.0, 1.0)];
/// The round trips of the paths with a policer or a shallow queue.
const SHALLOW_ROUND_TRIPS_MS: [u64; 3] = [2, 20, 80];
/// By how many points the loss beside TCP may exceed that of two TCP connections there.
const EXTRA_LOSS_PERCENT: f64 = 8.0;
/// Limits the time for the paths that are measured one at a time.
const MOST_ROUNDS_ALONE: usize = 3;
const CUBIC: &str = "nginx, CUBIC";
const OURS: &[&str] = &[INSTALLED, PACKAGED];

struct MeasuredProxy {
    name: &'static str,
    version: String,
    proxy: Proxy,
}

/// One round of one program on one path.
struct Round {
    pages: Times,
    /// These wait at the edge while acknowledgements are overdue.
    posts: Times,
    download_mbit: f64,
    download_loss_percent: f64,
    /// Beside the download.
    small: Times,
    /// The share of the path for a TCP connection that joins a download. Only measured on a clean path.
    rival_percent: f64,
    /// The lost packets of both.
    shared_loss_percent: f64,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<Vec<Report>> {
    let contenders = contenders(args)?;
    let long = ROUND_TRIPS_MS.map(Duration::from_millis).map(|rtt| {
        FAULTS.map(|(loss_percent, reorder_percent)| Shape {
            rtt,
            loss_percent,
            reorder_percent,
            ..Shape::default()
        })
    });
    let shallow = |bottleneck| {
        SHALLOW_ROUND_TRIPS_MS.map(Duration::from_millis).map(|rtt| Shape {
            rtt,
            bottleneck,
            ..Shape::default()
        })
    };
    let mut all = measure_lines(long, &contenders, args)?;
    all.extend(measure_lines(shallow(Bottleneck::Policer).map(|shape| [shape]), &contenders, args)?);
    let args = Args { rounds: args.rounds.min(MOST_ROUNDS_ALONE), ..args.clone() };
    for shape in shallow(Bottleneck::ShallowQueue) {
        all.extend(measure_alone(shape, &contenders, &args)?);
    }
    Ok(all)
}

/// Measures one program after the other.
fn measure_alone(shape: Shape, contenders: &[MeasuredProxy], args: &Args) -> anyhow::Result<Vec<Report>> {
    let mut results = Vec::new();
    for MeasuredProxy { proxy, .. } in contenders {
        results.extend(std::thread::scope(|scope| join(scope.spawn(|| measure(proxy, &[shape], args))))?);
    }
    let rounds: Vec<_> = contenders.iter().zip(results.iter().map(Vec::as_slice)).collect();
    Ok(reports(shape, &rounds, args))
}

fn join<T>(thread: ScopedJoinHandle<'_, anyhow::Result<T>>) -> anyhow::Result<T> {
    thread.join().ok().context("a measurement has panicked")?
}

/// Measures all lines at once, and the shapes of each in turn.
fn measure_lines<const LINES: usize, const SHAPES: usize>(
    lines: [[Shape; SHAPES]; LINES],
    contenders: &[MeasuredProxy],
    args: &Args,
) -> anyhow::Result<Vec<Report>> {
    std::thread::scope(|scope| {
        let lines = lines.map(|shapes| {
            let threads: Vec<_> = contenders
                .iter()
                .map(|contender| scope.spawn(move || measure(&contender.proxy, &shapes, args)))
                .collect();
            (shapes, threads)
        });
        let mut all = Vec::new();
        for (shapes, threads) in lines {
            let results = threads.into_iter().map(join).collect::<anyhow::Result<Vec<_>>>()?;
            for (index, shape) in shapes.into_iter().enumerate() {
                let rounds: Vec<_> =
                    contenders.iter().zip(results.iter().map(|by_shape| &by_shape[index][..])).collect();
                all.extend(reports(shape, &rounds, args));
            }
        }
        Ok(all)
    })
}

fn contenders(args: &Args) -> anyhow::Result<Vec<MeasuredProxy>> {
    let mut all = Vec::new();
    for (name, Args { skein, .. }) in args.builds() {
        let version = version(&skein.to_string_lossy(), "--version")
            .with_context(|| format!("run {}", skein.display()))?;
        all.push(MeasuredProxy { name, version, proxy: Proxy::Skein(skein) });
    }
    if args.peers.as_ref().is_none_or(|peers| peers.iter().any(|peer| peer == "nginx")) {
        let version = version("nginx", "-v").context("nginx is not installed")?;
        for (name, congestion) in [(CUBIC, "cubic"), ("nginx, BBR", "bbr")] {
            all.push(MeasuredProxy { name, version: version.clone(), proxy: Proxy::Nginx(congestion) });
        }
    }
    Ok(all)
}

/// Congestion control needs longer to settle than the other rows.
fn time(args: &Args) -> Duration {
    Duration::from_secs(args.seconds * 3)
}

/// Returns the rounds for each shape. Takes the thread for itself.
fn measure(proxy: &Proxy, shapes: &[Shape], args: &Args) -> anyhow::Result<Vec<Vec<Round>>> {
    process::use_both_cores()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let rig = Rig::start(proxy).await?;
        let mut by_shape = Vec::new();
        for shape in shapes {
            rig.line.set(*shape);
            let mut rounds = Vec::new();
            for _ in 0..args.rounds {
                rounds.push(round(&rig, *shape, time(args)).await.with_context(|| shape.to_string())?);
            }
            by_shape.push(rounds);
        }
        Ok(by_shape)
    })
}

async fn round(rig: &Rig, shape: Shape, time: Duration) -> anyhow::Result<Round> {
    let posts = requests(PROXY, "POST", "/", BODY.len(), time).await;
    let pages = requests(PROXY, "GET", PAGE, PAGE_BYTES, time).await;
    rig.line.take_loss();
    let (download_mbit, small) =
        tokio::join!(download(PROXY, time), requests(PROXY, "GET", "/", BODY.len(), time));
    let download_loss_percent = rig.line.take_loss();
    let mut rival_percent = f64::NAN;
    if shape.is_clean() {
        let rival = async {
            sleep(time / 4).await;
            download(APP, time * 2).await
        };
        rival_percent = 100.0 * tokio::try_join!(rival, download(PROXY, time * 9 / 4))?.0 / MBIT;
    }
    let shared_loss_percent = rig.line.take_loss();
    Ok(Round {
        pages,
        posts,
        download_mbit: download_mbit?,
        download_loss_percent,
        small,
        rival_percent,
        shared_loss_percent,
    })
}

fn reports(shape: Shape, rounds: &[(&MeasuredProxy, &[Round])], args: &Args) -> Vec<Report> {
    let command = format!("{MBIT} Mbit/s, {REQUESTS_PER_SECOND} requests a second");
    let report = |title, unit, better, value: fn(&Round) -> f64| {
        let figures = rounds.iter().map(|(of, rounds)| {
            Figure::new(of.name, &of.version, &command, rounds.iter().map(value).collect())
        });
        let settings = format!("{shape}; medians of {} rounds of {:?}", args.rounds, time(args));
        Report::new(title, unit, better, settings).with(figures.collect(), vec![])
    };
    let times = |title, value, wanted| {
        report(title, "ms", Better::Lower, value).with_ratios().with_wanted_ratio(CUBIC, wanted)
    };
    // A median would hide the failures of a single round.
    let failures = rounds.iter().map(|(of, rounds)| {
        let sum = rounds.iter().map(|round| round.pages.failed as f64).sum();
        Figure::new(of.name, &of.version, &command, vec![sum])
    });
    let failed =
        Report::new("pages of 30 kB that fail", "pages", Better::Lower, format!("{shape}; in all rounds"))
            .with(failures.collect(), vec![])
            .with_goal(OURS, 0.0);
    let download =
        report("one download", "Mbit/s", Better::Higher, |round| round.download_mbit).with_ratios();
    let rival = || {
        report("a TCP connection that joins it", "% of the path", Better::Higher, |round| round.rival_percent)
    };
    if shape.bottleneck != Bottleneck::Queue {
        let mut loss =
            report("the lost packets of both", "%", Better::Lower, |round| round.shared_loss_percent);
        if let Some(of_tcp) =
            loss.figures.iter().find(|figure| figure.program == CUBIC).map(|figure| figure.quantile(0.5))
        {
            loss = loss.with_goal(OURS, of_tcp + EXTRA_LOSS_PERCENT);
        }
        return vec![failed, download, rival().with_goal(OURS, 10.0), loss];
    }
    let is_lossy = shape.loss_percent >= 1.0;
    let mut all = vec![
        failed,
        times("pages of 30 kB, median", |round| round.pages.median_ms, if is_lossy { 1.0 } else { 1.1 }),
        times("pages of 30 kB, p99", |round| round.pages.p99_ms, 1.1),
        times("POSTs, median", |round| round.posts.median_ms, 1.1),
        times("POSTs, p99", |round| round.posts.p99_ms, 1.1),
        download.with_wanted_ratio(CUBIC, if is_lossy { 5.0 } else { 0.9 }),
        times("small requests beside it, median", |round| round.small.median_ms, 1.1),
    ];
    if shape.is_clean() {
        all.extend([
            report("its lost packets", "%", Better::Lower, |round| round.download_loss_percent)
                .with_goal(OURS, 5.0),
            rival().with_goal(OURS, 25.0),
        ]);
    }
    all
}
