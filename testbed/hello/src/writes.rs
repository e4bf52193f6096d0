//! Remembers the ids of requests that changed something. `skein chaos run` compares them with the responses that
//! clients received.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

/// The maximum number of ids that are kept. Later writes fail.
const MAX_IDS: usize = 200_000;

/// The ids of requests that were executed here, in order.
#[derive(Debug, Default)]
pub(super) struct Writes(Mutex<WriteLog>);

#[derive(Debug, Default)]
struct WriteLog {
    ids: Vec<String>,
    /// With a file, the ids survive the process.
    file: Option<File>,
}

impl Writes {
    /// Reads the ids of earlier processes from a file, and adds later ones there.
    pub(super) fn in_file(path: &Path) -> io::Result<Self> {
        let earlier = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(error),
        };
        // The last line is incomplete if the process was killed while it wrote. It is removed, so that the next id gets
        // a line of its own.
        let complete = earlier.rfind('\n').map_or("", |end| &earlier[..=end]);
        let ids = complete.lines().map(str::to_owned).collect();
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        file.set_len(complete.len() as u64)?;
        Ok(Self(Mutex::new(WriteLog { ids, file: Some(file) })))
    }

    /// Adds a request. Returns when it is in the file.
    ///
    /// # Errors
    /// When [`MAX_IDS`] are kept already, or the file can't be written. The id is not added then.
    pub(super) fn add(&self, id: &str) -> io::Result<()> {
        let mut log = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if log.ids.len() >= MAX_IDS {
            let problem = format!("this Machine has stored {MAX_IDS} writes, the maximum; create a new one");
            return Err(io::Error::other(problem));
        }
        if let Some(file) = &mut log.file {
            // One call, so that a killed process leaves at most one incomplete line.
            append(file, |file| file.write_all(format!("{id}\n").as_bytes()))?;
        }
        log.ids.push(id.to_owned());
        Ok(())
    }

    pub(super) fn ids(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).ids.clone()
    }
}

/// Runs `write`, which appends to the file. After an error, such as a full disk, removes the part that was written, so
/// that the next id gets a line of its own.
fn append(file: &mut File, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let length = file.metadata()?.len();
    if let Err(error) = write(file) {
        file.set_len(length)?;
        return Err(error);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_in_a_file_survive_the_process() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("writes");
        let writes = Writes::in_file(&path).unwrap();
        writes.add("a").unwrap();
        writes.add("b").unwrap();
        drop(writes);
        // A process that was killed while it wrote.
        let mut file = OpenOptions::new().append(true).open(&path).unwrap();
        file.write_all(b"inco").unwrap();
        let writes = Writes::in_file(&path).unwrap();
        assert_eq!(writes.ids(), ["a", "b"]);
        writes.add("c").unwrap();
        assert_eq!(Writes::in_file(&path).unwrap().ids(), ["a", "b", "c"]);
    }

    #[test]
    fn incomplete_line_is_removed_after_a_failed_write() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("writes");
        let writes = Writes::in_file(&path).unwrap();
        writes.add("a").unwrap();
        let mut file = OpenOptions::new().append(true).open(&path).unwrap();
        let failed = append(&mut file, |file| {
            file.write_all(b"inco")?;
            Err(io::ErrorKind::StorageFull.into())
        });
        assert_eq!(failed.unwrap_err().kind(), io::ErrorKind::StorageFull);
        writes.add("b").unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "a\nb\n");
    }

    #[test]
    fn write_beyond_the_maximum_fails() {
        let ids = vec![String::new(); MAX_IDS - 1];
        let writes = Writes(Mutex::new(WriteLog { ids, file: None }));
        writes.add("last").unwrap();
        assert!(writes.add("next").is_err());
        assert_eq!(writes.ids().len(), MAX_IDS);
    }
}
