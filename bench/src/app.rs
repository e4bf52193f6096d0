//! The app behind every measured program: an HTTP/1.1 server with keep-alive. It returns the same 100 bytes
//! for every path except [`REPLAYED`], [`CACHED`], [`PAGE`], [`BULK`], [`DOWNLOAD`] and [`UPGRADE`].

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// The body of an answer, except for those that the following paths get.
pub(crate) const BODY: &[u8; 100] = &[b'x'; 100];
/// A request for this path is answered with a `fly-replay` header, unless it has already been replayed.
pub(crate) const REPLAYED: &str = "/replayed";
/// Like [`REPLAYED`], and the edge is asked to cache the replay for all paths below this one.
pub(crate) const CACHED: &str = "/cached";
/// A request for this path gets a body of [`PAGE_BYTES`].
pub(crate) const PAGE: &str = "/page";
pub(crate) const PAGE_BYTES: usize = 30_000;
/// A request for this path gets a body of [`BULK_BYTES`].
pub(crate) const BULK: &str = "/bulk";
pub(crate) const BULK_BYTES: usize = 1 << 20;
/// A request for this path gets a body of [`DOWNLOAD_BYTES`].
pub(crate) const DOWNLOAD: &str = "/download";
pub(crate) const DOWNLOAD_BYTES: usize = 512 << 20;
/// A request for this path becomes a WebSocket that returns what it gets.
pub(crate) const UPGRADE: &str = "/upgrade";
/// The answer to it, for the key that consists of zeros.
const UPGRADED: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                          sec-websocket-accept: ICX+Yqv66kxgM0FcWaLWlFLwTAI=\r\n\r\n";
/// The region in the `fly-replay` header.
pub(crate) const REPLAY_REGION: &str = "lhr";

/// The running app. It stops when dropped.
#[derive(Debug)]
pub(crate) struct App {
    pub(crate) address: SocketAddr,
    _tasks: JoinSet<()>,
}

impl App {
    pub(crate) async fn start() -> anyhow::Result<Self> {
        Self::at(SocketAddr::from(([127, 0, 0, 1], 0))).await
    }

    /// Starts the app on the given address.
    pub(crate) async fn at(address: SocketAddr) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => match accepted {
                        Ok((stream, _)) => drop(connections.spawn(serve(stream))),
                        // The clients report the missing answers.
                        Err(error) => return eprintln!("the app can't accept: {error}"),
                    },
                    Some(_) = connections.join_next() => {}
                }
            }
        });
        Ok(Self { address, _tasks: tasks })
    }
}

async fn serve(mut stream: TcpStream) {
    let answer = |body: &[u8]| {
        let length = body.len();
        let head = format!("HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncontent-length: {length}\r\n\r\n");
        [head.as_bytes(), body].concat()
    };
    let short = answer(BODY);
    let mut bulk = Vec::new();
    let instruction = |more: &str| {
        format!("HTTP/1.1 200 OK\r\nfly-replay: region={REPLAY_REGION}\r\n{more}content-length: 0\r\n\r\n")
    };
    let replay = instruction("");
    let cache = instruction(&format!("fly-replay-cache: {CACHED}/*\r\nfly-replay-cache-ttl-secs: 3600\r\n"));
    let mut read = Vec::with_capacity(8 << 10);
    // The loop ends when the proxy closes or resets the connection.
    while stream.set_nodelay(true).is_ok() && matches!(stream.read_buf(&mut read).await, Ok(1..)) {
        while let Some(end) = head_end(&read) {
            let bytes = match response_kind(&read[..end]) {
                ResponseKind::Answer => &short,
                ResponseKind::Page => &answer(&[BODY[0]; PAGE_BYTES]),
                ResponseKind::Bulk => {
                    if bulk.is_empty() {
                        bulk = answer(&vec![BODY[0]; BULK_BYTES]);
                    }
                    &bulk
                }
                // The client reports a failure of these two.
                ResponseKind::Download => return drop(download(stream).await),
                ResponseKind::Upgrade => return drop(echo(stream).await),
                ResponseKind::Replay => replay.as_bytes(),
                ResponseKind::Cache => cache.as_bytes(),
            };
            if stream.write_all(bytes).await.is_err() {
                return;
            }
            read.drain(..end);
        }
    }
}

async fn download(mut stream: TcpStream) -> std::io::Result<()> {
    let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {DOWNLOAD_BYTES}\r\n\r\n");
    stream.write_all(head.as_bytes()).await?;
    let piece = vec![BODY[0]; BULK_BYTES];
    for _ in 0..DOWNLOAD_BYTES / BULK_BYTES {
        stream.write_all(&piece).await?;
    }
    Ok(())
}

async fn echo(mut stream: TcpStream) -> std::io::Result<u64> {
    stream.write_all(UPGRADED).await?;
    let (mut from, mut to) = stream.split();
    tokio::io::copy(&mut from, &mut to).await
}

#[derive(Debug, PartialEq, Eq)]
enum ResponseKind {
    Download,
    Upgrade,
    Answer,
    Page,
    /// A body of [`BULK_BYTES`].
    Bulk,
    /// A `fly-replay` header.
    Replay,
    /// A `fly-replay` header that the edge caches.
    Cache,
}

fn response_kind(head: &[u8]) -> ResponseKind {
    let path = head.split(|byte| *byte == b' ').nth(1);
    let instruction = match path {
        Some(path) if path == REPLAYED.as_bytes() => ResponseKind::Replay,
        Some(path) if path == CACHED.as_bytes() => ResponseKind::Cache,
        Some(path) if path == PAGE.as_bytes() => return ResponseKind::Page,
        Some(path) if path == BULK.as_bytes() => return ResponseKind::Bulk,
        Some(path) if path == DOWNLOAD.as_bytes() => return ResponseKind::Download,
        Some(path) if path == UPGRADE.as_bytes() => return ResponseKind::Upgrade,
        _ => return ResponseKind::Answer,
    };
    let has = |name: &[u8]| head.windows(name.len()).any(|window| window.eq_ignore_ascii_case(name));
    // The first header marks a replayed request, the second a request that the edge replayed from its cache.
    if has(b"\r\nfly-replay-src:") || has(b"\r\nfly-replay-cache-status:") {
        return ResponseKind::Answer;
    }
    instruction
}

/// Returns the length of the head, if it is complete.
pub(crate) fn head_end(bytes: &[u8]) -> Option<usize> {
    bytes.windows(4).position(|window| window == b"\r\n\r\n").map(|at| at + 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn app_asks_for_a_replay_only_on_the_first_request() {
        assert_eq!(response_kind(b"GET /replayed HTTP/1.1\r\nhost: a\r\n\r\n"), ResponseKind::Replay);
        assert_eq!(
            response_kind(b"GET /replayed HTTP/1.1\r\nFly-Replay-Src: instance=a\r\n\r\n"),
            ResponseKind::Answer
        );
        assert_eq!(response_kind(b"GET /cached HTTP/1.1\r\nhost: a\r\n\r\n"), ResponseKind::Cache);
        assert_eq!(
            response_kind(b"GET /cached HTTP/1.1\r\nfly-replay-cache-status: hit\r\n\r\n"),
            ResponseKind::Answer
        );
        assert_eq!(response_kind(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"), ResponseKind::Answer);
        assert_eq!(response_kind(b"GET /bulk HTTP/1.1\r\nhost: a\r\n\r\n"), ResponseKind::Bulk);
    }
}
