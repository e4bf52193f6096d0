//! The cost of TLS. The clients use as much processor time as the program, so the program is rarely the
//! limit. The result is therefore the work per second of the program's processor time.

use std::time::Duration;

use anyhow::Context as _;
use rustls::HandshakeKind;
use tokio::time::Instant;

use crate::Args;
use crate::app::App;
use crate::program::{Running, START_TIMEOUT, TLS, start_selected};
use crate::report::{Better, Report};
use crate::rounds::rounds;
use crate::tls::Clients;

/// The number of connections for large bodies.
const STREAMS: usize = 8;

/// Full handshakes, by clients without a session.
pub(super) async fn full(args: &Args) -> anyhow::Result<Report> {
    handshakes(args, "full TLS handshakes", HandshakeKind::Full).await
}

/// Resumed handshakes, by clients with a session ticket.
pub(super) async fn resumed(args: &Args) -> anyhow::Result<Report> {
    handshakes(args, "resumed TLS handshakes", HandshakeKind::Resumed).await
}

async fn handshakes(args: &Args, title: &'static str, kind: HandshakeKind) -> anyhow::Result<Report> {
    let work = async |clients: Clients, time| Ok(clients.handshakes(kind, time).await? as f64);
    measure(args, title, "handshakes per core and second", args.connections, work).await
}

/// Transfers bodies of 1 MiB.
pub(super) async fn bulk(args: &Args) -> anyhow::Result<Report> {
    let work = async |clients: Clients, time| Ok(clients.bulk(time).await? as f64 / 1e6);
    measure(args, "bulk inside TLS", "MB per core and second", STREAMS, work).await
}

async fn measure(
    args: &Args,
    title: &'static str,
    unit: &'static str,
    count: usize,
    work: impl AsyncFn(Clients, Duration) -> anyhow::Result<f64>,
) -> anyhow::Result<Report> {
    let app = App::start().await?;
    let (programs, skipped) = start_selected(TLS, args, app.address).await?;
    for program in &programs {
        ready(program).await?;
    }
    let figures = rounds(args).run(&programs, async |program, time| {
        let before = program.cpu_time()?;
        let done = work(Clients { address: program.address, count }, time).await?;
        Ok(done / program.cpu_time()?.saturating_sub(before).as_secs_f64())
    });
    let settings = format!(
        "medians of {} interleaved rounds of {} s, {count} clients at once; TLS 1.3, X25519, ECDSA P-256, \
         AES-128-GCM, tickets; by the processor time of the program, which has 1 core",
        args.rounds, args.seconds
    );
    Ok(Report::new(title, unit, Better::Higher, settings).with(figures.await?, skipped).with_ratios())
}

async fn ready(program: &Running) -> anyhow::Result<()> {
    let clients = Clients { address: program.address, count: 1 };
    let end = Instant::now() + START_TIMEOUT;
    while let Err(error) = clients.bulk(Duration::from_millis(1)).await {
        if Instant::now() > end {
            return Err(error).with_context(|| format!("{} does not answer as it should", program.name));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}
