//! The files of `--report`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use skein_chaos::explore::Summary;
use skein_chaos::{NotRun, RunRecord, report};

enum Format {
    Html,
    Junit,
    Markdown,
}

impl Format {
    fn of(path: &Path) -> Self {
        let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
        match extension.to_str() {
            Some("xml") => Self::Junit,
            Some("md" | "markdown") => Self::Markdown,
            Some(_) | None => Self::Html,
        }
    }
}

/// Checks that the reports can be written, before anything starts.
pub(super) fn check(paths: &[PathBuf]) -> anyhow::Result<()> {
    for path in paths {
        let directory =
            path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
        if !directory.is_dir() {
            bail!("--report {}: there is no directory {}", path.display(), directory.display());
        }
        if path.is_dir() {
            bail!("--report {}: this is a directory; name a file in it", path.display());
        }
    }
    Ok(())
}

pub(super) fn write(paths: &[PathBuf], runs: &[RunRecord], not_run: &[NotRun]) -> anyhow::Result<()> {
    write_each(paths, |format| match format {
        Format::Html => report::html(runs, not_run),
        Format::Junit => report::junit(runs, not_run),
        Format::Markdown => report::markdown(runs, not_run),
    })
}

pub(super) fn write_search(paths: &[PathBuf], summary: &Summary) -> anyhow::Result<()> {
    write_each(paths, |format| match format {
        Format::Html => report::search_html(summary),
        Format::Junit => report::search_junit(summary),
        Format::Markdown => report::search_markdown(summary),
    })
}

fn write_each(paths: &[PathBuf], text: impl Fn(Format) -> String) -> anyhow::Result<()> {
    for path in paths {
        std::fs::write(path, text(Format::of(path))).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}
