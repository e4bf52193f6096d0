//! The clients on a long path. Each request has a connection of its own, and the first third of a time is not measured.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::app::DOWNLOAD;
use crate::figure::quantile;
use crate::servers::HOST;

pub(super) const REQUESTS_PER_SECOND: u32 = 30;
/// A request fails after this time. One that fails counts with it.
const PATIENCE: Duration = Duration::from_secs(5);

/// Returns the connection after the head of a successful response.
async fn send(address: SocketAddr, method: &str, path: &str) -> anyhow::Result<BufReader<TcpStream>> {
    let mut stream = BufReader::new(TcpStream::connect(address).await?);
    stream.write_all(format!("{method} {path} HTTP/1.1\r\nhost: {HOST}\r\n\r\n").as_bytes()).await?;
    let mut head = String::new();
    while stream.read_line(&mut head).await? > 2 {}
    ensure!(head.starts_with("HTTP/1.1 200"), "the response is {head:?}");
    Ok(stream)
}

pub(super) struct Times {
    pub(super) median_ms: f64,
    pub(super) p99_ms: f64,
    /// In the whole time.
    pub(super) failed: usize,
}

/// Sends requests at a fixed rate, for bodies of `length` bytes.
pub(super) async fn requests(
    address: SocketAddr,
    method: &'static str,
    path: &'static str,
    length: usize,
    time: Duration,
) -> Times {
    let began = Instant::now();
    let count = time.as_secs() as u32 * REQUESTS_PER_SECOND;
    let request = |number| async move {
        let due = began + time * number / count;
        sleep_until(due).await;
        let fetch =
            async { anyhow::Ok(send(address, method, path).await?.read_exact(&mut vec![0; length]).await?) };
        (number, matches!(timeout(PATIENCE, fetch).await, Ok(Ok(_))).then(|| due.elapsed()))
    };
    let results = (0..count).map(request).collect::<JoinSet<_>>().join_all().await;
    let measured = results.iter().filter(|(number, _)| *number >= count / 3);
    let times: Vec<_> = measured.map(|(_, took)| took.unwrap_or(PATIENCE).as_secs_f64() * 1e3).collect();
    let failed = results.iter().filter(|(_, took)| took.is_none()).count();
    Times { median_ms: quantile(times.clone(), 0.5), p99_ms: quantile(times, 0.99), failed }
}

/// Returns the Mbit/s of one download.
pub(super) async fn download(address: SocketAddr, time: Duration) -> anyhow::Result<f64> {
    let began = Instant::now();
    let mut bytes = 0;
    let reading = async {
        let mut stream = send(address, "GET", DOWNLOAD).await?;
        let mut buffer = vec![0; 256 << 10];
        loop {
            let length = stream.read(&mut buffer).await?;
            ensure!(length > 0, "a download has ended early");
            if began.elapsed() > time / 3 {
                bytes += length;
            }
        }
    };
    let ended = timeout_at(began + time, reading).await;
    ended.unwrap_or(Ok(bytes as f64 * 8e-6 / (time * 2 / 3).as_secs_f64()))
}
