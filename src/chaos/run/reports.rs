//! The files of `--report`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use skein_chaos::{NotRun, RunRecord, report};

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
    for path in paths {
        let is_xml = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("xml"));
        let text = if is_xml { report::junit(runs, not_run) } else { report::html(runs, not_run) };
        std::fs::write(path, text).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}
