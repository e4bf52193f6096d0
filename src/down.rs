//! `skein down` and `skein stop`: end a testbed on this host.

use std::process::ExitCode;

use clap::Args;
use skein_testbed::{ClusterName, DownResult, Home};

use super::ctx::{Ctx, running};
use super::out;

/// The arguments of `skein down` and `skein stop`.
#[derive(Debug, Args)]
pub(crate) struct DownArgs {
    /// The cluster's name; --cluster means the same
    #[arg(long)]
    name: Option<ClusterName>,
}

/// Runs `skein down`. An unknown name is not an error.
pub(crate) async fn run(args: DownArgs, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let name = ctx.testbed_name(args.name)?;
    let root = ctx.state_root()?;
    let dir = Home::new(root.clone()).cluster(&name);
    let was_kept = dir.is_kept();
    out::note(&match skein_testbed::end(&dir).await? {
        DownResult::Leftovers if was_kept => format!("the stopped cluster {name} is deleted"),
        DownResult::Running => format!("cluster {name} is down"),
        DownResult::Leftovers => format!("cluster {name} was not running; what it had left is removed"),
        DownResult::NotFound => match running(&root)?.as_slice() {
            [] => format!("there is no cluster {name}"),
            [only] => {
                format!("there is no cluster {name}; `skein down --name {only}` ends the one that runs")
            }
            many => {
                format!("there is no cluster {name}; name one that runs with --name ({})", many.join(", "))
            }
        },
    });
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn stop(args: DownArgs, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let name = ctx.testbed_name(args.name)?;
    let root = ctx.state_root()?;
    let dir = Home::new(&root).cluster(&name);
    if !skein_testbed::stop(&dir).await? {
        anyhow::ensure!(dir.holder().is_none(), "cluster {name} is still starting; wait until it is ready");
        let running = running(&root)?.join(", ");
        let advice = if running.is_empty() {
            String::new()
        } else {
            format!("; name one that runs with --name ({running})")
        };
        anyhow::bail!("there is no cluster {name}{advice}");
    }
    let option = if name.as_str() == "default" { String::new() } else { format!(" --name {name}") };
    out::note(&format!(
        "cluster {name} is stopped; `skein up{option}` resumes it, and `skein down{option}` deletes it"
    ));
    Ok(ExitCode::SUCCESS)
}

/// The subcommand [`skein_testbed::REMOVE_SUBCOMMAND`]. Only a user namespace gives an ordinary user rights over the
/// files of its subordinate ids.
pub(crate) fn remove_nodes() -> ExitCode {
    skein_machine::user_namespace::enter();
    let directory = std::env::args_os().nth(2).unwrap_or_default();
    match folder_tree::remove(directory.as_ref()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            out::error(&error.into());
            ExitCode::FAILURE
        }
    }
}
