//! The user's end of a session: the input, and the settings and the size of the terminal.

use std::io::{self, IsTerminal as _};

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use skein_api_types::session::{Frame, MAX_CONTENT};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::signal::unix::{SignalKind, signal};

/// Sends the input and then `end`, and with `has_terminal` each size of the terminal. Returns only if the input can't be
/// read. A connection that breaks is left to its reader, since the exit code may have arrived before.
pub(super) async fn send_input(
    mut input: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    has_terminal: bool,
    end: Frame,
) -> io::Error {
    let mut resized = match signal(SignalKind::window_change()) {
        Ok(resized) => resized,
        Err(error) => return error,
    };
    let mut buffer = vec![0; MAX_CONTENT];
    let mut end = Some(end);
    let mut next = has_terminal.then(size);
    loop {
        if let Some(frame) = next
            && (to.write_all(&frame.encode()).await.is_err() || to.flush().await.is_err())
        {
            return std::future::pending().await;
        }
        next = tokio::select! {
            _ = resized.recv() => has_terminal.then(size),
            read = input.read(&mut buffer), if end.is_some() => match read {
                Ok(0) => end.take(),
                Ok(length) => Some(Frame::Input(buffer[..length].to_vec())),
                Err(error) => return error,
            },
        };
    }
}

/// Without a terminal, the usual size of 80 by 24.
fn size() -> Frame {
    tcgetwinsize(rustix::stdio::stdin())
        .map_or(Frame::Size(80, 24), |size| Frame::Size(size.ws_col, size.ws_row))
}

/// Sets the user's terminal to raw mode until this is dropped.
pub(super) struct RawMode(Option<Termios>);

impl RawMode {
    pub(super) fn begin() -> rustix::io::Result<Self> {
        if !io::stdin().is_terminal() {
            return Ok(Self(None));
        }
        let original = tcgetattr(rustix::stdio::stdin())?;
        let mut raw = original.clone();
        raw.make_raw();
        tcsetattr(rustix::stdio::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(Some(original)))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        if let Some(original) = &self.0 {
            // This fails only if the terminal is gone.
            let _ = tcsetattr(rustix::stdio::stdin(), OptionalActions::Now, original);
        }
    }
}
