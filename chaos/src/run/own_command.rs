//! Runs the user's own commands, on this host and in Machines.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use skein_api_client::{CallError, Client};
use skein_api_types::machines::MachineExec;
use skein_model::random::Seed;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;
use tokio::time::Instant;

use crate::error::ChaosError;
use crate::inventory::{self, Inventory, KnownMachine};
use crate::place;

/// How much of the end of a command's output is kept, in bytes.
const MAX_OUTPUT: usize = 64 << 10;
/// The longest time for which the API runs a command in a Machine.
const MAX_EXEC: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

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
    #[error("it had not ended in time, and was killed; `within` gives it longer")]
    TimedOut,
    /// The error of a command of `skein`.
    #[error("{0}")]
    Refused(String),
    #[error("start it: {0}")]
    Io(#[from] io::Error),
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
    let mut tail = VecDeque::new();
    let mut left_out = 0;
    let mut buffer = vec![0; MAX_OUTPUT];
    while let length @ 1.. = output.read(&mut buffer).await? {
        tail.extend(&buffer[..length]);
        left_out += tail.drain(..tail.len().saturating_sub(MAX_OUTPUT)).len();
    }
    let text = String::from_utf8_lossy(tail.make_contiguous());
    Ok(if left_out == 0 { text.into_owned() } else { format!("[{left_out} bytes are left out]\n{text}") })
}

/// Runs a command in each started Machine of a place, in all at once.
pub(super) async fn exec(
    client: &Client,
    machines: &str,
    words: Vec<String>,
    timeout: Duration,
    mut rng: Seed,
    output: &mut String,
) -> Result<(), CommandError> {
    let inventory = Inventory::read(&client.with_timeout(CALL_TIMEOUT)).await?;
    let (names, within) = place::split_narrowing(machines);
    let machines = inventory::started(inventory.machines(names, within, &mut rng)?, names)?;
    // The API takes whole seconds.
    let timeout = Duration::from_secs_f64(timeout.min(MAX_EXEC).as_secs_f64().ceil().max(1.0));
    let request = MachineExec { command: words, timeout: timeout.as_secs(), ..MachineExec::default() };
    let client = client.with_timeout(timeout + CALL_TIMEOUT);
    let began = Instant::now();
    let call = |machine: &KnownMachine| {
        client.exec(&machine.identity.app, &machine.identity.id, &request).into_future()
    };
    let calls: Vec<_> = machines.iter().copied().map(call).collect();
    let mut result = Ok(());
    for (machine, response) in machines.iter().zip(join_all(calls).await) {
        if let Ok(response) = &response {
            if machines.len() > 1 {
                *output += &format!("[{} in {}]\n", machine.identity.id, machine.identity.region);
            }
            *output += &read_tail(response.stdout.as_bytes().chain(response.stderr.as_bytes())).await?;
        }
        result = result
            .and(response.map_err(CommandError::from).and_then(|response| check_exit(response.exit_code)));
    }
    if result.is_err() && began.elapsed() >= timeout { Err(CommandError::TimedOut) } else { result }
}
