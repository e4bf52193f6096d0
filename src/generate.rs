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
    /// A directory for one page per command, such as /usr/local/share/man/man1; the first page is printed when it is
    /// not given
    directory: Option<PathBuf>,
}

/// Prints the main man page, or writes all pages to a directory.
pub(crate) fn man(args: ManArgs, command: Command) -> anyhow::Result<()> {
    let Some(directory) = args.directory else {
        let mut page = Vec::new();
        clap_mangen::Man::new(command).render(&mut page).context("write the page")?;
        return out::relay(&page, &[]);
    };
    std::fs::create_dir_all(&directory).with_context(|| format!("make {}", directory.display()))?;
    clap_mangen::generate_to(command, &directory)
        .with_context(|| format!("write to {}", directory.display()))?;
    out::note(&format!("the pages are in {}", directory.display()));
    Ok(())
}
