//! The response time of the first request to a stopped or suspended Machine, compared with a process that is
//! started or resumed directly. The difference is the overhead of Skein.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use hyper::Request;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tokio::time::Instant;

use crate::Args;
use crate::figure::Figure;
use crate::http::{Client, is_connect};
use crate::process::ChildGuard;
use crate::program::skein::{Cluster, Cores};
use crate::report::{Better, Report};

/// The host name of the app that is deployed for the measurement.
const HOST: &str = "wake.localhost";
/// The pause between the stop and the request. An edge reports its demand for Machines at most every 100 ms. After
/// this pause it reports the request at once.
const PAUSE: Duration = Duration::from_millis(300);
const WAKES_PER_ROUND: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(30);

/// The Machine is stopped, so the request starts a process.
pub(super) async fn start(args: &Args) -> anyhow::Result<Report> {
    let by_hand = async || {
        let begin = Instant::now();
        let (_process, address) = start_sample_app(args)?;
        wait_for_answer(address).await?;
        Ok(millis(begin))
    };
    compare(args, "wake a stopped Machine", "stop", "the process by hand", by_hand).await
}

/// The Machine is suspended, so the request resumes its process.
pub(super) async fn resume(args: &Args) -> anyhow::Result<Report> {
    let (process, address) = start_sample_app(args)?;
    wait_for_answer(address).await?;
    let pid = Pid::from_raw(i32::try_from(process.pid())?);
    let by_hand = async || {
        kill(pid, Signal::SIGSTOP)?;
        let begin = Instant::now();
        kill(pid, Signal::SIGCONT)?;
        wait_for_answer(address).await?;
        Ok(millis(begin))
    };
    compare(args, "wake a suspended Machine", "suspend", "SIGCONT by hand", by_hand).await
}

async fn compare(
    args: &Args,
    title: &'static str,
    verb: &str,
    peer: &str,
    by_hand: impl AsyncFn() -> anyhow::Result<f64>,
) -> anyhow::Result<Report> {
    let builds = args.builds().into_iter().map(|(name, args)| Deployed::start(name, &args));
    let builds = builds.collect::<anyhow::Result<Vec<_>>>()?;
    let count = args.rounds * WAKES_PER_ROUND;
    let mut woken = vec![Vec::new(); builds.len()];
    let mut alone = Vec::new();
    for _ in 0..count {
        for (Deployed { cluster, machine, edge, .. }, woken) in builds.iter().zip(&mut woken) {
            cluster.skein(&["machines", verb, machine])?;
            tokio::time::sleep(PAUSE).await;
            let begin = Instant::now();
            wait_for_answer(*edge).await?;
            woken.push(millis(begin));
        }
        alone.push(by_hand().await?);
    }
    let command = format!("skein machines {verb}, then a request");
    let figures = builds
        .iter()
        .zip(woken)
        .map(|(of, woken)| Figure::new(of.build, &of.cluster.version, &command, woken));
    let figures =
        figures.chain([Figure::new(peer, &builds[0].cluster.version, "skein hello", alone)]).collect();
    let settings = format!(
        "from a request's first byte to its answer, {count} times; the sample app, one node, no other load"
    );
    Ok(Report::new(title, "ms", Better::Lower, settings).with(figures, vec![]).with_ratios())
}

/// A node of one build, with a Machine that requests wake.
struct Deployed {
    build: &'static str,
    cluster: Cluster,
    machine: String,
    edge: SocketAddr,
}

impl Deployed {
    fn start(build: &'static str, args: &Args) -> anyhow::Result<Self> {
        let cluster = Cluster::up(&args.skein, Cores::All, &["--regions", "iad", "--no-demo"])?;
        let toml = cluster.home().join("wake.toml");
        std::fs::write(
            &toml,
            "app = \"wake\"\n[build]\nimage = \"skein/hello\"\n[http_service]\ninternal_port = 8080\n\
             auto_start_machines = true\n",
        )?;
        cluster.skein(&["deploy", "-c", &toml.to_string_lossy(), "--regions", "iad"])?;
        let machines: Value =
            serde_json::from_str(&cluster.skein(&["machines", "list", "-a", "wake", "--json"])?)?;
        let id = machines[0]["id"].as_str().context("no Machine")?;
        let endpoints: Value = serde_json::from_str(&cluster.skein(&["endpoint", "wake", "--json"])?)?;
        let edge: SocketAddr = endpoints[0]["connect"].as_str().context("no endpoint")?.parse()?;
        Ok(Self { build, cluster, machine: id.to_owned(), edge })
    }
}

/// Starts the sample app on a free port, as a Machine runs it.
fn start_sample_app(args: &Args) -> anyhow::Result<(ChildGuard, SocketAddr)> {
    let address = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
    let mut command = Command::new(&args.skein);
    command.arg("hello").env("PORT", address.port().to_string());
    Ok((ChildGuard::start(command.stdin(Stdio::null()).stderr(Stdio::null()))?, address))
}

/// Sends a request and waits for a successful answer. Retries every 0.2 ms while the process does not listen yet.
async fn wait_for_answer(address: SocketAddr) -> anyhow::Result<()> {
    let client = Client::new();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let request = Request::get(format!("http://{address}/")).header("host", HOST);
        let answer = tokio::time::timeout(TIMEOUT, client.send(request)).await;
        match answer.with_context(|| format!("{address} does not answer"))? {
            Err(error) if is_connect(&error) && Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_micros(200)).await;
            }
            answer => return answer.map(drop),
        }
    }
}

fn millis(begin: Instant) -> f64 {
    begin.elapsed().as_secs_f64() * 1e3
}
