//! Sessions in a Machine that an earlier version has started, or whose node runs one. They pass no arbitrary bytes.

mod files;

use std::time::Duration;

use anyhow::{Context as _, ensure};
use skein_api_client::Client;
use skein_api_types::machines::MachineExec;
use skein_api_types::session::Frame;
use skein_machine::session::END_MARKER;
use skein_model::{AppName, MachineId};
use tokio::io::{AsyncRead, AsyncReadExt as _};

pub(super) use self::files::RemoteFile;
use super::terminal::{RawMode, send_input};
use crate::out;

/// How long the end of the connection may take after the exit code has begun to arrive.
const EXIT_CODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects this terminal to a command, or to a shell. Returns the exit code.
pub(super) async fn terminal(client: &Client, machine: MachineId, words: &[String]) -> anyhow::Result<i32> {
    let (reader, writer) = tokio::io::split(client.terminal(machine, words).await?);
    let _raw_mode = RawMode::begin().context("set up the terminal")?;
    let control_d = Frame::Input(vec![4]);
    tokio::select! {
        code = print_output(reader) => code?.context("the connection to the Machine was lost"),
        error = send_input(tokio::io::stdin(), writer, true, control_d) => Err(error).context("read the input"),
    }
}

/// Runs a command without a terminal and without input. Returns the exit code.
pub(super) async fn exec(
    client: &Client,
    app: &AppName,
    machine: MachineId,
    command: Vec<String>,
) -> anyhow::Result<i32> {
    let result = client.exec(app, &machine, &MachineExec { command, ..MachineExec::default() }).await?;
    out::relay(result.stdout.as_bytes(), result.stderr.as_bytes())?;
    ensure!(
        !result.stdout_truncated
            && !result.stderr_truncated
            && !result.stdout.contains(char::REPLACEMENT_CHARACTER),
        "the output is damaged, because the Machine's node runs an earlier version that passes only short text; upgrade it"
    );
    Ok(result.exit_code)
}

/// Prints the output of the terminal until the connection ends. Returns the exit code, or `None` when there is none.
async fn print_output(mut reader: impl AsyncRead + Unpin) -> anyhow::Result<Option<i32>> {
    let mut buffer = [0; 8 << 10];
    let mut pending = Vec::new();
    loop {
        let reading = reader.read(&mut buffer);
        let read = if pending.starts_with(END_MARKER) {
            // The exit code has no terminator: it ends with the connection. The node resets the connection if it has
            // not read all input.
            tokio::time::timeout(EXIT_CODE_TIMEOUT, reading).await.map_or(0, Result::unwrap_or_default)
        } else {
            reading.await?
        };
        if read == 0 {
            return Ok(exit_code(&pending));
        }
        pending.extend_from_slice(&buffer[..read]);
        let (output, remainder) = split_output(&pending);
        out::relay(output, &[])?;
        pending = remainder.to_vec();
    }
}

/// Splits received bytes into output to print, and the rest: the end marker and the exit code, or bytes that may be the
/// beginning of the marker.
fn split_output(bytes: &[u8]) -> (&[u8], &[u8]) {
    let marker = bytes.windows(END_MARKER.len()).position(|window| window == END_MARKER);
    let partial_marker_length =
        || (1..END_MARKER.len()).rev().find(|length| bytes.ends_with(&END_MARKER[..*length])).unwrap_or(0);
    bytes.split_at(marker.unwrap_or_else(|| bytes.len() - partial_marker_length()))
}

/// Parses the end marker and the exit code after it.
fn exit_code(bytes: &[u8]) -> Option<i32> {
    std::str::from_utf8(bytes.strip_prefix(END_MARKER)?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_separated_from_an_end_marker_that_arrives_in_pieces() {
        let received = [b"hello\r\n\0x", END_MARKER, b"42"].concat();
        assert_eq!(split_output(&received), received.split_at(9));
        let mut pending = Vec::new();
        let mut printed = Vec::new();
        for byte in &received {
            pending.push(*byte);
            let (output, remainder) = split_output(&pending);
            printed.extend_from_slice(output);
            pending = remainder.to_vec();
        }
        assert_eq!(printed, b"hello\r\n\0x");
        assert_eq!(exit_code(&pending), Some(42));
    }

    /// The exit code of a connection on which the two pieces arrive one after the other.
    async fn received_code(first: &[u8], second: &[u8]) -> Option<i32> {
        print_output(first.chain(second)).await.unwrap()
    }

    #[tokio::test]
    async fn exit_code_is_read_to_the_end_of_the_connection() {
        let first_digit = [END_MARKER, b"4"].concat();
        assert_eq!(received_code(&first_digit, b"2").await, Some(42));
        assert_eq!(received_code(END_MARKER, b"7").await, Some(7));
        assert_eq!(received_code(END_MARKER, b"").await, None, "the connection was lost");
    }
}
