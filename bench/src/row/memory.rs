//! Memory of an idle program.

use std::time::Duration;

use crate::Args;
use crate::app::App;
use crate::program::{ONE_HOP, Running, start_selected};
use crate::report::{Better, Report, format_value};

/// The interval between two measurements.
const INTERVAL: Duration = Duration::from_secs(1);
const MAX_MEASUREMENTS: usize = 30;
/// The memory is stable after this number of consecutive changes of at most 1 %.
const STABLE_MEASUREMENTS: usize = 3;

/// Measures one node, or one process of another program, after it has answered one request.
pub(super) async fn idle(args: &Args) -> anyhow::Result<Report> {
    let app = App::start().await?;
    let (programs, skipped) = start_selected(ONE_HOP, args, app.address).await?;
    let mut figures = Vec::new();
    let mut resident = Vec::new();
    for program in &programs {
        program.ready("/").await?;
        let pss = stable_pss(program).await?;
        resident.push(format!("{} {} MiB", program.name, format_value(mib(program.memory()?.rss))));
        figures.push(program.figure(vec![mib(pss)]));
    }
    let settings = format!("PSS once it is settled, after one request; resident: {}", resident.join(", "));
    Ok(Report::new("idle memory", "MiB", Better::Lower, settings).with(figures, skipped).with_ratios())
}

/// Waits until the PSS is stable and returns it in bytes.
async fn stable_pss(program: &Running) -> anyhow::Result<u64> {
    let (mut last, mut stable) = (program.memory()?.pss, 0);
    for _ in 0..MAX_MEASUREMENTS {
        tokio::time::sleep(INTERVAL).await;
        let now = program.memory()?.pss;
        stable = if now.abs_diff(last) <= last / 100 { stable + 1 } else { 0 };
        last = now;
        if stable == STABLE_MEASUREMENTS {
            return Ok(now);
        }
    }
    anyhow::bail!("the memory of {} does not settle", program.name)
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
