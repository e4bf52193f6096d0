//! Keeps the journal in a file, from which a restarted node reads it. Each line is an entry, as JSON.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use folder_tree::Anchor;
use skein_events::{Entry, Journal};

const NAME: &str = "events.jsonl";
/// How long new events wait for more. A crash of the node loses them.
pub(super) const SAVE_DELAY: Duration = Duration::from_secs(1);
/// The file starts again with the journal once it has doubled, and grown by this much.
const SLACK_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct EventFile {
    directory: PathBuf,
    anchor: Anchor,
    /// `None` after a start and after a failure, when the end of the file is unknown. Locked while the file is written.
    written: Mutex<Option<Written>>,
}

#[derive(Debug, Clone, Copy)]
struct Written {
    last_number: u64,
    /// The bytes that may still be appended.
    room: usize,
}

fn encode(entries: &[Arc<Entry>]) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    for entry in entries {
        serde_json::to_writer(&mut text, entry)?;
        text.push(b'\n');
    }
    Ok(text)
}

impl EventFile {
    /// Lines that a crash has damaged are left out.
    pub(super) fn open(directory: &Path) -> (Self, Journal) {
        let mut journal = Journal::default();
        match fs::read(directory.join(NAME)) {
            Ok(text) => {
                let entries =
                    text.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok());
                entries.for_each(|entry| journal.restore(entry));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, "the events of earlier runs can't be read"),
        }
        (
            Self {
                directory: directory.to_owned(),
                anchor: Anchor::new(directory),
                written: Mutex::default(),
            },
            journal,
        )
    }

    /// `after` returns the entries of the journal above a number. Blocks.
    pub(super) fn save(&self, after: impl Fn(u64) -> Vec<Arc<Entry>>) -> io::Result<()> {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        self.anchor.check()?;
        folder_tree::Disk::at(&self.directory)?.check_room(0)?;
        let path = self.directory.join(NAME);
        if let Some(Written { last_number, room }) = written.take() {
            let new = after(last_number);
            let text = encode(&new)?;
            if let Some(room) = room.checked_sub(text.len()) {
                File::options().append(true).open(&path)?.write_all(&text)?;
                *written =
                    Some(Written { last_number: new.last().map_or(last_number, |entry| entry.number), room });
                return Ok(());
            }
        }
        let all = after(0);
        let text = encode(&all)?;
        let draft = path.with_extension("new");
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&draft)?.write_all(&text)?;
        fs::rename(draft, path)?;
        *written = Some(Written {
            last_number: all.last().map_or(0, |entry| entry.number),
            room: text.len() + SLACK_BYTES,
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use skein_events::EventKind;

    use super::*;

    #[test]
    fn file_stays_bounded_and_survives_a_torn_line() {
        let directory = tempfile::tempdir().unwrap();
        let (file, mut journal) = EventFile::open(directory.path());
        for _ in 0..100 {
            for _ in 0..100 {
                let event = skein_events::event(EventKind::Backup, "x".repeat(400));
                journal.add(Entry { number: skein_events::next_number(), app: None, event });
            }
            file.save(|after| journal.after(after)).unwrap();
        }
        let path = directory.path().join(NAME);
        File::options().append(true).open(&path).unwrap().write_all(b"{\"number\":").unwrap();

        assert!(path.metadata().unwrap().len() < 2 << 20);
        assert!(EventFile::open(directory.path()).1.after(0) == journal.after(0));
    }
}
