//! The client of a session in a Machine.

use anyhow::{Context as _, bail};
use skein_api_client::session::{read_frame, read_greeting};
use skein_api_client::{ByteStream, Client};
use skein_api_types::session::{Frame, Request};
use skein_model::MachineId;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};

use super::terminal::send_input;

const LOST: &str = "the connection to the Machine was lost";

pub(super) struct Session(ByteStream);

impl Session {
    /// `None` if an earlier version has started the Machine, or runs on its node. Nothing has run then.
    pub(super) async fn open(
        client: &Client,
        machine: MachineId,
        request: &Request,
    ) -> anyhow::Result<Option<Self>> {
        let mut stream = client.terminal(machine, &request.to_words()).await?;
        let is_greeted = read_greeting(&mut stream).await.context(LOST)?;
        Ok(is_greeted.then_some(Self(stream)))
    }

    /// Passes the bytes until the process has ended, and returns its exit code.
    pub(super) async fn run(
        self,
        input: impl AsyncRead + Unpin,
        output: impl AsyncWrite + Unpin,
        errors: impl AsyncWrite + Unpin,
        has_terminal: bool,
    ) -> anyhow::Result<i32> {
        let (reader, writer) = tokio::io::split(self.0);
        tokio::select! {
            code = receive(BufReader::new(reader), output, errors) => code,
            error = send_input(input, writer, has_terminal, Frame::EndOfInput) => Err(error).context("read the input"),
        }
    }
}

async fn receive(
    mut from: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
    mut errors: impl AsyncWrite + Unpin,
) -> anyhow::Result<i32> {
    loop {
        match read_frame(&mut from).await.context(LOST)? {
            Frame::Output(bytes) => write(&mut output, &bytes).await.context("write the output")?,
            // Stderr may be closed.
            Frame::Error(bytes) => write(&mut errors, &bytes).await.unwrap_or_default(),
            Frame::Exit(code) => return Ok(code),
            Frame::Input(_) | Frame::EndOfInput | Frame::Size(..) => {
                bail!("the node sends a message of a client")
            }
        }
    }
}

async fn write(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stream_that_ends_without_an_exit_code_is_a_failure() {
        let frames = [Frame::Output(b"dump".into()), Frame::Error(b"note".into()), Frame::Exit(3)];
        let whole = frames.map(|frame| frame.encode()).concat();
        let mut output = Vec::new();
        let mut errors = Vec::new();
        assert_eq!(receive(&whole[..], &mut output, &mut errors).await.unwrap(), 3);
        assert_eq!([output, errors], [b"dump", b"note"]);
        for length in 0..whole.len() {
            let error = receive(&whole[..length], Vec::new(), Vec::new()).await.unwrap_err();
            assert_eq!(error.to_string(), LOST);
        }
    }
}
