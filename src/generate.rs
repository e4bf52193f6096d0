//! Generates shell completions and man pages from the definition of the command line.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Command};
use clap_complete::Shell;

use super::out;

/// The arguments of `skein completions`.
#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// The shell; its manual names the directory for completions
    shell: Shell,
}

pub(crate) fn completions(args: &CompletionsArgs, mut command: Command) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "skein", &mut script);
    out::relay(&script, &[])
}

/// The arguments of `skein man`.
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// A directory for one page per command, such as /usr/local/share/man/man1; the first page is printed when it is not given
    folder: Option<PathBuf>,
}

/// Prints the main man page, or writes all pages to a directory.
pub(crate) fn man(args: ManArgs, command: Command) -> anyhow::Result<()> {
    let Some(folder) = args.folder else {
        let mut page = Vec::new();
        clap_mangen::Man::new(command).render(&mut page).context("write the page")?;
        return out::relay(&page, &[]);
    };
    std::fs::create_dir_all(&folder).with_context(|| format!("make {}", folder.display()))?;
    clap_mangen::generate_to(command, &folder).with_context(|| format!("write to {}", folder.display()))?;
    out::note(&format!("the pages are in {}", folder.display()));
    Ok(())
}
