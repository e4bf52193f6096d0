//! `/ws`: a WebSocket that echoes every frame (RFC 6455).

use data_encoding::BASE64;
use hyper::Method;
use hyper::header::{CONNECTION, HeaderMap, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE};
use hyper::http::request::Parts;
use ring::digest;
use tokio::io::{self, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;

/// The greatest payload of a frame, in bytes.
const MAX_FRAME: u64 = 1 << 20;

const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

/// Status codes of RFC 6455, section 7.4.1.
const GOING_AWAY: u16 = 1001;
const PROTOCOL_ERROR: u16 = 1002;
const MESSAGE_TOO_BIG: u16 = 1009;

/// The `Sec-WebSocket-Accept` value for a request that opens a WebSocket of version 13 (section 4.2); `None` for any
/// other request.
pub(super) fn accept(parts: &Parts) -> Option<String> {
    let is_upgrade = parts.method == Method::GET
        && header_contains(&parts.headers, UPGRADE.as_str(), "websocket")
        && header_contains(&parts.headers, CONNECTION.as_str(), "upgrade")
        && header_contains(&parts.headers, SEC_WEBSOCKET_VERSION.as_str(), "13");
    let key = parts.headers.get(SEC_WEBSOCKET_KEY).filter(|_| is_upgrade)?;
    let mut hash = digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY);
    hash.update(key.as_bytes());
    hash.update(b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    Some(BASE64.encode(hash.finish().as_ref()))
}

fn header_contains(headers: &HeaderMap, name: &str, token: &str) -> bool {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|word| word.trim().eq_ignore_ascii_case(token))
}

/// A frame with its payload unmasked.
struct Frame {
    /// FIN, the reserved bits and the opcode.
    first: u8,
    payload: Vec<u8>,
}

enum ReadResult {
    Frame(Frame),
    /// The connection has to be closed with this status code: a frame is invalid or too large, or the app stops.
    Close(u16),
}

/// Echoes every frame until the client closes the connection or `stopped` is set.
///
/// # Errors
/// When the connection breaks.
pub(super) async fn echo(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    mut stopped: watch::Receiver<bool>,
) -> io::Result<()> {
    loop {
        let received = tokio::select! {
            received = read_frame(&mut stream) => received?,
            _ = stopped.wait_for(|stopped| *stopped) => ReadResult::Close(GOING_AWAY),
        };
        let Frame { first, payload } = match received {
            ReadResult::Frame(frame) => frame,
            ReadResult::Close(code) => {
                return write_frame(&mut stream, 0x80 | CLOSE, &code.to_be_bytes()).await;
            }
        };
        match first & 0x0f {
            CLOSE => return write_frame(&mut stream, first, &payload).await,
            PING => write_frame(&mut stream, 0x80 | PONG, &payload).await?,
            PONG => {}
            _ => write_frame(&mut stream, first, &payload).await?,
        }
    }
}

async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<ReadResult> {
    let [first, second] = [stream.read_u8().await?, stream.read_u8().await?];
    if second & 0x80 == 0 {
        // Clients must mask their frames (section 5.1).
        return Ok(ReadResult::Close(PROTOCOL_ERROR));
    }
    let length = match second & 0x7f {
        126 => u64::from(stream.read_u16().await?),
        127 => stream.read_u64().await?,
        short => u64::from(short),
    };
    if length > MAX_FRAME {
        return Ok(ReadResult::Close(MESSAGE_TOO_BIG));
    }
    let mut mask = [0; 4];
    stream.read_exact(&mut mask).await?;
    let mut payload = vec![0; usize::try_from(length).unwrap_or(0)];
    stream.read_exact(&mut payload).await?;
    payload.iter_mut().zip(mask.iter().cycle()).for_each(|(byte, mask)| *byte ^= mask);
    Ok(ReadResult::Frame(Frame { first, payload }))
}

async fn write_frame(stream: &mut (impl AsyncWrite + Unpin), first: u8, payload: &[u8]) -> io::Result<()> {
    let mut frame = Vec::with_capacity(payload.len() + 10);
    frame.push(first);
    match (u8::try_from(payload.len()), u16::try_from(payload.len())) {
        (Ok(short @ ..126), _) => frame.push(short),
        (_, Ok(medium)) => {
            frame.push(126);
            frame.extend(medium.to_be_bytes());
        }
        _ => {
            frame.push(127);
            frame.extend((payload.len() as u64).to_be_bytes());
        }
    }
    frame.extend(payload);
    stream.write_all(&frame).await?;
    stream.flush().await
}
