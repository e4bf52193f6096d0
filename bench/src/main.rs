//! Benchmarks of the built binary in comparison with other programs, as ratios measured in the same run.
//!
//! The measured program has one core for itself. The clients, the app behind the program and this process
//! share another core. Only the clusters that a row starts with `Cores::All`, and the peers of the rows `mesh`
//! and `query`, use both. Every answer is checked. A throughput is INVALID unless the program used up its core, and a
//! program that is not installed is SKIPPED.

mod app;
mod args;
mod datagrams;
mod dns_client;
mod figure;
mod host;
mod http;
mod idle_client;
mod line;
mod load;
mod network;
mod process;
mod program;
mod report;
mod rounds;
mod row;
mod servers;
mod svg;
mod tls;

use std::process::ExitCode;

use anyhow::Context as _;
pub(crate) use args::{Args, LOAD_CORE, PROXY_CORE};
use clap::Parser;
use host::Host;
use row::{ROWS, Row};

#[derive(Debug, Parser)]
#[command(about = "Benchmarks Skein and comparable programs", after_help = row::help())]
#[command(mut_arg("peers", |peers| peers.value_parser(program::find_peer)))]
struct CommandLine {
    /// Rows to run; all of them by default
    #[arg(value_parser = row::find)]
    rows: Vec<&'static Row>,
    #[command(flatten)]
    args: Args,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match run(&CommandLine::parse()).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the rows. Returns whether all of them succeeded.
#[expect(clippy::print_stdout, reason = "the report is this program's output")]
async fn run(CommandLine { rows, args }: &CommandLine) -> anyhow::Result<bool> {
    if let Some(address) = args.serve {
        let _app = app::App::at(address).await?;
        std::future::pending::<()>().await;
    }
    if let Some(directory) = &args.serve_with_faults {
        row::serve_with_faults(directory).await?;
    }
    let host = Host::read()?;
    println!("{host}");
    process::pin_self(LOAD_CORE)?;
    process::allow_all_files()?;
    let rows = if rows.is_empty() { ROWS.iter().collect() } else { rows.clone() };
    let mut reports = Vec::new();
    let mut all_succeeded = true;
    for row in rows {
        match row.run(args).await {
            Ok(measured) => {
                measured.iter().for_each(|report| print!("{report}"));
                reports.extend(measured);
            }
            Err(error) => {
                all_succeeded = false;
                eprintln!("{}: {error:#}", row.name);
            }
        }
    }
    if let Some(path) = &args.json {
        let all = serde_json::json!({ "machine": host, "rows": reports });
        std::fs::write(path, format!("{all:#}\n")).with_context(|| format!("write {}", path.display()))?;
    }
    if let Some(path) = &args.svg {
        let picture = svg::draw(&host, &reports);
        std::fs::write(path, picture).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(all_succeeded)
}
