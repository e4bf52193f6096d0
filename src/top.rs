//! `skein top`: a live view of the cluster in the terminal.
//!
//! `state.rs` holds the view: keys and updates from the cluster change it, and `draw.rs` draws it. The functions here
//! and in `tasks.rs`, `terminal.rs` and `shell.rs` do the I/O.

mod change;
mod cluster;
mod describe;
mod details;
mod draw;
mod feed;
mod help;
mod keys;
mod page;
mod poll;
mod rows;
mod shell;
mod sse;
mod state;
mod table;
mod tasks;
mod terminal;
mod text;

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use self::cluster::Cluster;
use self::feed::Feed;
use self::keys::Outcome;
use self::page::TablePage;
use self::rows::{Scope, TableKind};
use self::state::Top;
use self::tasks::Tasks;
use self::terminal::{Input, Screen};
use super::ctx::Ctx;
use super::out::{self, Table};
use super::printable::single_line;
use super::signals::Signals;

/// The interval at which the tables change.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// How long `--once` waits for the first traffic. It arrives after about a second.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(3);

/// The arguments of `skein top`.
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Prints the tables once and exits, which is the default without a terminal
    #[arg(long)]
    once: bool,
}

pub(crate) async fn run(args: TopArgs, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let (ctx, source) = pin(ctx)?;
    let feed = Feed::open(&ctx.client()?).await?;
    let is_dumb = std::env::var_os("TERM").is_none_or(|term| term.is_empty() || term == "dumb");
    if args.once || ctx.json || is_dumb || !std::io::stdout().is_terminal() {
        return print_once(feed, &ctx).await.map(|()| ExitCode::SUCCESS);
    }
    show(feed, &ctx, source).await
}

/// Chooses the cluster for as long as the program runs. Otherwise, the view could change to another cluster when this
/// one ends. Also returns the name or the address of the cluster.
fn pin(ctx: &Ctx) -> anyhow::Result<(Ctx, String)> {
    if let Some((name, _)) = ctx.chosen_context()? {
        return Ok((Ctx { context: Some(name.clone()), ..ctx.clone() }, name));
    }
    if ctx.cluster.is_none() && ctx.environment.url.is_some() {
        return Ok((ctx.clone(), ctx.target()?.url));
    }
    let name = ctx.testbed()?.name;
    Ok((Ctx { cluster: Some(name.clone()), ..ctx.clone() }, name))
}

async fn print_once(mut feed: Feed, ctx: &Ctx) -> anyhow::Result<()> {
    let mut cluster = Cluster::default();
    cluster.apply(feed.next().await?);
    let traffic = async {
        while !cluster.has_traffic() {
            cluster.apply(feed.next().await?);
        }
        anyhow::Ok(())
    };
    // A timeout is no error: the tables are complete except for the traffic.
    tokio::time::timeout(TRAFFIC_TIMEOUT, traffic).await.unwrap_or(Ok(()))?;
    if ctx.json {
        return out::json(&cluster.json());
    }
    for (index, kind) in TableKind::ALL.into_iter().enumerate() {
        let mut page = TablePage::new(kind, Scope::All);
        page.refresh(&cluster);
        let headings: Vec<&'static str> = kind.columns().iter().map(|column| column.heading).collect();
        let mut table = Table::new(&headings);
        page.rows.into_iter().for_each(|row| table.row(row.cells.into_iter().map(|cell| cell.text)));
        let space = if index == 0 { "" } else { "\n" };
        out::data(&format!("{space}{}", page.title))?;
        table.print()?;
    }
    Ok(())
}

/// Shows the view until the user quits.
async fn show(feed: Feed, ctx: &Ctx, source: String) -> anyhow::Result<ExitCode> {
    // See https://no-color.org.
    let has_colours = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let mut signals = Signals::new()?;
    let mut screen = Screen::open()?;
    let (sender, mut updates) = mpsc::channel(16);
    let mut tasks = Tasks::new(feed, ctx, sender);
    let mut refresh = tokio::time::interval(REFRESH_INTERVAL);
    refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut top = Top::new(source);
    loop {
        screen.terminal.draw(|frame| draw::draw(&mut top, frame, has_colours))?;
        let outcome = tokio::select! {
            end = signals.next() => return Ok(end.into()),
            error = tasks.panicked() => return Err(error),
            input = screen.next() => match input {
                Some(Input::Key(key)) => top.on_key(key),
                Some(Input::Resized) => Outcome::Continue,
                None => Outcome::Quit,
            },
            Some(update) = updates.recv() => {
                top.on_update(update);
                Outcome::Continue
            }
            _ = refresh.tick() => {
                top.refresh();
                Outcome::Continue
            }
        };
        match outcome {
            Outcome::Continue => {}
            Outcome::Quit => return Ok(ExitCode::SUCCESS),
            Outcome::Change(change) => tasks.change(change),
            Outcome::OpenShell(app, machine) => {
                screen.close();
                let mut shell = std::pin::pin!(shell::run(ctx, &app, machine));
                let result = loop {
                    tokio::select! {
                        end = signals.next() => return Ok(end.into()),
                        result = &mut shell => break result,
                        // The API ends an event stream whose client does not read it.
                        Some(update) = updates.recv() => top.on_update(update),
                    }
                };
                screen = Screen::open()?;
                top.message = result.err().map(|error| single_line(&format!("{error:#}")));
            }
        }
        tasks.load(top.subject());
    }
}

#[cfg(test)]
mod tests;
