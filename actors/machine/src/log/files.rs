//! Keeps the lines of each Machine in a file, from which a restarted node reads them.
//!
//! A line of the file has the number, the time, the stream and the text, with a space between them.

use std::fmt::Write as _;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use folder_tree::Anchor;
use skein_model::MachineId;

use super::{LogLine, MachineLog};

/// How often new lines are written. A crash of the node loses those since.
pub(crate) const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// A file that would exceed this size starts again with the lines in memory.
const MAX_FILE_BYTES: u64 = 2 << 20;

#[derive(Debug)]
pub(crate) struct LogFiles {
    data_dir: Arc<Anchor>,
    directory: PathBuf,
    /// The Machines that have a file. It is locked while files are written.
    machines: Mutex<Option<Vec<MachineId>>>,
}

fn encode(lines: &[LogLine]) -> String {
    lines.iter().fold(String::new(), |mut text, LogLine { number, at_ms, stream, line }| {
        writeln!(text, "{number} {at_ms} {stream} {line}").expect("invariant: a string takes any text");
        text
    })
}

fn decode(text: &str) -> Option<LogLine> {
    let [number, at_ms, stream, line] =
        text.strip_suffix('\n')?.splitn(4, ' ').collect::<Vec<_>>().try_into().ok()?;
    Some(LogLine {
        number: number.parse().ok()?,
        at_ms: at_ms.parse().ok()?,
        stream: stream.into(),
        line: line.into(),
    })
}

impl LogFiles {
    pub(crate) fn new(data_dir: Arc<Anchor>, directory: PathBuf) -> Self {
        Self { data_dir, directory, machines: Mutex::default() }
    }

    /// Adds the lines of the file to a log that has none yet. Lines that a crash has damaged are left out.
    pub(crate) async fn restore(&self, log: &MachineLog) -> io::Result<()> {
        let bytes = match tokio::fs::read(self.directory.join(log.machine.to_string())).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            bytes => bytes?,
        };
        let text = String::from_utf8_lossy(&bytes);
        log.with(|lines| text.split_inclusive('\n').filter_map(decode).for_each(|line| lines.push(line)));
        Ok(())
    }

    /// Writes the new lines of the logs, and removes the files of all other Machines. Blocks.
    pub(crate) fn save(&self, logs: &[Arc<MachineLog>]) -> io::Result<()> {
        let mut known = self.machines.lock().unwrap_or_else(PoisonError::into_inner);
        let machines: Vec<MachineId> = logs.iter().map(|log| log.machine).collect();
        self.data_dir.check()?;
        if known.as_ref() != Some(&machines) {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
            for entry in self.data_dir.read_dir(&self.directory)? {
                let entry = entry?;
                let machine = entry.file_name().to_str().and_then(|name| name.parse().ok());
                if machine.is_none_or(|machine| !machines.contains(&machine)) {
                    fs::remove_file(entry.path())?;
                }
            }
            *known = Some(machines);
        }
        logs.iter().try_for_each(|log| self.save_log(log, &self.directory.join(log.machine.to_string())))
    }

    /// Whether [`Self::save`] has nothing to do. It does not block.
    pub(crate) fn is_saved(&self, logs: &[Arc<MachineLog>]) -> bool {
        let machines = logs.iter().map(|log| &log.machine);
        let is_known = |known: &Vec<MachineId>| known.iter().eq(machines);
        self.machines.try_lock().is_ok_and(|known| known.as_ref().is_some_and(is_known))
            && !logs.iter().any(|log| has_unsaved_lines(log))
    }

    fn save_log(&self, log: &MachineLog, path: &Path) -> io::Result<()> {
        let saved = log.saved.load(Ordering::Relaxed);
        if !has_unsaved_lines(log) {
            return Ok(());
        }
        folder_tree::Disk::at(&self.directory)?.check_room(0)?;
        // After a failure, and after a start, the end of the file is unknown.
        log.saved.store(0, Ordering::Relaxed);
        let mut lines = log.lines_after(saved);
        let text = encode(&lines);
        let mut file = File::options().create(true).append(true).open(path)?;
        if saved > 0 && file.metadata()?.len() + text.len() as u64 <= MAX_FILE_BYTES {
            file.write_all(text.as_bytes())?;
        } else {
            lines = log.lines_after(0);
            fs::write(path.with_extension("new"), encode(&lines))?;
            fs::rename(path.with_extension("new"), path)?;
        }
        log.saved.store(lines.last().map_or(0, |line| line.number), Ordering::Relaxed);
        Ok(())
    }
}

fn has_unsaved_lines(log: &MachineLog) -> bool {
    let saved = log.saved.load(Ordering::Relaxed);
    log.with(|lines| lines.all.back().is_some_and(|line| line.number != saved))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::KEPT_LINES;
    use crate::protocol::Output;

    fn log() -> Arc<MachineLog> {
        Arc::new(MachineLog::new("shop".parse().unwrap(), MachineId::from_bits(1), "iad".parse().unwrap()))
    }

    #[tokio::test]
    async fn restarted_node_has_the_newest_lines_and_the_file_stays_within_its_limit() {
        let directory = tempfile::tempdir().unwrap();
        let files = LogFiles::new(Anchor::new(directory.path()).into(), directory.path().to_owned());
        let before = log();
        let path = directory.path().join(before.machine.to_string());
        for round in 0..20 {
            let text = format!("{round} é\r {}\n\n", "x".repeat(900)).repeat(200);
            before.writer().write(Output::Stderr, text.as_bytes());
            files.save(std::slice::from_ref(&before)).unwrap();
            assert!(fs::metadata(&path).unwrap().len() <= MAX_FILE_BYTES);
        }
        File::options().append(true).open(&path).unwrap().write_all(b"9 9 stdout cut o").unwrap();

        let after = log();
        files.restore(&after).await.unwrap();

        assert_eq!(after.lines_after(0).len(), KEPT_LINES);
        assert!(after.lines_after(0) == before.lines_after(0));
        files.save(&[]).unwrap();
        assert!(!path.exists(), "the Machine is gone");
    }
}
