//! Runs commands beside a Machine's first process, in its namespaces.
//!
//! machine-init starts a command and sends the node the other ends of its pipes. The output of a command
//! therefore never waits behind the output of the Machine, or the other way around.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

use crate::config::influence::has_more_rights;
use crate::config::privileged::{self, Author};
use crate::error::MachineError;
use crate::protocol::{Process, Program, ToInit};
use crate::restart::Exit;

/// The maximum number of bytes that are kept of each output. The rest is read and dropped.
pub const MAX_OUTPUT: usize = 512 << 10;
/// The longest time that an [`Exec`] may take. A [`CommandSession`] has no limit.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// The commands and sessions that run in a Machine at once. Each takes descriptors and buffers of the node.
const MAX_COMMANDS: usize = 256;
/// The operator can still look into a Machine whose organization has taken them all.
const OPERATORS_COMMANDS: usize = 16;

/// A command to run in a Machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exec {
    /// The program, which is looked up in the Machine's `PATH`, and its arguments.
    pub command: Vec<String>,
    /// The command's standard input.
    pub stdin: Vec<u8>,
    /// How long the command may take, at most [`MAX_TIMEOUT`]. Then it is killed.
    pub timeout: Duration,
    /// The caller. An organization can't run commands beside a process of a user that the operator chose.
    pub author: Author,
}

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Executed {
    /// How the command ended.
    pub exit: Exit,
    /// Its standard output, at most [`MAX_OUTPUT`] bytes.
    pub stdout: Vec<u8>,
    /// Its standard error, at most [`MAX_OUTPUT`] bytes.
    pub stderr: Vec<u8>,
    /// Whether there was more standard output.
    pub stdout_truncated: bool,
    /// Whether there was more standard error.
    pub stderr_truncated: bool,
}

/// The commands that are running beside a Machine's process, by number, with their callers.
#[derive(Debug, Default)]
pub(crate) struct RunningCommands(Mutex<BTreeMap<u64, Caller>>);

#[derive(Debug)]
struct Caller {
    started: Option<oneshot::Sender<Result<Pipes, String>>>,
    ended: oneshot::Sender<Exit>,
    /// The input of a command that is being killed. If it ended first, the command would take a part for the whole.
    kept_input: Option<pipe::Sender>,
}

/// Standard input, output and error.
type Pipes = [OwnedFd; 3];

impl RunningCommands {
    fn add(&self, id: u64, caller: Caller, author: Author) -> Result<(), MachineError> {
        let limit = match author {
            Author::Operator => MAX_COMMANDS + OPERATORS_COMMANDS,
            Author::Organization => MAX_COMMANDS,
        };
        let mut commands = self.lock();
        if commands.len() >= limit {
            let text = format!("{limit} commands and sessions run in the Machine already; end some of them");
            return Err(MachineError::Precondition(text));
        }
        commands.insert(id, caller);
        Ok(())
    }

    /// machine-init has started the command and sent its pipes, or could not start it.
    pub(crate) fn on_started(&self, id: u64, outcome: Result<Vec<OwnedFd>, String>) {
        let lost = |_| "its pipes were lost: this node has too many open files".to_owned();
        let outcome = outcome.and_then(|pipes| Pipes::try_from(pipes).map_err(lost));
        let failed = outcome.is_err();
        let mut commands = self.lock();
        if let Some(started) = commands.get_mut(&id).and_then(|caller| caller.started.take()) {
            // Fails if the caller has given up, which has killed the command.
            let _abandoned = started.send(outcome);
        }
        if failed {
            commands.remove(&id);
        }
    }

    pub(crate) fn on_ended(&self, id: u64, exit: Exit) {
        let caller = self.lock().remove(&id);
        if let Some(caller) = caller {
            // Fails if the caller has given up.
            let _abandoned = caller.ended.send(exit);
        }
    }

    /// The Machine's process has ended, and all commands with it. Their callers get an error.
    pub(crate) fn clear(&self) {
        self.lock().clear();
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Caller>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts commands beside a Machine's process.
#[derive(Debug, Clone)]
pub(crate) struct CommandRunner {
    pub(crate) orders: mpsc::Sender<ToInit>,
    pub(crate) commands: Arc<RunningCommands>,
    /// The Machine's first process. A command gets its environment and working directory, and its user if the
    /// operator starts the command.
    pub(crate) first_process: Process,
    /// `false` if commands would be this host's programs, and organizations may run only images.
    pub(crate) admits_organization: bool,
}

/// A running command with connected input and output. Dropping the session kills the command.
#[derive(Debug)]
pub struct CommandSession {
    pub stdin: CommandInput,
    pub stdout: pipe::Receiver,
    pub stderr: pipe::Receiver,
    /// Receives the exit of the command.
    pub ended: oneshot::Receiver<Exit>,
}

/// The standard input of a command. Dropping it kills the command.
#[derive(Debug)]
pub struct CommandInput(KillOnDrop);

impl CommandInput {
    /// `None` once it is closed.
    pub fn pipe(&mut self) -> Option<&mut pipe::Sender> {
        self.0.input.as_mut()
    }

    pub fn close(&mut self) {
        self.0.input = None;
    }

    /// Dropping this will only close the input.
    pub fn let_end_by_itself(&mut self) {
        self.0.kills = false;
    }
}

/// Kills a command whose caller has given up.
#[derive(Debug)]
struct KillOnDrop {
    runner: CommandRunner,
    id: u64,
    input: Option<pipe::Sender>,
    kills: bool,
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if self.kills
            && let Some(caller) = self.runner.commands.lock().get_mut(&self.id)
        {
            caller.kept_input = self.input.take();
            // Otherwise the Machine has ended, or the node does.
            if let Err(TrySendError::Full(order)) = self.runner.orders.try_send(ToInit::EndExec(self.id))
                && let Ok(runtime) = Handle::try_current()
            {
                let orders = self.runner.orders.clone();
                runtime.spawn(async move { orders.send(order).await });
            }
        }
    }
}

impl CommandRunner {
    /// Runs a command and waits for its end. `until_started` is dropped once the command runs.
    pub(crate) async fn run(&self, exec: Exec, until_started: impl Send) -> Result<Executed, MachineError> {
        let Some((name, args)) = exec.command.split_first().filter(|(name, _)| !name.is_empty()) else {
            return Err(MachineError::Command("command is empty; name a program".into()));
        };
        if exec.command.iter().any(|word| word.contains('\0')) {
            return Err(MachineError::Command("the command contains a zero byte".into()));
        }
        let working = async {
            let (_guard, pipes, end) =
                self.start(Program::Named(name.clone()), args.to_vec(), exec.author).await?;
            drop(until_started);
            collect_output(pipes, &exec.stdin, end).await.map_err(|_| machine_ended())
        };
        let timeout = exec.timeout.min(MAX_TIMEOUT);
        tokio::time::timeout(timeout, working).await.map_err(|_| MachineError::ExecDeadline(timeout))?
    }

    /// Starts a program in the Machine, and connects its input and output.
    pub(crate) async fn open(
        &self,
        program: Program,
        args: Vec<String>,
        author: Author,
    ) -> Result<CommandSession, MachineError> {
        let (mut guard, [stdin, stdout, stderr], ended) = self.start(program, args, author).await?;
        let failed = |error: io::Error| {
            MachineError::Unavailable(format!("the pipes of the command can't be used: {error}"))
        };
        guard.input = Some(pipe::Sender::from_owned_fd(stdin).map_err(failed)?);
        Ok(CommandSession {
            stdin: CommandInput(guard),
            stdout: pipe::Receiver::from_owned_fd(stdout).map_err(failed)?,
            stderr: pipe::Receiver::from_owned_fd(stderr).map_err(failed)?,
            ended,
        })
    }

    async fn start(
        &self,
        program: Program,
        args: Vec<String>,
        author: Author,
    ) -> Result<(KillOnDrop, Pipes, oneshot::Receiver<Exit>), MachineError> {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let run_as = match author {
            Author::Operator => self.first_process.run_as,
            Author::Organization if !self.admits_organization => return Err(MachineError::ImagesOnly),
            Author::Organization => {
                let nobody = privileged::nobody()?;
                // Even as another user, the command would share `/tmp` and loopback with the first process.
                if has_more_rights(self.first_process.run_as) {
                    return Err(MachineError::MoreRights("run commands in it"));
                }
                Some(nobody)
            }
        };
        let process = Process { program, args, run_as, ..self.first_process.clone() };
        let place = self.orders.reserve().await.map_err(|_| machine_ended())?;
        let id = LAST.fetch_add(1, Ordering::Relaxed);
        let (started, pipes) = oneshot::channel();
        let (ended, end) = oneshot::channel();
        self.commands.add(id, Caller { started: Some(started), ended, kept_input: None }, author)?;
        let guard = KillOnDrop { runner: self.clone(), id, input: None, kills: true };
        place.send(ToInit::Exec(id, Box::new(process)));
        let pipes = pipes.await.map_err(|_| machine_ended())?.map_err(MachineError::Command)?;
        Ok((guard, pipes, end))
    }
}

fn machine_ended() -> MachineError {
    MachineError::Precondition("the Machine's process ended meanwhile".into())
}

/// Writes the input of a command and reads its output until the command ends. Processes that it left running
/// may keep its pipes open, so the end of the pipes is not waited for.
async fn collect_output(
    [stdin, stdout, stderr]: Pipes,
    input: &[u8],
    mut end: oneshot::Receiver<Exit>,
) -> io::Result<Executed> {
    let mut stdin = pipe::Sender::from_owned_fd(stdin)?;
    let mut out = Output::new(stdout)?;
    let mut err = Output::new(stderr)?;
    let exit = {
        let feeding = async move {
            // A command may end, or close its input, before it has read everything.
            let _unread = stdin.write_all(input).await;
            drop(stdin);
            std::future::pending::<()>().await;
        };
        let reading = async { tokio::join!(out.read(), err.read()) };
        tokio::pin!(feeding, reading);
        let mut outputs_closed = false;
        loop {
            tokio::select! {
                exit = &mut end => break exit.map_err(io::Error::other)?,
                () = &mut feeding => {}
                _ = &mut reading, if !outputs_closed => outputs_closed = true,
            }
        }
    };
    out.read_buffered();
    err.read_buffered();
    Ok(Executed {
        exit,
        stdout: out.bytes,
        stderr: err.bytes,
        stdout_truncated: out.is_truncated,
        stderr_truncated: err.is_truncated,
    })
}

struct Output {
    pipe: pipe::Receiver,
    /// At most [`MAX_OUTPUT`] bytes.
    bytes: Vec<u8>,
    /// Whether further bytes were dropped.
    is_truncated: bool,
}

impl Output {
    fn new(pipe: OwnedFd) -> io::Result<Self> {
        Ok(Self { pipe: pipe::Receiver::from_owned_fd(pipe)?, bytes: Vec::new(), is_truncated: false })
    }

    fn append(&mut self, piece: &[u8]) {
        let room = MAX_OUTPUT - self.bytes.len();
        self.bytes.extend_from_slice(&piece[..piece.len().min(room)]);
        self.is_truncated |= piece.len() > room;
    }

    /// Reads until the end of the pipe.
    async fn read(&mut self) {
        let mut piece = [0; 8 << 10];
        while let Ok(read @ 1..) = self.pipe.read(&mut piece).await {
            self.append(&piece[..read]);
        }
    }

    /// Reads the data that is in the pipe already.
    fn read_buffered(&mut self) {
        let mut piece = [0; 8 << 10];
        // At most 128 KiB, twice the default capacity of a pipe. Later output comes from other processes.
        for _ in 0..16 {
            // Read directly, because the runtime may not know yet that there is something to read.
            match nix::unistd::read(&self.pipe, &mut piece) {
                Ok(read @ 1..) => self.append(&piece[..read]),
                Ok(0) | Err(_) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller() -> Caller {
        Caller { started: None, ended: oneshot::channel().0, kept_input: None }
    }

    #[test]
    fn commands_of_a_machine_are_limited_and_the_operator_has_further_ones() {
        let commands = RunningCommands::default();
        let admitted = |author| {
            (0..1_000)
                .take_while(|_| {
                    let id = commands.lock().len() as u64;
                    commands.add(id, caller(), author).is_ok()
                })
                .count()
        };
        assert_eq!(admitted(Author::Organization), MAX_COMMANDS);
        assert_eq!(admitted(Author::Operator), OPERATORS_COMMANDS);
    }

    #[tokio::test]
    async fn every_abandoned_command_is_ended_although_the_queue_of_orders_is_full() {
        let (orders, mut received) = mpsc::channel(1);
        let first_process = Process {
            program: Program::Own,
            args: Vec::new(),
            env: Vec::new(),
            dir: "/".into(),
            run_as: None,
        };
        let runner =
            CommandRunner { orders, commands: Arc::default(), first_process, admits_organization: true };
        for id in 0..10 {
            runner.commands.add(id, caller(), Author::Operator).unwrap();
            drop(KillOnDrop { runner: runner.clone(), id, input: None, kills: true });
        }
        drop(runner);
        let mut ended = Vec::new();
        while let Some(ToInit::EndExec(id)) = received.recv().await {
            ended.push(id);
        }
        ended.sort_unstable();
        assert_eq!(ended, Vec::from_iter(0..10));
    }
}
