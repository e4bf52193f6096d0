//! `skein run`: runs a command beside a testbed of its own.
//!
//! The testbed has a daemon, which gets a signal when this process ends. So the testbed and the command end even after
//! `kill -9`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skein_api_types::ClusterJson;
use skein_model::AppName;
use skein_testbed::{ClusterDir, ClusterName, Home};
use tokio::process::Command;

use super::args::ClusterArgs;
use super::daemon::{Daemon, Order, Started};
use super::project::Project;
use crate::ctx::{Ctx, RUN_PREFIX, testbed_client};
use crate::signals::{End, Signals};
use crate::{out, snapshot};

/// The variable with the name of the testbed. It also marks the processes of the command.
const MARK: &str = "SKEIN_RUN";
/// The exit codes for a cluster that did not start and for a command that did not, as `env` has them.
const NO_CLUSTER: u8 = 125;
const NO_COMMAND: u8 = 127;
/// How long a command may take to end after a signal.
const END_TIMEOUT: Duration = Duration::from_secs(10);
/// How often, and with which pause, the processes of the command are killed until none is left.
const KILL_ROUNDS: u32 = 500;
const KILL_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    options: ClusterArgs,
    /// Where the snapshot of a failed run goes [default: skein-run-….html in the current directory]
    #[arg(long, value_name = "FILE")]
    snapshot: Option<PathBuf>,
    /// The command, such as npm test
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

pub(crate) async fn run_command(args: RunArgs, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(ctx.cluster.is_none(), "`skein run` always starts a new cluster; leave out --cluster");
    let dir = Home::new(ctx.state_root()?)
        .cluster(&format!("{RUN_PREFIX}{:012x}", fastrand::u64(..1 << 48)).parse()?);
    let mut signals = Signals::new()?;
    let code = start_and_run(args, &dir, &mut signals).await.unwrap_or_else(|error| {
        out::error(&error);
        NO_CLUSTER
    });
    let ended = end_processes(dir.name()).await;
    skein_testbed::end(&dir).await?;
    ended.map(|()| code.into())
}

async fn start_and_run(args: RunArgs, dir: &ClusterDir, signals: &mut Signals) -> anyhow::Result<u8> {
    let RunArgs { options, snapshot, command } = args;
    Project::read(&options.files(), &options.secrets, &[])?;
    let order = Order { options, command: Vec::new(), ends_with_parent: true };
    let code = match Daemon::start(&order, dir, signals).await? {
        Started::Interrupted(end) => return Ok(end.code()),
        Started::Unready(error) => {
            out::error(&anyhow::anyhow!(error));
            NO_CLUSTER
        }
        Started::Ready(cluster, app) => {
            super::collectors::warn(&cluster).await?;
            let variables = environment(&cluster, app.as_ref(), dir).await?;
            match wait_for(Command::new(&command[0]).args(&command[1..]).envs(variables), signals).await {
                Ok(code) => code,
                Err(error) => {
                    out::error(&anyhow::Error::from(error).context(format!("run {}", command[0].display())));
                    return Ok(NO_COMMAND);
                }
            }
        }
    };
    if code != 0 && code != End::INTERRUPTED.code() {
        let file = snapshot.unwrap_or_else(|| format!("skein-{}.html", dir.name()).into());
        let saving = async {
            let cluster = dir.read_description()?.context("the cluster has ended")?;
            snapshot::save(&testbed_client(&cluster)?, &file).await
        };
        out::note(&match saving.await {
            Ok(()) => {
                format!("{} shows the cluster's last requests and logs; open it in a browser", file.display())
            }
            Err(error) => format!("warning: there is no snapshot: {error:#}"),
        });
    }
    Ok(code)
}

/// Runs the command, and returns the exit code for it.
async fn wait_for(command: &mut Command, signals: &mut Signals) -> io::Result<u8> {
    let mut child = command.kill_on_drop(true).spawn()?;
    let end = tokio::select! {
        status = child.wait() => {
            let status = status?;
            return Ok(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8);
        }
        end = signals.next() => end,
    };
    // A terminal has sent Ctrl-C to the command too.
    let has_signal = end == End::INTERRUPTED && io::stdin().is_terminal();
    if let (Some(pid), End::Signal(number), false) = (child.id(), end, has_signal) {
        kill(Pid::from_raw(pid as i32), Signal::try_from(i32::from(number))?)?;
    }
    tokio::select! {
        status = child.wait() => drop(status?),
        _ = signals.next() => {}
        () = tokio::time::sleep(END_TIMEOUT) => {}
    }
    Ok(end.code())
}

/// The variables of the command.
pub(crate) async fn environment(
    cluster: &ClusterJson,
    first: Option<&AppName>,
    dir: &ClusterDir,
) -> anyhow::Result<BTreeMap<String, OsString>> {
    let mut variables = BTreeMap::new();
    let mut set = |names: &[&str], value: OsString| {
        variables.extend(names.iter().map(|name| ((*name).to_owned(), value.clone())))
    };
    set(&[MARK], cluster.name.clone().into());
    set(&["SKEIN_API_URL", "FLY_FLAPS_BASE_URL"], cluster.api.url.clone().into());
    set(&["SKEIN_API_TOKEN", "FLY_API_TOKEN"], cluster.api.token.clone().into());
    for (app, urls) in testbed_client(cluster)?.urls().await? {
        let url = urls.direct.unwrap_or(urls.url).trim_end_matches('/').to_owned();
        out::note(&format!("{app} is at {url}"));
        set(&[&format!("SKEIN_URL_{}", app.as_str().to_uppercase().replace('-', "_"))], url.clone().into());
        set(&["SKEIN_URL"][..usize::from(first == Some(&app))], url.into());
    }
    // The last variables replace a program's CAs, so the file has those that it would have trusted too.
    let own = std::path::absolute(dir.ca_pem())?;
    let usual = ["NODE_EXTRA_CA_CERTS", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"]
        .into_iter()
        .filter_map(std::env::var_os);
    let files =
        usual.map(PathBuf::from).chain(openssl_probe::probe().cert_file).filter(|file| file.is_file());
    let texts = files
        .chain([own.clone()])
        .map(|file| std::fs::read(&file).with_context(|| format!("read {}", file.display())));
    let bundle = std::path::absolute(dir.scratch_file("authorities.pem"))?;
    std::fs::write(&bundle, texts.collect::<anyhow::Result<Vec<_>>>()?.join(&b'\n'))
        .context("write the CAs")?;
    set(&["SKEIN_CA"], own.into());
    set(&["SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"], bundle.into());
    Ok(variables)
}

/// Kills the command of a run and all that it has started, also what has left its process group.
pub(super) async fn end_processes(name: &ClusterName) -> anyhow::Result<()> {
    let mark = format!("{MARK}={name}");
    for _ in 0..KILL_ROUNDS {
        let processes = std::fs::read_dir("/proc").context("list the processes")?.flatten();
        let marked = processes.filter_map(|process| {
            let pid = Pid::from_raw(process.file_name().to_str()?.parse().ok()?);
            let variables = std::fs::read(process.path().join("environ")).ok()?;
            variables.split(|byte| *byte == 0).any(|variable| variable == mark.as_bytes()).then_some(pid)
        });
        if marked.filter(|pid| kill(*pid, Signal::SIGKILL).is_ok()).count() == 0 {
            return Ok(());
        }
        tokio::time::sleep(KILL_PAUSE).await;
    }
    out::note("warning: some processes of the command have not ended after SIGKILL");
    Ok(())
}
