//! Memory of an idle program.

use std::time::Duration;

use crate::Args;
use crate::app::App;
use crate::args::{INSTALLED, PACKAGED};
use crate::process::Memory;
use crate::program::{ONE_HOP, Running, start_selected};
use crate::report::{Better, Report};

/// The interval between two measurements.
const INTERVAL: Duration = Duration::from_secs(1);
const MAX_MEASUREMENTS: usize = 30;
/// The memory is stable after this number of consecutive changes of at most 1 %.
const STABLE_MEASUREMENTS: usize = 3;

/// Measures one node, or one process of another program, after it has answered one request.
pub(super) async fn idle(args: &Args) -> anyhow::Result<Vec<Report>> {
    let app = App::start().await?;
    let (programs, skipped) = start_selected(ONE_HOP, args, app.address).await?;
    for program in &programs {
        program.ready("/").await?;
    }
    let mut memories = Vec::new();
    for program in &programs {
        memories.push(settled(program).await?);
    }
    let report = |title, part: fn(&Memory) -> u64| {
        let figures =
            programs.iter().zip(&memories).map(|(program, memory)| program.figure(vec![mib(part(memory))]));
        let settings = "once it is settled, after one request".to_owned();
        Report::new(title, "MiB", Better::Lower, settings)
            .with(figures.collect(), skipped.clone())
            .with_ratios()
    };
    let resident = report("resident memory", |memory| memory.rss)
        .with_goal(&[INSTALLED], 31.0)
        .with_goal(&[PACKAGED], 20.0);
    Ok(vec![resident, report("anonymous memory", |memory| memory.anonymous)])
}

/// Waits until the resident memory is stable.
async fn settled(program: &Running) -> anyhow::Result<Memory> {
    let mut last = program.memory()?.rss;
    let mut stable = 0;
    for _ in 0..MAX_MEASUREMENTS {
        tokio::time::sleep(INTERVAL).await;
        let now = program.memory()?.rss;
        stable = if now.abs_diff(last) <= last / 100 { stable + 1 } else { 0 };
        last = now;
        if stable == STABLE_MEASUREMENTS {
            return program.memory();
        }
    }
    anyhow::bail!("the memory of {} does not settle", program.name)
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
