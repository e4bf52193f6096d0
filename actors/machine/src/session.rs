//! The Machine's end of [sessions](skein_api_types::session): shells, commands and copies of files.
//!
//! The Machine's node connects the frames of a session with the pipes of a process. That is the command itself, or this
//! binary as a helper if the session needs a terminal, another user, a file, or one pipe for both outputs.
//!
//! A client that sends a command instead of a request gets the stream of earlier versions: the output of a terminal,
//! [`END_MARKER`], and the exit code.

mod files;
mod helper;
mod pty;

use std::io;

use skein_api_types::session::Frame;
use tokio::io::{AsyncRead, AsyncReadExt as _};

pub(crate) use self::helper::serve;
pub use self::helper::{END_MARKER, NOT_STARTED, SUBCOMMAND, main};

/// Reads the next frame of a client.
///
/// The end of the stream is an error, because each direction has a frame for its end.
pub async fn read_frame(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    let letter = from.read_u8().await?;
    let mut content = vec![0; from.read_u16().await?.into()];
    from.read_exact(&mut content).await?;
    Frame::decode(letter, content)
}
