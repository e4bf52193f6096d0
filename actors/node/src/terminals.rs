//! Terminals and other sessions in Machines of this node and of other nodes. Both ends of the backhaul stream are here.

mod session;

use std::io;
use std::time::Duration;

use skein_api_types::session::Request;
use skein_cluster::BoxFuture;
use skein_cluster::backhaul::FrameStream;
use skein_machine::privileged::Author;
use skein_machine::protocol::Program;
use skein_machine::session::SUBCOMMAND;
use skein_machine::{CommandSession, MachineError, Machines};
use skein_model::wire::{Frame, OpenTerminal, TerminalRefusal};
use skein_model::{NodeNumber, codec};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, copy, duplex, sink, split};

use self::session::Session;
use super::handle::NodeHandle;

/// The timeout for a stream to another node, and for that node's answer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the client may take to disconnect after the command has ended.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The bytes of a session that wait in each direction.
const SESSION_BUFFER: usize = 128 << 10;

/// A command that runs for a client in a Machine. Dropping this ends the command.
#[derive(Debug)]
pub enum Terminal {
    /// The Machine is on this node, and the client has sent a command.
    Local(CommandSession),
    /// The Machine is on this node, and the client has sent a [`Request`].
    Session(Session),
    /// The Machine is on another node. The stream carries raw bytes.
    Remote(FrameStream),
}

impl NodeHandle {
    /// Opens a terminal in a Machine of the node `to`, which may be this node.
    ///
    /// # Errors
    /// The Machine's node refuses, or does not answer.
    pub fn open_terminal(
        &self,
        to: NodeNumber,
        terminal: OpenTerminal,
    ) -> BoxFuture<'_, Result<Terminal, TerminalRefusal>> {
        Box::pin(async move {
            if to == self.number {
                start(&self.machines, terminal).await
            } else {
                self.open_remote(to, terminal).await.map(Terminal::Remote)
            }
        })
    }

    async fn open_remote(
        &self,
        to: NodeNumber,
        terminal: OpenTerminal,
    ) -> Result<FrameStream, TerminalRefusal> {
        let name = self.cluster_store.state().node_label(to).to_string();
        let no_answer = |reason: &str| TerminalRefusal {
            status: 503,
            error: format!("{name} does not answer: {reason}; see `skein status`"),
        };
        let stream = self.backhaul.open_terminal(to, terminal, OPEN_TIMEOUT).await;
        let mut stream = stream.map_err(|error| no_answer(&error.to_string()))?;
        let answer = match tokio::time::timeout(OPEN_TIMEOUT, stream.recv.next()).await {
            Ok(Ok(Some(Frame::Answer(Ok(answer))))) => answer,
            Ok(Err(error)) if error.is_unknown_frame() => {
                let name = self.cluster_store.state().node_label(stream.peer);
                let error = format!(
                    "{name} runs an older version, which opens terminals only for clients of its own API; upgrade it"
                );
                return Err(TerminalRefusal { status: 501, error });
            }
            Ok(Ok(Some(Frame::Refused(_)))) => {
                return Err(no_answer("another node does not reach it either"));
            }
            Ok(Err(error)) => return Err(no_answer(&error.to_string())),
            Ok(Ok(answer)) => return Err(no_answer(&format!("unexpected {answer:?}"))),
            Err(_) => return Err(no_answer("it has not started the command in time")),
        };
        let result: Result<(), TerminalRefusal> =
            codec::decode(&answer).map_err(|error| no_answer(&error.to_string()))?;
        result.map(|()| stream)
    }
}

impl Terminal {
    /// Connects a client with the terminal until the command ends or the client disconnects.
    pub async fn relay(self, client: impl AsyncRead + AsyncWrite) -> io::Result<()> {
        match self {
            // The session is only borrowed: dropping it ends the command.
            Self::Local(mut session) => {
                let stdin = session.stdin.pipe().ok_or(io::ErrorKind::BrokenPipe)?;
                relay(client, stdin, &mut session.stdout).await
            }
            Self::Session(session) => {
                let (near, far) = duplex(SESSION_BUFFER);
                let (output, input) = split(near);
                let serving = async {
                    session.serve(far).await;
                    // The relay ends when the client has all output.
                    std::future::pending().await
                };
                tokio::select! {
                    result = relay(client, input, output) => result,
                    result = serving => result,
                }
            }
            Self::Remote(stream) => {
                let (sender, receiver) = stream.split();
                relay(client, sender.into_raw(), receiver.into_raw()).await
            }
        }
    }
}

/// Serves a terminal in a Machine of this node for a client of another node's API.
pub(super) async fn serve(machines: &Machines, terminal: OpenTerminal, stream: FrameStream) {
    let machine = terminal.machine;
    let session = start(machines, terminal).await;
    let answer = session.as_ref().map(|_| ()).map_err(TerminalRefusal::clone);
    let (mut sender, receiver) = stream.split();
    if sender.send(Frame::Answer(Ok(codec::encode(&answer).into()))).await.is_err() {
        // The other node has closed the stream.
        return;
    }
    let Ok(session) = session else {
        // An error means that the other node has closed the stream.
        let _closed = sender.finish();
        return;
    };
    let client = tokio::io::join(receiver.into_raw(), sender.into_raw());
    if let Err(error) = session.relay(client).await {
        tracing::debug!(%machine, %error, "the connection of a terminal to another node failed");
    }
}

async fn start(machines: &Machines, terminal: OpenTerminal) -> Result<Terminal, TerminalRefusal> {
    let OpenTerminal { machine, command, by_operator } = terminal;
    let author = if by_operator { Author::Operator } else { Author::Organization };
    let refusal = |error: MachineError| TerminalRefusal { status: error.status(), error: error.to_string() };
    let request = Request::from_words(&command).transpose();
    let request = request.map_err(|error| refusal(MachineError::Command(format!("the session: {error}"))))?;
    let (program, args) = match request.as_ref().and_then(Request::plain_command) {
        Some((name, args)) => (Program::Named(name.clone()), args.to_vec()),
        None => (Program::Own, std::iter::once(SUBCOMMAND.to_owned()).chain(command).collect()),
    };
    match (machines.open(machine, program, args, author).await, request) {
        (Ok(process), None) => Ok(Terminal::Local(process)),
        (Ok(process), Some(request)) => Ok(Terminal::Session(Session::Running(Box::new((request, process))))),
        (Err(MachineError::Command(reason)), Some(_)) => Ok(Terminal::Session(Session::NotStarted(reason))),
        (Err(error), _) => Err(refusal(error)),
    }
}

async fn relay(
    client: impl AsyncRead + AsyncWrite,
    stdin: impl AsyncWrite + Unpin,
    stdout: impl AsyncRead + Unpin,
) -> io::Result<()> {
    let (from_client, to_client) = split(client);
    tokio::select! {
        () = forward_input(from_client, stdin) => Ok(()),
        result = forward_output(stdout, to_client) => result,
    }
}

/// Copies the client's input to the command until the client disconnects. Input that arrives after the command has
/// ended is discarded, because the command's last output and exit code may still be on their way to the client.
async fn forward_input(mut client: impl AsyncRead + Unpin, mut stdin: impl AsyncWrite + Unpin) {
    if copy(&mut client, &mut stdin).await.is_err() {
        // An error means that the client has disconnected.
        let _disconnected = copy(&mut client, &mut sink()).await;
    }
}

/// Copies the command's output to the client, and then gives the client time to disconnect.
async fn forward_output(
    mut stdout: impl AsyncRead + Unpin,
    mut client: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    copy(&mut stdout, &mut client).await?;
    client.shutdown().await?;
    // Closing a TCP connection with unread input resets it, and the client could lose the exit code. Until the client
    // disconnects, `forward_input` reads its input.
    tokio::time::sleep(CLOSE_TIMEOUT).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn client_gets_the_exit_code_when_its_input_arrives_after_the_command_has_ended() {
        // Given: a command that reads no more input, and whose last output has not arrived yet.
        let (mut user, client) = duplex(1);
        let (stdin, closed) = duplex(1);
        drop(closed);
        let (mut command, stdout) = duplex(64);

        let relaying = relay(client, stdin, stdout);
        let using = async {
            // The buffer holds one byte, so all but the last have been read when this returns.
            user.write_all(b"too late").await.unwrap();
            command.write_all(b"exit code").await.unwrap();
            drop(command);
            let mut received = String::new();
            user.read_to_string(&mut received).await.unwrap();
            drop(user);
            received
        };
        let (relayed, received) = tokio::join!(relaying, using);
        assert_eq!(received, "exit code");
        relayed.unwrap();
    }
}
