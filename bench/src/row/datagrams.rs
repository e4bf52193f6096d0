//! The cost of a datagram of a UDP service.

use crate::Args;
use crate::datagrams::{Echo, saturate};
use crate::program::{DATAGRAMS, start_selected};
use crate::report::{Better, Report};
use crate::rounds::{per_cpu_second, rounds};

/// Measures how many datagrams with their responses a program forwards per second of processor time.
pub(super) async fn exchange(args: &Args) -> anyhow::Result<Report> {
    let app = Echo::start().await?;
    let (programs, skipped) = start_selected(DATAGRAMS, args, app.address).await?;
    let figures = rounds(args)
        .run(&programs, async |program, time| {
            per_cpu_second(program, saturate(program.address, args.connections, time)).await
        })
        .await?;
    let settings = format!(
        "medians of {} interleaved rounds of {} s; {} clients with 8 datagrams of 100 bytes in flight, 1 core",
        args.rounds, args.seconds, args.connections
    );
    let unit = "datagrams with their responses per second of processor time";
    Ok(Report::new("datagrams", unit, Better::Higher, settings)
        .with(figures, skipped)
        .with_ratios()
        .with_wanted_ratio("nginx", 1.0))
}
