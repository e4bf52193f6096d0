//! The files that get the smallest failing scenarios of a search.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use skein_chaos::explore::{Bounds, Schedule, without_own_faults};

use crate::chaos::run::find::Found;

pub(super) struct FailingFiles {
    /// The scenario without its faults.
    original: toml::Table,
    pub(super) bounds: Bounds,
    /// The file of the first failure. Those of later ones get its name with a number.
    pub(super) first: PathBuf,
    /// The file of each failure that was saved.
    pub(super) written: Vec<PathBuf>,
}

impl FailingFiles {
    pub(super) fn new(found: &Found, output: Option<PathBuf>) -> anyhow::Result<Self> {
        let input = PathBuf::from(&found.argument);
        let first =
            output.unwrap_or_else(|| unused(&input.with_file_name(format!("{}-failing.toml", found.name))));
        let directory = std::path::absolute(&first)?.with_file_name("");
        ensure!(
            directory.is_dir() && !first.is_dir(),
            "--output {}: name a file in a directory that exists",
            first.display()
        );
        let is_input =
            first.canonicalize().is_ok_and(|first| input.canonicalize().is_ok_and(|input| input == first));
        ensure!(!is_input, "--output would replace the scenario; name another file");

        let table = found.text.parse().context("read the scenario")?;
        let mut original = without_own_faults(table, &found.scenario);
        if let Some(base) = &found.directory
            && directory != std::path::absolute(&input)?.with_file_name("")
        {
            original.insert("directory".into(), base.display().to_string().into());
        }
        Ok(Self { original, bounds: Bounds::of(&found.scenario), first, written: Vec::new() })
    }

    /// Each run has the very text that its file would have.
    pub(super) fn text(&self, schedule: &Schedule) -> String {
        schedule.scenario_text(&self.original, self.bounds)
    }

    /// Writes the file of the failure with this index. Failures are first saved in their order.
    pub(super) fn save(&mut self, failure: usize, schedule: &Schedule) -> anyhow::Result<()> {
        let path = match self.written.get(failure) {
            Some(path) => path.clone(),
            None if failure == 0 => self.first.clone(),
            None => unused(&self.first),
        };
        std::fs::write(&path, self.text(schedule)).with_context(|| format!("write {}", path.display()))?;
        if failure == self.written.len() {
            self.written.push(path);
        }
        Ok(())
    }
}

/// `path`, or else the first of `NAME-2.toml`, `NAME-3.toml` and so on that does not exist.
fn unused(path: &Path) -> PathBuf {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let mut unused = path.to_owned();
    for number in 2.. {
        if !unused.exists() {
            break;
        }
        unused = path.with_file_name(format!("{stem}-{number}.toml"));
    }
    unused
}
