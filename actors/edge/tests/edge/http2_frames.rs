//! An HTTP/2 client that builds its frames itself, to send frames that no library would send.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const GOAWAY: u8 = 7;
pub const CONTINUATION: u8 = 9;

pub const END_STREAM: u8 = 1;
pub const END_HEADERS: u8 = 4;

/// How a stream ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamEnd {
    /// The stream received a response head.
    Answered,
    /// RST_STREAM with this error code.
    Reset(u32),
    /// GOAWAY with this error code.
    GoAway(u32),
    /// The connection was closed without RST_STREAM or GOAWAY.
    Closed,
}

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    bytes.extend([kind, flags]);
    bytes.extend(stream.to_be_bytes());
    bytes.extend(payload);
    bytes
}

/// Encodes a header block of literal fields without indexing (RFC 7541 section 6.2.2). Names and
/// values are at most 126 bytes long.
pub fn header_block(headers: &[(&str, &str)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (name, value) in headers {
        bytes.push(0);
        for text in [name, value] {
            assert!(text.len() < 127, "one byte holds the length");
            bytes.push(text.len() as u8);
            bytes.extend(text.as_bytes());
        }
    }
    bytes
}

/// A client connection that has sent the preface and its settings.
pub struct Client(pub TcpStream);

impl Client {
    pub async fn connect(address: SocketAddr) -> Self {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(PREFACE).await.unwrap();
        stream.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
        Self(stream)
    }

    /// Sends frames. Errors are ignored, because [`Self::stream_end`] reports how the connection ended.
    pub async fn send(&mut self, frames: &[u8]) {
        let _cut_off = self.0.write_all(frames).await;
    }

    /// Reads the next frame: type, flags, stream and payload.
    pub async fn next(&mut self) -> Option<(u8, u8, u32, Vec<u8>)> {
        let mut head = [0; 9];
        self.0.read_exact(&mut head).await.ok()?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        let mut payload = vec![0; length as usize];
        self.0.read_exact(&mut payload).await.ok()?;
        Some((head[3], head[4], stream, payload))
    }

    /// Reads frames until the stream has a response or has ended, and returns which of these happened.
    pub async fn stream_end(&mut self, stream: u32) -> StreamEnd {
        let number = |bytes: &[u8]| u32::from_be_bytes(bytes[..4].try_into().unwrap());
        let ended = async {
            while let Some((kind, _, frame_stream, payload)) = self.next().await {
                match kind {
                    HEADERS if frame_stream == stream => return StreamEnd::Answered,
                    RST_STREAM if frame_stream == stream => return StreamEnd::Reset(number(&payload)),
                    GOAWAY if number(&payload[4..]) != 0 => return StreamEnd::GoAway(number(&payload[4..])),
                    _ => {}
                }
            }
            StreamEnd::Closed
        };
        tokio::time::timeout(Duration::from_secs(20), ended)
            .await
            .expect("the stream neither got a response nor ended")
    }
}
