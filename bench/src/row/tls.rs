//! The cost of TLS. The clients use as much processor time as the program, so the program is rarely the
//! limit. The result is therefore the work per second of the program's processor time.

use std::time::Duration;

use anyhow::Context as _;
use rustls::HandshakeKind;
use tokio::time::Instant;

use crate::Args;
use crate::app::App;
use crate::args::PACKAGED;
use crate::program::{GO_PROXIES_WITH_TLS, Program, Running, START_TIMEOUT, TLS, start_selected};
use crate::report::{Better, Report};
use crate::rounds::{per_cpu_second, rounds};
use crate::tls::{Clients, HOST};

/// The number of connections for large bodies.
const STREAMS: usize = 8;
const REQUESTS: &str = "requests per core and second";
/// What Chromium sends for a page of a site that it has visited.
const BROWSER_HEADERS: &str = r#"accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,*/*;q=0.8
accept-encoding: gzip, deflate, br, zstd
accept-language: en-US,en;q=0.9
cookie: session=6f1c0a52e7b94d3c8a0f5e217d9b43c6; theme=dark
priority: u=0, i
referer: https://bench.localhost/
sec-ch-ua: "Chromium";v="140", "Not=A?Brand";v="24"
sec-ch-ua-mobile: ?0
sec-ch-ua-platform: "Linux"
sec-fetch-dest: document
sec-fetch-mode: navigate
sec-fetch-site: same-origin
upgrade-insecure-requests: 1
user-agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36"#;

/// Full handshakes, by clients without a session.
pub(super) async fn full(args: &Args) -> anyhow::Result<Report> {
    handshakes(args, "full TLS handshakes", HandshakeKind::Full).await
}

/// Resumed handshakes, by clients with a session ticket.
pub(super) async fn resumed(args: &Args) -> anyhow::Result<Report> {
    handshakes(args, "resumed TLS handshakes", HandshakeKind::Resumed).await
}

async fn handshakes(args: &Args, title: &'static str, kind: HandshakeKind) -> anyhow::Result<Report> {
    let work = async |program: &Running, clients: Clients, time| {
        per_cpu_second(program, clients.handshakes(kind, time).await?).await
    };
    measure(args, TLS, title, "handshakes per core and second", args.connections, work).await
}

/// Transfers bodies of 1 MiB.
pub(super) async fn bulk(args: &Args) -> anyhow::Result<Report> {
    let work = async |program: &Running, clients: Clients, time| {
        Ok(per_cpu_second(program, clients.bulk(time)).await? / 1e6)
    };
    measure(args, TLS, "bulk inside TLS", "MB per core and second", STREAMS, work).await
}

/// A new connection for each request.
pub(super) async fn requests(args: &Args) -> anyhow::Result<Report> {
    let work = async |program: &Running, clients: Clients, time| {
        per_cpu_second(program, clients.requests(time)).await
    };
    measure(args, TLS, "a TLS connection for each request", REQUESTS, args.connections, work).await
}

/// Requests over HTTP/2 by `h2load`, four at a time on each connection, and one for each millisecond of the turn.
pub(super) async fn browser(args: &Args) -> anyhow::Result<Report> {
    let requests = async |clients: Clients, time: Duration| {
        let mut h2load = tokio::process::Command::new("h2load");
        // With a time instead of a number, a slow program would have more handshakes for each request.
        let requests = time.as_millis() * clients.count as u128;
        h2load.args(["-m", "4", "-c", &clients.count.to_string(), "-n", &requests.to_string()]);
        h2load.args(["--tls13-ciphers=TLS_AES_128_GCM_SHA256", &format!("--connect-to={}", clients.address)]);
        h2load
            .args(BROWSER_HEADERS.lines().flat_map(|header| ["-H", header]))
            .arg(format!("https://{HOST}/"));
        let output = h2load.output().await.context("run h2load (Debian package nghttp2-client)")?;
        let text = String::from_utf8_lossy(&output.stdout);
        let answers = text
            .split_once("status codes: ")
            .and_then(|(_, rest)| rest.split_once(" 2xx, 0 3xx, 0 4xx, 0 5xx"));
        let answers =
            answers.filter(|_| text.contains("protocol: h2") && text.contains(" 0 failed, 0 errored"));
        Ok(answers
            .with_context(|| format!("not all requests were answered over HTTP/2: {text}"))?
            .0
            .parse::<u64>()?)
    };
    let work =
        async |program: &Running, clients, time| per_cpu_second(program, requests(clients, time)).await;
    let report = measure(
        args,
        &[TLS, GO_PROXIES_WITH_TLS].concat(),
        "HTTP/2 with a browser's headers",
        REQUESTS,
        args.connections.div_ceil(4),
        work,
    )
    .await?;
    Ok(report.with_wanted_ratio("haproxy", 0.85).with_wanted_ratio_of(PACKAGED, "haproxy", 1.1))
}

async fn measure(
    args: &Args,
    programs: &[Program],
    title: &'static str,
    unit: &'static str,
    count: usize,
    work: impl AsyncFn(&Running, Clients, Duration) -> anyhow::Result<f64>,
) -> anyhow::Result<Report> {
    let app = App::start().await?;
    let (programs, skipped) = start_selected(programs, args, app.address).await?;
    for program in &programs {
        ready(program).await?;
    }
    let figures = rounds(args).run(&programs, async |program, time| {
        work(program, Clients { address: program.address, count }, time).await
    });
    let settings = format!(
        "medians of {} interleaved rounds of {} s, {count} clients at once; TLS 1.3, X25519, ECDSA P-256, \
         AES-128-GCM, tickets; by the processor time of the program, which has 1 core",
        args.rounds, args.seconds
    );
    Ok(Report::new(title, unit, Better::Higher, settings)
        .with(figures.await?, skipped)
        .with_ratios()
        .with_wanted_ratio("nginx, TLS", 1.0)
        .with_wanted_ratio("haproxy", 1.0))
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
