//! HTTP clients that send requests as fast as answers arrive, or at a given rate. Every answer is checked.
//!
//! At a given rate, the response time counts from when the request was due, not from when a connection was
//! free. A stall of the proxy therefore counts for all requests that were due during it.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use hdrhistogram::Histogram;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::app::{BODY, BULK_BYTES, head_end};

/// The timeout for the last answers.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The address and path to request, and the number of connections.
#[derive(Debug, Clone)]
pub(crate) struct Load {
    pub(crate) address: SocketAddr,
    pub(crate) path: &'static str,
    pub(crate) connections: usize,
}

/// Response times in microseconds.
pub(crate) type Times = Histogram<u64>;

impl Load {
    /// Connects, and returns the result of [`closed_loop`].
    pub(crate) async fn run_closed_loop(&self, time: Duration) -> anyhow::Result<f64> {
        closed_loop(self.connect().await?, time).await
    }

    /// Sends requests in an open loop: at an even rate, spread over the connections.
    pub(crate) async fn run_open_loop(&self, per_second: f64, time: Duration) -> anyhow::Result<Times> {
        let clients = self.connect().await?;
        let gap = Duration::from_secs_f64(self.connections as f64 / per_second);
        let begin = Instant::now();
        let end = begin + time;
        let mut tasks = JoinSet::new();
        for (index, mut client) in clients.into_iter().enumerate() {
            let mut due = begin + gap.mul_f64(index as f64 / self.connections as f64);
            tasks.spawn(async move {
                let mut times = Vec::new();
                while due < end {
                    wait_until(due).await;
                    client.send_request().await?;
                    times.push(due.elapsed());
                    due += gap;
                }
                Ok((client, times))
            });
        }
        // Up to one minute, with three significant digits.
        let mut all = Times::new_with_max(60_000_000, 3)?;
        for took in collect(tasks, time).await?.into_iter().flatten() {
            all.record(took.as_micros() as u64)?;
        }
        Ok(all)
    }

    /// Opens the connections and sends one request on each.
    pub(crate) async fn connect(&self) -> anyhow::Result<Vec<Client<TcpStream>>> {
        let mut clients = Vec::with_capacity(self.connections);
        for _ in 0..self.connections {
            let mut client = Client::connect(self.address, self.path).await?;
            client.send_request().await?;
            clients.push(client);
        }
        Ok(clients)
    }
}

/// Each client sends its next request as soon as the previous one is answered. Returns the answers per second.
pub(crate) async fn closed_loop(clients: Vec<Client<TcpStream>>, time: Duration) -> anyhow::Result<f64> {
    let begin = Instant::now();
    let mut tasks = JoinSet::new();
    for mut client in clients {
        tasks.spawn(async move {
            let mut count = 0_u32;
            while count == 0 || begin.elapsed() < time {
                client.send_request().await?;
                count += 1;
            }
            Ok((client, (count, begin.elapsed())))
        });
    }
    let (counts, ends): (Vec<_>, Vec<_>) = collect(tasks, time).await?.into_iter().unzip();
    Ok(f64::from(counts.iter().sum::<u32>()) / ends.iter().max().context("no connections")?.as_secs_f64())
}

/// Waits until `due`. Timers are only accurate to a millisecond, so the rest is spent polling the clock.
async fn wait_until(due: Instant) {
    const COARSE: Duration = Duration::from_millis(2);
    let now = Instant::now();
    if due > now + COARSE {
        tokio::time::sleep_until(due - COARSE).await;
    }
    while Instant::now() < due {
        tokio::task::yield_now().await;
    }
}

/// Returns the results of the clients. Their connections stay open until the last answer, which closing would delay.
async fn collect<T: 'static>(
    mut tasks: JoinSet<anyhow::Result<(Client<TcpStream>, T)>>,
    time: Duration,
) -> anyhow::Result<Vec<T>> {
    let all = async {
        let mut all = Vec::new();
        while let Some(done) = tasks.join_next().await {
            all.push(done??);
        }
        Ok(all.into_iter().map(|(_, result)| result).collect())
    };
    tokio::time::timeout(time + TIMEOUT, all)
        .await
        .with_context(|| format!("no answer within {TIMEOUT:?}"))?
}

pub(crate) async fn sum(mut tasks: JoinSet<anyhow::Result<u64>>) -> anyhow::Result<u64> {
    let mut all = 0;
    while let Some(done) = tasks.join_next().await {
        all += done??;
    }
    Ok(all)
}

#[derive(Debug)]
pub(crate) struct Client<S> {
    stream: S,
    request: Vec<u8>,
    read: Vec<u8>,
}

impl Client<TcpStream> {
    pub(crate) async fn connect(address: SocketAddr, path: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("connect to {address}"))?;
        stream.set_nodelay(true)?;
        Ok(Self::new(stream, path))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    pub(crate) fn new(stream: S, path: &str) -> Self {
        let request = format!("GET {path} HTTP/1.1\r\nHost: bench.localhost\r\n\r\n").into_bytes();
        Self { stream, request, read: Vec::with_capacity(4 << 10) }
    }

    /// Requests a body of this length, and does not keep it.
    pub(crate) async fn fetch(&mut self, length: usize) -> anyhow::Result<()> {
        let Self { stream, request, read } = self;
        stream.write_all(request).await?;
        read.clear();
        read.reserve(256 << 10);
        let end = loop {
            anyhow::ensure!(stream.read_buf(read).await? > 0, "closed instead of an answer");
            if let Some(end) = head_end(read) {
                break end;
            }
        };
        anyhow::ensure!(read.starts_with(b"HTTP/1.1 200 "), "{}", String::from_utf8_lossy(&read[..end]));
        let mut missing = (end + length).checked_sub(read.len()).context("more than the body has")?;
        while missing > 0 {
            read.clear();
            let bytes = stream.read_buf(read).await?;
            anyhow::ensure!((1..=missing).contains(&bytes), "{bytes} bytes where {missing} were missing");
            missing -= bytes;
        }
        Ok(())
    }

    /// Fetches [`crate::app::BULK`] until `end`, and returns the number of bytes.
    pub(crate) async fn fetch_bulk_until(mut self, end: Instant) -> anyhow::Result<u64> {
        let mut bytes = 0;
        while Instant::now() < end {
            self.fetch(BULK_BYTES).await?;
            bytes += BULK_BYTES as u64;
        }
        Ok(bytes)
    }

    /// Sends the request and checks the answer.
    pub(crate) async fn send_request(&mut self) -> anyhow::Result<()> {
        self.stream.write_all(&self.request).await?;
        self.read.clear();
        loop {
            let bytes = self.stream.read_buf(&mut self.read).await?;
            anyhow::ensure!(bytes > 0, "the connection was closed instead of an answer");
            if let Some(length) = check(&self.read)? {
                anyhow::ensure!(length == self.read.len(), "more bytes than the answer has");
                return Ok(());
            }
        }
    }
}

/// Returns the length of the answer, or `None` if it is incomplete.
///
/// # Errors
/// The answer is not the one that the app sends.
fn check(read: &[u8]) -> anyhow::Result<Option<usize>> {
    let Some(end) = head_end(read) else { return Ok(None) };
    let head = std::str::from_utf8(&read[..end]).context("the response head is not text")?;
    anyhow::ensure!(head.starts_with("HTTP/1.1 200 "), "not a 200:\n{head}");
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse::<usize>().ok())?
    });
    anyhow::ensure!(length == Some(BODY.len()), "not the length of the app's body:\n{head}");
    let answer_length = end + BODY.len();
    if read.len() < answer_length {
        return Ok(None);
    }
    anyhow::ensure!(read[end..answer_length] == *BODY, "not the app's body");
    Ok(Some(answer_length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::App;

    fn answer(status: &str, length: usize, body: &[u8]) -> Vec<u8> {
        let head = format!("HTTP/1.1 {status}\r\nServer: a\r\nContent-Length: {length}\r\n\r\n");
        [head.as_bytes(), body].concat()
    }

    #[test]
    fn answer_is_checked_for_status_length_and_body() {
        let right = answer("200 OK", 100, BODY);
        assert_eq!(check(&right).unwrap(), Some(right.len()));
        assert_eq!(check(&right[..right.len() - 1]).unwrap(), None);
        assert_eq!(check(&right[..20]).unwrap(), None);
        for wrong in [
            answer("503 Service Unavailable", 100, BODY),
            answer("200 OK", 99, &BODY[1..]),
            answer("200 OK", 100, &[b'y'; 100]),
            b"HTTP/1.1 200 OK\r\n\r\n".to_vec(),
        ] {
            assert!(check(&wrong).is_err(), "{}", String::from_utf8_lossy(&wrong));
        }
    }

    #[tokio::test]
    async fn closed_and_open_loads_count_the_answers() {
        let app = App::start().await.unwrap();
        let load = Load { address: app.address, path: "/", connections: 4 };
        let closed = load.run_closed_loop(Duration::from_millis(100)).await.unwrap();
        assert!(closed > 0.0);
        let open = load.run_open_loop(400.0, Duration::from_millis(100)).await.unwrap();
        assert_eq!(open.len(), 40);
    }

    #[tokio::test]
    async fn stall_counts_for_all_requests_that_were_due_during_it() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let load = Load { address: listener.local_addr().unwrap(), path: "/", connections: 1 };
        let mut stalling = JoinSet::new();
        stalling.spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut read = [0; 1024];
            let mut count = 0;
            while stream.read(&mut read).await.unwrap_or_default() > 0 {
                count += 1;
                if count == 2 {
                    // Blocks this thread, like a proxy that is busy with other work.
                    let end = Instant::now() + Duration::from_millis(50);
                    while Instant::now() < end {
                        std::hint::spin_loop();
                    }
                }
                stream.write_all(&answer("200 OK", 100, BODY)).await.unwrap();
            }
        });
        // A request is due every millisecond, so about fifty of them wait for the end of the stall.
        let answers = load.run_open_loop(1_000.0, Duration::from_millis(100)).await.unwrap();
        assert_eq!(answers.len(), 100);
        assert!(answers.value_at_quantile(0.7) > 10_000, "{:?}", answers.value_at_quantile(0.7));
    }

    #[tokio::test]
    async fn a_wrong_answer_ends_the_load() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let load = Load { address: listener.local_addr().unwrap(), path: "/", connections: 1 };
        let mut wrong = JoinSet::new();
        wrong.spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut read = [0; 1024];
            while stream.read(&mut read).await.unwrap_or_default() > 0 {
                stream.write_all(&answer("502 Bad Gateway", 100, BODY)).await.unwrap();
            }
        });
        let error = load.run_closed_loop(Duration::from_millis(100)).await.unwrap_err();
        assert!(format!("{error:#}").contains("502"), "{error:#}");
    }
}
