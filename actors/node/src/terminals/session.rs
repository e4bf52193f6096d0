//! Connects the frames of a session with the pipes of its process.

use std::io;
use std::time::Duration;

use nix::errno::Errno;
use skein_api_types::session::{Action, Frame, GREETING, MAX_CONTENT, Request};
use skein_machine::session::{NOT_STARTED, read_frame};
use skein_machine::{CommandInput, CommandSession};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::net::unix::pipe;
use tokio::time::sleep;

/// How long the output may pause after the end of the process. Processes that it has left running keep the pipes open.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval of empty frames in a silent session. They show that a client is gone while its input waits.
const HEARTBEAT: Duration = Duration::from_secs(15);
/// The most bytes that a pipe holds, by Linux's default for `pipe-max-size`.
const MAX_PIPE_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub enum Session {
    Running(Box<(Request, CommandSession)>),
    /// With the reason.
    NotStarted(String),
}

impl Session {
    /// Serves the client until the process ends or the client is gone. After a failure the client gets no exit code.
    pub(super) async fn serve(self, mut client: impl AsyncRead + AsyncWrite + Unpin) {
        let result = match self {
            Self::Running(running) => run(&running.0, running.1, client).await,
            Self::NotStarted(reason) => {
                let frames = [Frame::Error(format!("{reason}\n").into()), Frame::Exit(NOT_STARTED)];
                client.write_all(&[GREETING, &frames.map(|frame| frame.encode()).concat()].concat()).await
            }
        };
        if let Err(error) = result {
            tracing::debug!(%error, "a session in a Machine has broken off");
        }
    }
}

async fn run(
    request: &Request,
    mut process: CommandSession,
    client: impl AsyncRead + AsyncWrite,
) -> io::Result<()> {
    let (from_client, mut to_client) = split(client);
    if request.plain_command().is_none() {
        let mut greeting = [0; GREETING.len()];
        process.stdout.read_exact(&mut greeting).await?;
        if greeting != GREETING {
            // An earlier version has started the Machine. The client learns that from these bytes.
            return to_client.write_all(&greeting).await;
        }
    }
    to_client.write_all(GREETING).await?;
    let CommandSession { mut stdin, mut stdout, mut stderr, mut ended } = process;
    if matches!(request.action, Action::Put { .. }) {
        // The helper removes the part of a file when its input breaks off.
        stdin.let_end_by_itself();
    }
    let input = pass_input(from_client, &mut stdin, request.takes_frames());
    let is_unattended = matches!(request.action, Action::Run { is_unattended: true, .. });

    let output = async {
        let mut buffers = [vec![0; MAX_CONTENT], vec![0; MAX_CONTENT]];
        let [output_buffer, error_buffer] = &mut buffers;
        let mut is_open = [true, true];
        let mut exit = None;
        while is_open.contains(&true) || exit.is_none() {
            let frame = tokio::select! {
                read = stdout.read(output_buffer), if is_open[0] => {
                    let length = read?;
                    is_open[0] = length > 0;
                    Frame::Output(output_buffer[..length].to_vec())
                }
                read = stderr.read(error_buffer), if is_open[1] => {
                    let length = read?;
                    is_open[1] = length > 0;
                    Frame::Error(error_buffer[..length].to_vec())
                }
                end = &mut ended, if exit.is_none() => {
                    exit = Some(end.map_err(|_| io::Error::other("the Machine has stopped"))?);
                    if is_unattended {
                        to_client.write_all(&Frame::Output(read_buffered(&stdout)?).encode()).await?;
                        to_client.write_all(&Frame::Error(read_buffered(&stderr)?).encode()).await?;
                        break;
                    }
                    continue;
                }
                () = sleep(HEARTBEAT), if exit.is_none() => Frame::Output(Vec::new()),
                () = sleep(LAST_OUTPUT_TIMEOUT), if exit.is_some() => break,
            };
            to_client.write_all(&frame.encode()).await?;
        }
        to_client.write_all(&Frame::Exit(exit.map_or(1, |exit| exit.shell_code())).encode()).await
    };
    tokio::select! {
        result = output => result,
        result = input => result,
    }
}

/// Returns the data that is in the pipe now. One read takes all of it.
fn read_buffered(pipe: &pipe::Receiver) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; MAX_PIPE_BYTES];
    // The runtime may not know yet that there is something to read.
    let length = match nix::unistd::read(pipe, &mut bytes) {
        Err(Errno::EAGAIN) => 0,
        result => result?,
    };
    bytes.truncate(length);
    Ok(bytes)
}

/// Runs until the client is gone.
async fn pass_input(
    mut client: impl AsyncRead + Unpin,
    stdin: &mut CommandInput,
    as_frames: bool,
) -> io::Result<()> {
    loop {
        let bytes = match read_frame(&mut client).await? {
            frame if as_frames => frame.encode(),
            Frame::Input(bytes) => bytes,
            Frame::EndOfInput => {
                stdin.close();
                continue;
            }
            Frame::Size(..) | Frame::Output(_) | Frame::Error(_) | Frame::Exit(_) => continue,
        };
        if let Some(pipe) = stdin.pipe()
            && pipe.write_all(&bytes).await.is_err()
        {
            // The process does not want the rest. Its exit code tells whether that is a failure.
            stdin.close();
        }
    }
}
