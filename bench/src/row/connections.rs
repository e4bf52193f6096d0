//! Memory of idle connections.

use std::time::Duration;

use tokio::time::Instant;

use crate::Args;
use crate::app::App;
use crate::args::{INSTALLED, PACKAGED};
use crate::idle_client::{IdleClient, Protocol};
use crate::program::{ONE_HOP, Running, START_TIMEOUT, TLS, start_selected};
use crate::report::{Better, Report};

/// The requests that fill what a program has only once, such as the records for `skein explain`.
const WARM_UP: usize = 5_000;

pub(super) async fn idle(args: &Args) -> anyhow::Result<Vec<Report>> {
    let limit = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE)?.0;
    anyhow::ensure!(
        limit > args.idle as u64 + 500,
        "{limit} open files are too few; see `ulimit -Hn` and --idle"
    );
    // The others take longer to open, and a WebSocket has two connections.
    let fewer = args.idle.div_ceil(4);
    Ok(vec![
        measure(args, "idle connections", Protocol::Plain, args.idle)
            .await?
            .with_goal(&[INSTALLED, PACKAGED], 2.5),
        measure(args, "idle TLS connections", Protocol::Tls, fewer)
            .await?
            .with_goal(&[INSTALLED, PACKAGED], 10.0),
        measure(args, "idle HTTP/2 connections", Protocol::Http2, fewer)
            .await?
            .with_goal(&[INSTALLED, PACKAGED], 20.0),
        measure(args, "idle WebSockets", Protocol::WebSocket, fewer).await?,
    ])
}

async fn measure(
    args: &Args,
    title: &'static str,
    protocol: Protocol,
    count: usize,
) -> anyhow::Result<Report> {
    let app = App::start().await?;
    let has_tls = matches!(protocol, Protocol::Tls | Protocol::Http2);
    let (programs, skipped) = start_selected(if has_tls { TLS } else { ONE_HOP }, args, app.address).await?;
    let mut figures = Vec::new();
    for program in &programs {
        let end = Instant::now() + START_TIMEOUT;
        while let Err(error) = open(program, protocol).await {
            anyhow::ensure!(Instant::now() < end, "{} does not answer as it should: {error:#}", program.name);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let mut first = open(program, protocol).await?;
        for _ in 0..WARM_UP {
            first.exchange().await?;
        }
        drop(first);
        let before = program.memory()?.anonymous;
        let mut clients = Vec::new();
        for _ in 0..count {
            clients.push(open(program, protocol).await?);
        }
        let each = program.memory()?.anonymous.saturating_sub(before) as f64 / count as f64;
        // Fails if the program has closed a connection, because its memory would not be in the figure.
        for client in &mut clients {
            client.exchange().await?;
        }
        figures.push(program.figure(vec![each / 1024.0]));
    }
    let settings =
        format!("anonymous memory of {count} connections that were used once, without what the kernel holds");
    Ok(Report::new(title, "KiB each", Better::Lower, settings).with(figures, skipped).with_ratios())
}

async fn open(program: &Running, protocol: Protocol) -> anyhow::Result<IdleClient> {
    let mut client = IdleClient::connect(program.address, protocol).await?;
    client.exchange().await?;
    Ok(client)
}
