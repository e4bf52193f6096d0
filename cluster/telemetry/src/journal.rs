//! Gives log lines their priorities in systemd's journal (`sd-daemon(3)`).

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use crate::log_queue::LogQueue;

/// Whether standard error leads to the journal. A process can inherit the variable and have another output.
pub fn is_connected() -> bool {
    let Some(stream) = std::env::var_os("JOURNAL_STREAM") else { return false };
    std::fs::metadata("/proc/self/fd/2").is_ok_and(|file| stream == *format!("{}:{}", file.dev(), file.ino()))
}

/// Each line gets the mark, so that no part of the text chooses its own.
pub fn with_priority(level: Level, text: &str) -> String {
    let mark = match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    };
    text.split_inclusive('\n').flat_map(|line| [mark, line]).collect()
}

pub(crate) struct Journal(pub(crate) Arc<LogQueue>);

pub(crate) struct Entry<'a>(&'a LogQueue, Level);

impl<'a> MakeWriter<'a> for Journal {
    type Writer = Entry<'a>;

    fn make_writer(&'a self) -> Entry<'a> {
        Entry(&self.0, Level::INFO)
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Entry<'a> {
        Entry(&self.0, *event.level())
    }
}

impl Write for Entry<'_> {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.0.write_all(with_priority(self.1, &String::from_utf8_lossy(text)).as_bytes())?;
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_has_the_priority_of_its_event() {
        assert_eq!(with_priority(Level::WARN, "one\n<0>two\n"), "<4>one\n<4><0>two\n");
    }
}
