//! Reads what a node sends in a [session](skein_api_types::session).

use std::io;

use skein_api_types::session::{Frame, GREETING};
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Returns `false` if an earlier version has started the Machine, or runs on its node. Nothing has run then.
pub async fn read_greeting(from: &mut (impl AsyncRead + Unpin)) -> io::Result<bool> {
    let mut greeting = Vec::new();
    from.take(GREETING.len() as u64).read_to_end(&mut greeting).await?;
    if greeting.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(greeting == GREETING)
}

/// The end of the stream is an error, because each direction has a frame for its end.
pub async fn read_frame(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    let letter = from.read_u8().await?;
    let mut content = vec![0; from.read_u16().await?.into()];
    from.read_exact(&mut content).await?;
    Frame::decode(letter, content)
}
