//! Transfers bodies that are much larger than the memory that a node may use for them, in both directions:
//! client, edge in `iad`, node in `lhr`, Machine.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use ring::digest::{Context, Digest, SHA256};

use crate::scale;
use crate::support::process::{Memory, memory, reset_peak_memory};
use crate::support::{Cluster, Request, TIMEOUT, eventually, now};

/// The length of a body in bytes, at scale 1.
const BODY: f64 = 5e8;
/// The additional memory that a node may use while a body of any length is in transit: the buffers of
/// two sockets and the window of a stream.
const MAX_MEMORY_GROWTH: u64 = 32 << 20;
/// A write that blocks for this long counts as back-pressure.
const BLOCKED_WRITE: Duration = Duration::from_secs(1);
/// The number of bytes in one read or write.
const BLOCK: usize = 256 << 10;

#[test]
fn large_bodies_are_streamed_with_bounded_memory() {
    let length = (BODY * scale()) as u64;
    // Without simulated latency, because a stream's window limits the throughput of distant regions.
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let config = cluster.environment.path().join("fly.toml");
    let toml = "app = \"bulk\"\nprimary_region = \"lhr\"\n[build]\nimage = \"skein/hello\"\n[http_service]\n";
    std::fs::write(&config, toml).unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap(), "--regions", "lhr"]).expect_success();
    let edge = cluster.dedicated_endpoint("bulk", "iad-1");
    eventually("the Machine answers", TIMEOUT, || match Request::get(edge, "/").send() {
        Ok(reply) if reply.status == 200 && reply.field("region") == "lhr" => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let nodes = [("edge", cluster.pid("iad-1")), ("worker", cluster.pid("lhr-1"))];

    let (expected, response) = measure_transfer("download", length, nodes, || download(edge, length));
    assert_eq!(hex(&response), hex(&expected), "the received body is the expected one");
    let (sent, received) = measure_transfer("echo", length, nodes, || echo(edge, length));
    assert_eq!(hex(&received), hex(&sent), "the echoed body is the sent one");
}

/// Runs a transfer, prints its duration and memory use, and asserts that no node's memory grew by more than
/// [`MAX_MEMORY_GROWTH`].
fn measure_transfer<T>(name: &str, length: u64, nodes: [(&str, u32); 2], transfer: impl FnOnce() -> T) -> T {
    let before = nodes.map(|(_, pid)| {
        if let Err(error) = reset_peak_memory(pid) {
            eprintln!("the peak memory could not be reset, and includes the node's start: {error}");
        }
        memory(pid)
    });
    let began = now();
    let output = transfer();
    let took = now().saturating_duration_since(began).as_secs_f64();
    let mb = length as f64 / 1e6;
    eprintln!("{name}: {mb:.0} MB in {took:.1} s, {:.0} MB/s each way", mb / took);
    for ((role, pid), before) in nodes.into_iter().zip(before) {
        let Memory { resident, peak } = memory(pid);
        let growth = peak.saturating_sub(before.resident);
        eprintln!(
            "{name}: {role}: resident {} before, {} after, at most {} KiB: the peak grew by {} KiB",
            before.resident >> 10,
            resident >> 10,
            peak >> 10,
            growth >> 10
        );
        assert!(
            growth <= MAX_MEMORY_GROWTH,
            "{name}: the memory of the {role} grew by {growth} bytes for a body of {length} bytes"
        );
    }
    output
}

/// Requests `/bytes/<length>`. Returns the digests of the expected and of the received body.
fn download(edge: SocketAddr, length: u64) -> (Digest, Digest) {
    // The sample app repeats this line up to 64 KiB, and then repeats that block.
    let line = b"the quick brown fox jumps over the lazy dog 0123456789\n";
    let unit: Vec<u8> = line.iter().copied().cycle().take(65_536).collect();
    let mut expected = Context::new(&SHA256);
    let mut left = length;
    while left > 0 {
        let part = left.min(unit.len() as u64);
        expected.update(&unit[..part as usize]);
        left -= part;
    }
    let mut stream = connect(edge);
    write!(stream, "GET /bytes/{length} HTTP/1.1\r\nhost: {edge}\r\n\r\n").unwrap();
    (expected.finish(), response(&stream, length))
}

/// Sends pseudo-random bytes to `/echo`. Returns the digests of the sent and of the received body. The
/// response is read only after a write has blocked, and from then on while the rest is sent.
fn echo(edge: SocketAddr, length: u64) -> (Digest, Digest) {
    let stream = connect(edge);
    let (write_blocked, blocked_writes) = mpsc::channel();
    let send = || {
        write!(&stream, "POST /echo HTTP/1.1\r\nhost: {edge}\r\ncontent-length: {length}\r\n\r\n").unwrap();
        stream.set_write_timeout(Some(BLOCKED_WRITE)).unwrap();
        let mut write_blocked = Some(write_blocked);
        let mut random = fastrand::Rng::with_seed(length);
        let mut sent = Context::new(&SHA256);
        let mut block = vec![0; BLOCK];
        let mut left = length;
        while left > 0 {
            let part = left.min(BLOCK as u64);
            let mut bytes = &mut block[..part as usize];
            random.fill(bytes);
            sent.update(bytes);
            while !bytes.is_empty() {
                match (&stream).write(bytes) {
                    Ok(accepted) => {
                        bytes = &mut bytes[accepted..];
                        left -= accepted as u64;
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock && write_blocked.is_some() => {
                        write_blocked.take().unwrap().send(length - left).unwrap();
                        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
                    }
                    Err(error) => panic!("{left} bytes were still to send: {error}"),
                }
            }
        }
        sent.finish()
    };
    std::thread::scope(|scope| {
        let sender = scope.spawn(send);
        let accepted = blocked_writes
            .recv()
            .expect("no write blocked while the response was not read: there is no back-pressure");
        eprintln!("echo: {} KiB were accepted before the response was read", accepted >> 10);
        let received = response(&stream, length);
        (sender.join().unwrap(), received)
    })
}

fn connect(edge: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(edge).unwrap();
    // These timeouts apply to each read and write, not to the whole transfer.
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// Reads a response whose body must have this length, and returns the digest of the body.
fn response(stream: &TcpStream, length: u64) -> Digest {
    let mut reader = BufReader::with_capacity(BLOCK, stream);
    let mut head = Vec::new();
    loop {
        let mut line = String::new();
        reader.read_line(&mut line).unwrap();
        match line.trim_end() {
            "" => break,
            line => head.push(line.to_ascii_lowercase()),
        }
    }
    assert!(head.first().is_some_and(|status| status.contains(" 200 ")), "{head:?}");
    assert!(
        head.contains(&format!("content-length: {length}")),
        "the response has a content-length: {head:?}"
    );
    assert!(
        !head.iter().any(|line| line.starts_with("content-encoding")),
        "the client accepts no compression: {head:?}"
    );
    let mut digest = Context::new(&SHA256);
    let mut block = vec![0; BLOCK];
    let mut left = length;
    while left > 0 {
        let most = left.min(BLOCK as u64) as usize;
        let read = reader
            .read(&mut block[..most])
            .unwrap_or_else(|error| panic!("{left} of {length} bytes were still to come: {error}"));
        assert!(read > 0, "the body was truncated: {left} of {length} bytes are missing");
        digest.update(&block[..read]);
        left -= read as u64;
    }
    // The connection stays open, so no byte may follow the body.
    stream.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
    let more = reader.read(&mut block);
    assert!(more.is_err(), "bytes after the end of the body: {more:?}");
    digest.finish()
}

fn hex(digest: &Digest) -> String {
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
