//! Runs the user's own commands, on this host and in Machines.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use skein_api_client::session::{read_frame, read_greeting};
use skein_api_client::{CallError, Client};
use skein_api_types::machines::MachineExec;
use skein_api_types::session::{Action, Frame, Request};
use skein_faults::inventory::{self, Inventory};
use skein_faults::{ChaosError, place};
use skein_model::random::Seed;
use skein_model::{AppName, MachineId};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

/// How much of the end of a command's output is kept, in bytes.
const MAX_OUTPUT: usize = 64 << 10;
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The 60 s for which the Machines API runs a command, and the time for the call.
const EARLIER_EXEC_TIMEOUT: Duration = Duration::from_secs(75);

/// How commands run on this host.
#[derive(Clone)]
pub struct Shell {
    /// The subcommand of this binary that runs a line, with all output on stdout. It ends all processes of that line
    /// when its stdin is closed, and so also when this process is killed.
    pub subcommand: &'static str,
    pub directory: PathBuf,
    pub variables: BTreeMap<String, OsString>,
}

/// Why a command has not succeeded.
#[derive(Debug, thiserror::Error)]
pub(super) enum CommandError {
    #[error("exit code {0}")]
    Exit(i32),
    #[error("{}", crate::record::STEP_TIMED_OUT)]
    TimedOut,
    /// The error of a command of `skein`.
    #[error("{0}")]
    Refused(String),
    #[error("start it: {0}")]
    Io(#[from] io::Error),
    #[error("the Machine's process ended meanwhile, or its node was lost: {0}")]
    Lost(io::Error),
    #[error("{}", .0.message())]
    Call(#[from] CallError),
    #[error(transparent)]
    Place(#[from] ChaosError),
}

fn check_exit(code: i32) -> Result<(), CommandError> {
    if code == 0 { Ok(()) } else { Err(CommandError::Exit(code)) }
}

impl Shell {
    /// Runs a line until it ends, or until `expired` completes.
    pub(super) async fn run(
        &self,
        line: &str,
        expired: impl Future<Output = ()>,
        output: &mut String,
    ) -> Result<(), CommandError> {
        let mut command = Command::new("/proc/self/exe");
        command.args([self.subcommand, line]).current_dir(&self.directory).envs(&self.variables);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take().expect("invariant: the output is piped");
        let ending = async {
            let in_time = tokio::select! {
                status = child.wait() => Ok(status),
                () = expired => Err(CommandError::TimedOut),
            };
            drop(stdin);
            let status = child.wait().await?;
            in_time??;
            check_exit(status.code().unwrap_or(1))
        };
        let (result, tail) = tokio::join!(ending, read_tail(stdout));
        *output = tail?;
        result
    }
}

async fn read_tail(mut output: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut tail = Tail::default();
    let mut buffer = vec![0; MAX_OUTPUT];
    while let length @ 1.. = output.read(&mut buffer).await? {
        tail.push(&buffer[..length]);
    }
    Ok(tail.into_text())
}

/// The last [`MAX_OUTPUT`] bytes of an output.
#[derive(Default)]
struct Tail {
    bytes: VecDeque<u8>,
    left_out: usize,
}

impl Tail {
    fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend(bytes);
        self.left_out += self.bytes.drain(..self.bytes.len().saturating_sub(MAX_OUTPUT)).len();
    }

    fn into_text(mut self) -> String {
        let text = String::from_utf8_lossy(self.bytes.make_contiguous());
        match self.left_out {
            0 => text.into_owned(),
            left_out => format!("[{left_out} bytes are left out]\n{text}"),
        }
    }
}

/// Runs a command in each started Machine of a place, in all at once, until it ends or `expired` completes.
pub(super) async fn exec(
    client: &Client,
    machines: &str,
    words: &[String],
    expired: impl Future<Output = ()>,
    mut rng: Seed,
    output: &mut String,
) -> Result<(), CommandError> {
    let inventory = Inventory::read(&client.with_timeout(CALL_TIMEOUT)).await?;
    let (names, within) = place::split_narrowing(machines);
    let machines = inventory::started(inventory.machines(names, within, &mut rng)?, names)?;

    let expired = expired.shared();
    let runs = machines.iter().map(|machine| {
        let identity = &machine.identity;
        exec_until(client, &identity.app, identity.id, words, expired.clone())
    });
    let runs = join_all(Vec::from_iter(runs)).await;

    let mut first_failure = Ok(());
    for (machine, (result, tail)) in machines.iter().zip(runs) {
        if machines.len() > 1 {
            *output += &format!("[{} in {}]\n", machine.identity.id, machine.identity.region);
        }
        *output += &tail;
        first_failure = first_failure.and(result);
    }
    first_failure
}

/// Returns the result, and the end of the output.
async fn exec_until(
    client: &Client,
    app: &AppName,
    machine: MachineId,
    words: &[String],
    expired: impl Future<Output = ()>,
) -> (Result<(), CommandError>, String) {
    let mut tail = Tail::default();
    // The node kills the command when its session is closed.
    let result = tokio::select! {
        result = exec_in_session(client, app, machine, words, &mut tail) => result,
        () = expired => Err(CommandError::TimedOut),
    };
    (result, tail.into_text())
}

/// Unlike the `exec` of the Machines API, a session has no limit for its time or its output.
async fn exec_in_session(
    client: &Client,
    app: &AppName,
    machine: MachineId,
    words: &[String],
    tail: &mut Tail,
) -> Result<(), CommandError> {
    let action = Action::Run { command: words.to_vec(), has_terminal: false, is_unattended: true };
    let mut stream = client.terminal(machine, &Request { action, user: None }.to_words()).await?;
    if !read_greeting(&mut stream).await.map_err(CommandError::Lost)? {
        return exec_in_earlier_version(client, app, machine, words, tail).await;
    }

    let sent = stream.write_all(&Frame::EndOfInput.encode()).await;
    let mut stream = BufReader::new(stream);
    loop {
        match read_frame(&mut stream).await {
            Ok(Frame::Output(bytes) | Frame::Error(bytes)) => tail.push(&bytes),
            // A command may end before the end of its input is sent.
            Ok(Frame::Exit(code)) => return check_exit(code),
            Ok(Frame::Input(_) | Frame::EndOfInput | Frame::Size(..)) => {
                return Err(CommandError::Lost(io::ErrorKind::InvalidData.into()));
            }
            Err(error) => return Err(CommandError::Lost(sent.err().unwrap_or(error))),
        }
    }
}

/// A version without sessions ends a command after 60 s, and returns only the beginning of a long output.
async fn exec_in_earlier_version(
    client: &Client,
    app: &AppName,
    machine: MachineId,
    words: &[String],
    tail: &mut Tail,
) -> Result<(), CommandError> {
    let request = MachineExec { command: words.to_vec(), ..MachineExec::default() };
    let response = client.with_timeout(EARLIER_EXEC_TIMEOUT).exec(app, &machine, &request).await?;

    tail.push(response.stdout.as_bytes());
    tail.push(response.stderr.as_bytes());
    if response.stdout_truncated || response.stderr_truncated {
        tail.push(b"\n[the end is missing, because the Machine runs under an earlier version]\n");
    }
    check_exit(response.exit_code)
}

#[cfg(test)]
mod tests {
    use axum::routing::post;
    use axum::{Json, Router};
    use http::StatusCode;
    use hyper_util::rt::TokioIo;
    use skein_api_types::session::GREETING;
    use tokio_util::sync::CancellationToken;

    use super::*;

    /// Starts a node that sends these bytes in each session, and then nothing more.
    #[expect(clippy::disallowed_methods, reason = "the tasks end with the runtime of the test")]
    async fn node(sent: Vec<u8>) -> Client {
        let session = async move |request: axum::extract::Request| {
            tokio::spawn(async move {
                let mut stream = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
                stream.write_all(&sent).await.unwrap();
                std::future::pending::<()>().await;
            });
            (StatusCode::SWITCHING_PROTOCOLS, [("connection", "upgrade"), ("upgrade", "skein")])
        };
        let executed = serde_json::json!({
            "exit_code": 2, "exit_signal": 0, "stdout": "begun", "stderr": "", "stdout_truncated": true,
        });
        let router = Router::new()
            .route("/skein/v1/machines/{machine}/terminal", post(session))
            .route("/v1/apps/db/machines/{machine}/exec", post(async move || Json(executed)));

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(skein_http::serve(listener, router, |_| (), CancellationToken::new()));
        Client::internal(&url, "token")
    }

    async fn run(sent: Vec<u8>) -> (String, String) {
        let client = node(sent).await;
        let app = "db".parse().unwrap();
        let words = ["test".to_owned()];
        let (result, output) =
            exec_until(&client, &app, MachineId::from_bits(1), &words, std::future::pending()).await;
        (result.unwrap_err().to_string(), output)
    }

    #[tokio::test]
    async fn long_output_keeps_its_end() {
        let frames = [Frame::Output(vec![b'.'; 1 << 20]), Frame::Error(b"3 failed".into()), Frame::Exit(1)];

        let (error, output) = run([GREETING, &frames.map(|frame| frame.encode()).concat()].concat()).await;

        assert_eq!(error, "exit code 1");
        assert!(output.starts_with("[983048 bytes are left out]\n...") && output.ends_with("...3 failed"));
    }

    #[tokio::test]
    async fn version_without_sessions_runs_the_command_and_its_missing_end_is_named() {
        let (error, output) = run(b"/dev/null/session: Not a directory".into()).await;

        assert_eq!(error, "exit code 2");
        assert!(output.starts_with("begun\n[the end is missing"), "{output}");
    }
}
