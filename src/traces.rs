//! `skein traces`: lists the recent traces of a testbed.

use std::process::ExitCode;

use anyhow::bail;
use clap::Args;
use clap::builder::PossibleValuesParser;
use skein_api_client::CallError;
use skein_api_types::trace::{TraceFilter, TraceSummary};
use skein_clock as clock;
use skein_model::AppName;
use skein_model::event::TraceKind;
use skein_model::machine::GoDuration;

use super::ctx::Ctx;
use super::out;
use super::telemetry::where_traces_are;

/// The arguments of `skein traces`.
#[derive(Debug, Args)]
pub(crate) struct TracesArgs {
    /// Only traces with spans of this app
    #[arg(short, long)]
    app: Option<AppName>,
    /// Only traces of this kind
    #[arg(short, long, ignore_case = true, value_parser = PossibleValuesParser::new(TraceKind::ALL.map(TraceKind::as_str)))]
    kind: Option<String>,
    /// Only traces with a span that has failed
    #[arg(short, long)]
    errors: bool,
    /// Only traces that took at least this long, such as 500ms or 2s
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    slower_than: Option<u64>,
    /// Also the traces that apps make of their health checks
    #[arg(long)]
    checks: bool,
    /// The number of traces; the newest ones
    #[arg(short = 'n', long, value_name = "N", default_value_t = 20)]
    limit: usize,
}

fn milliseconds(text: &str) -> Result<u64, String> {
    let time = text.trim().to_ascii_lowercase().parse::<GoDuration>();
    time.map(|time| time.0.as_millis() as u64).map_err(|_| "write a time such as 500ms or 2s".to_owned())
}

pub(crate) async fn run(args: TracesArgs, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let filter = TraceFilter {
        app: args.app.map(|app| app.to_string()),
        kind: args.kind.map(|kind| kind.to_ascii_lowercase()),
        failed: args.errors,
        checks: args.checks,
        min_ms: args.slower_than.unwrap_or(0),
        limit: Some(args.limit),
    };
    let client = ctx.client()?;
    let traces = match client.traces(&filter).await {
        Ok(traces) => traces,
        Err(CallError::Refused { status: 404, error, .. }) => bail!(where_traces_are(&client, error).await?),
        Err(error) => return Err(error.into()),
    };
    if ctx.json {
        out::json(&traces)?;
    } else if traces.is_empty() {
        out::note("no such trace has been collected");
    } else {
        let mut table = out::Table::new(&["TRACE", "BEGAN", "TOOK", "KIND", "APP", "WHAT"]);
        traces.iter().for_each(|trace| table.row(row(trace)));
        table.print()?;
    }
    Ok(ExitCode::SUCCESS)
}

fn row(trace: &TraceSummary) -> [String; 6] {
    let began = clock::rfc3339(trace.start_unix_ns / 1_000_000_000 * 1_000);
    let took = match trace.duration_ns as f64 / 1e6 {
        ms if ms < 10.0 => format!("{ms:.1} ms"),
        ms if ms < 10_000.0 => format!("{ms:.0} ms"),
        ms => format!("{:.0} s", ms / 1e3),
    };
    let mark = if trace.failed { " (has errors)" } else { "" };
    [
        trace.trace_id.clone(),
        began.split_once('T').map_or(&*began, |(_, time)| time).to_owned(),
        took,
        trace.kind.clone(),
        trace.app.clone().unwrap_or_else(|| "-".to_owned()),
        format!("{}{mark}", trace.title),
    ]
}
