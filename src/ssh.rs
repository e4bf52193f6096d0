//! `skein ssh`: opens a shell in a Machine, runs commands there, and copies files.

mod choice;
mod earlier;
mod files;
mod session;
mod terminal;

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{ArgAction, Subcommand};
use fly_toml::split_words;
use skein_api_client::Client;
use skein_api_types::session::{Action, Request};

use self::choice::MachineChoice;
pub(crate) use self::choice::Place;
use self::session::Session;
use self::terminal::RawMode;
use super::ctx::Ctx;
use super::out;

/// The exit code of a program that SIGPIPE has ended.
const CLOSED_PIPE: u8 = 141;

/// The subcommands of `skein ssh`.
#[derive(Debug, Subcommand)]
pub(crate) enum SshCommand {
    /// Opens a shell in a Machine, or runs a command there
    Console {
        #[command(flatten)]
        choice: MachineChoice,
        /// The command to run instead of a shell
        #[arg(short = 'C', long, default_value = "", hide_default_value = true)]
        command: String,
        /// Whether the command gets a terminal, which changes the bytes that pass [default: if input and output are one]
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
        pty: Option<bool>,
    },
    /// Files of a Machine: get, put
    #[command(subcommand)]
    Sftp(SftpCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum SftpCommand {
    /// Copies a file from a Machine
    Get {
        /// The file in the Machine
        remote: String,
        /// The new file on this host [default: the same name]
        local: Option<PathBuf>,
        #[command(flatten)]
        choice: MachineChoice,
    },
    /// Copies a file to a Machine
    Put {
        /// The file on this host
        local: PathBuf,
        /// The new file in the Machine [default: the same name]
        remote: Option<String>,
        /// Its permissions, in octal
        #[arg(short, long, default_value = "0644", value_parser = |text: &str| u32::from_str_radix(text, 8))]
        mode: u32,
        #[command(flatten)]
        choice: MachineChoice,
    },
}

/// Returns the exit code of the command.
pub(crate) async fn run(command: SshCommand, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let client = &ctx.client()?;
    let name_of = |path: &Path| path.file_name().map(PathBuf::from).context("the path has no file name");
    match command {
        SshCommand::Console { choice, command, pty } => {
            let words = split_words(&command)?;
            return console(client, &choice.find(client).await?, words, pty).await;
        }
        SshCommand::Sftp(SftpCommand::Get { remote, local, choice }) => {
            let local = local.map_or_else(|| name_of(remote.as_ref()), Ok)?;
            files::get(client, &choice.find(client).await?, &remote, &local).await?;
        }
        SshCommand::Sftp(SftpCommand::Put { local, remote, mode, choice }) => {
            let remote = remote.unwrap_or(name_of(&local)?.display().to_string());
            files::put(client, &choice.find(client).await?, &remote, &local, mode).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Connects the streams of this program to a command in a Machine, or to a shell. `pty` is the user's choice.
pub(crate) async fn console(
    client: &Client,
    place: &Place,
    words: Vec<String>,
    pty: Option<bool>,
) -> anyhow::Result<ExitCode> {
    let machine = place.machine;
    let has_terminal = pty.unwrap_or(io::stdin().is_terminal() && io::stdout().is_terminal());
    let action = Action::Run { command: words.clone(), has_terminal, is_unattended: false };
    let request = Request { action, user: place.user.clone() };
    let opened = Session::open(client, machine, &request).await;
    let result = match opened.with_context(|| format!("open a session in Machine {machine}"))? {
        Some(session) => {
            let _raw_mode = has_terminal.then(RawMode::begin).transpose().context("set up the terminal")?;
            session.run(tokio::io::stdin(), tokio::io::stdout(), tokio::io::stderr(), has_terminal).await
        }
        None if pty == Some(false) => {
            place.check_earlier_release()?;
            earlier::exec(client, &place.app, machine, words).await
        }
        None => {
            place.check_earlier_release()?;
            if !has_terminal {
                out::note(&format!(
                    "warning: Machine {machine} runs under an earlier version, so all bytes pass a terminal, which changes \
                     some; upgrade its node before you copy data this way"
                ));
            }
            earlier::terminal(client, machine, &words).await
        }
    };
    let is_closed_pipe = |error: &anyhow::Error| {
        error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
    };
    match result {
        Err(error) if is_closed_pipe(&error) => Ok(CLOSED_PIPE.into()),
        result => Ok(u8::try_from(result?).unwrap_or(1).into()),
    }
}
