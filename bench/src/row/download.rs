//! Large bodies without TLS: through a raw TCP service, and across a distance.

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::Args;
use crate::app::{App, BULK, DOWNLOAD, DOWNLOAD_BYTES};
use crate::args::{INSTALLED, PACKAGED};
use crate::load::{Client, sum};
use crate::program::{FAR_APART, RAW_TCP, start_selected};
use crate::report::{Better, Report};
use crate::rounds::{per_cpu_second, rounds};

const STREAMS: usize = 8;

/// The clients and the app use as much processor time as the program, so the result is by the program's time.
pub(super) async fn raw(args: &Args) -> anyhow::Result<Report> {
    let app = App::start().await?;
    let (programs, skipped) = start_selected(RAW_TCP, args, app.address).await?;
    for program in &programs {
        program.ready("/").await?;
    }
    let figures = rounds(args).run(&programs, async |program, time| {
        let bytes = async {
            let end = Instant::now() + time;
            let mut tasks = JoinSet::new();
            for _ in 0..STREAMS {
                tasks.spawn(Client::connect(program.address, BULK).await?.fetch_bulk_until(end));
            }
            sum(tasks).await
        };
        Ok(per_cpu_second(program, bytes).await? / 1e6)
    });
    let settings =
        format!("medians of {} interleaved rounds of {} s, {STREAMS} connections", args.rounds, args.seconds);
    let report = Report::new("raw TCP in bulk", "MB per core and second", Better::Higher, settings);
    Ok(report
        .with(figures.await?, skipped)
        .with_ratios()
        .with_wanted_ratio("nginx", 1.0)
        .with_wanted_ratio("haproxy", 1.0))
}

/// The first download of a new cluster, from its request to its last byte.
pub(super) async fn far(args: &Args) -> anyhow::Result<Report> {
    let app = App::start().await?;
    let (programs, skipped) = start_selected(FAR_APART, args, app.address).await?;
    let mut figures = Vec::new();
    for program in &programs {
        program.ready("/").await?;
        let began = Instant::now();
        Client::connect(program.address, DOWNLOAD).await?.fetch(DOWNLOAD_BYTES).await?;
        figures.push(program.figure(vec![DOWNLOAD_BYTES as f64 / 1e6 / began.elapsed().as_secs_f64()]));
    }
    let settings = format!("{} MiB from a Machine in nrt through the edge in iad", DOWNLOAD_BYTES >> 20);
    let report = Report::new("one download across 150 ms", "MB/s", Better::Higher, settings);
    Ok(report.with(figures, skipped).with_ratios().with_goal(&[INSTALLED, PACKAGED], 40.0))
}
