//! The output of Machines. The newest lines stay in memory and in a file; the node's log gets all lines up to a limit per
//! second.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;

use serde::{Deserialize, Serialize};
use skein_clock as clock;
use skein_model::{AppName, MachineId, RegionCode, attr};

use self::exit_reason::StderrTail;
use crate::protocol::Output;

mod exit_reason;
pub(crate) mod files;

/// Lines kept in memory per Machine.
pub const KEPT_LINES: usize = 1_000;
/// Bytes kept in memory per Machine.
pub const KEPT_BYTES: usize = 1 << 20;
/// The collectors get so many times the lines and bytes that the node's log takes in a second.
const EXPORT_FACTOR: usize = 20;
/// The longest line, in bytes. Longer ones are cut into several.
pub(crate) const MAX_LINE: usize = 8 << 10;

/// A line that a Machine wrote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    /// Grows with each line that a Machine of this node writes, also after a restart of the node.
    pub number: u64,
    /// Milliseconds since 1970, when the node read it.
    pub at_ms: u64,
    /// `stdout` or `stderr`.
    pub stream: String,
    /// The line without its end. Bytes that are not UTF-8 are replaced.
    pub line: String,
}

#[derive(Debug)]
pub(crate) struct MachineLog {
    app: AppName,
    pub(crate) machine: MachineId,
    region: RegionCode,
    lines: Mutex<Lines>,
    /// The number of the last line in the file.
    saved: AtomicU64,
}

#[derive(Debug, Default)]
struct Lines {
    all: VecDeque<LogLine>,
    bytes: usize,
    limit: LogLimit,
}

/// Limits how much a Machine writes to the node's log, which would otherwise fill the disk.
#[derive(Debug, Default)]
struct LogLimit {
    second: u64,
    lines: usize,
    bytes: usize,
    has_warned: bool,
}

/// The effect of a line on the node's log.
#[derive(Debug, PartialEq, Eq)]
enum LogAction {
    Write,
    /// The line is the first above the limit in this second. The log gets a warning instead.
    Warn,
    /// Only the collectors get the line.
    Skip,
    /// The line is above their limit too.
    Drop,
}

impl LogLimit {
    /// Counts a line. Each second has room for as much as is kept in memory.
    fn count(&mut self, at_ms: u64, bytes: usize) -> LogAction {
        let second = at_ms / 1_000;
        if second != self.second {
            *self = Self { second, ..Self::default() };
        }
        let is_below = |factor| self.lines < KEPT_LINES * factor && self.bytes < KEPT_BYTES * factor;
        if !is_below(EXPORT_FACTOR) {
            return LogAction::Drop;
        }
        let is_logged = is_below(1);
        self.lines += 1;
        self.bytes += bytes;
        if is_logged {
            return LogAction::Write;
        }
        if std::mem::replace(&mut self.has_warned, true) { LogAction::Skip } else { LogAction::Warn }
    }
}

impl Lines {
    fn push(&mut self, line: LogLine) {
        self.bytes += line.line.len();
        self.all.push_back(line);
        while self.all.len() > KEPT_LINES || self.bytes > KEPT_BYTES {
            let Some(oldest) = self.all.pop_front() else { break };
            self.bytes -= oldest.line.len();
        }
    }
}

impl MachineLog {
    pub(crate) fn new(app: AppName, machine: MachineId, region: RegionCode) -> Self {
        Self { app, machine, region, lines: Mutex::default(), saved: AtomicU64::new(0) }
    }

    /// The lines in memory after the one with that number, oldest first.
    pub(crate) fn lines_after(&self, number: u64) -> Vec<LogLine> {
        self.with(|lines| lines.all.iter().filter(|line| line.number > number).cloned().collect())
    }

    /// Returns the writer for the output of one run.
    pub(crate) fn writer(&self) -> Writer<'_> {
        Writer { log: self, partial: Default::default(), stderr: StderrTail::default() }
    }

    fn add_line(&self, output: Output, bytes: &[u8]) {
        let line = String::from_utf8_lossy(bytes.strip_suffix(b"\r").unwrap_or(bytes)).into_owned();
        let stream = match output {
            Output::Stdout => "stdout",
            Output::Stderr => "stderr",
        };
        let at_ms = clock::unix_ms();
        let Self { app, machine, region, .. } = self;
        let action = self.with(|lines| lines.limit.count(at_ms, line.len()));
        match action {
            LogAction::Write => tracing::info!(target: "machine", %app, %machine, %region, stream, "{line}"),
            LogAction::Warn | LogAction::Skip => {
                tracing::info!(target: attr::UNLOGGED_LINE_TARGET, %app, %machine, %region, stream, "{line}");
            }
            LogAction::Drop => tracing::info!(target: attr::DROPPED_LINE_TARGET, %app),
        }
        if action == LogAction::Warn {
            tracing::warn!(
                %app, %machine,
                "a Machine writes more than {KEPT_LINES} lines or {KEPT_BYTES} bytes in a second: this log leaves out the rest"
            );
        }
        self.with(|lines| {
            let number = skein_events::next_number();
            lines.push(LogLine { number, at_ms, stream: stream.to_owned(), line });
        });
    }

    fn with<T>(&self, work: impl FnOnce(&mut Lines) -> T) -> T {
        work(&mut self.lines.lock().unwrap_or_else(std::sync::PoisonError::into_inner))
    }
}

/// The bytes without the start of a UTF-8 character that a limit has cut.
pub(crate) fn whole_letters(bytes: &[u8]) -> &[u8] {
    let rest = bytes.utf8_chunks().last().map_or(&[][..], |chunk| chunk.invalid());
    let is_cut = str::from_utf8(rest).is_err_and(|error| error.error_len().is_none());
    &bytes[..bytes.len() - if is_cut { rest.len() } else { 0 }]
}

/// Splits the output of a process into lines.
pub(crate) struct Writer<'a> {
    log: &'a MachineLog,
    partial: [Vec<u8>; 2],
    stderr: StderrTail,
}

impl Writer<'_> {
    pub(crate) fn write(&mut self, output: Output, mut bytes: &[u8]) {
        let partial = &mut self.partial[output as usize];
        while !bytes.is_empty() {
            let room = MAX_LINE - partial.len();
            let piece = &bytes[..bytes.len().min(room)];
            match piece.iter().position(|byte| *byte == b'\n') {
                Some(end) => {
                    partial.extend_from_slice(&piece[..end]);
                    bytes = &bytes[end + 1..];
                    self.log.add_line(output, partial);
                    self.stderr.push(output, partial);
                    partial.clear();
                }
                None => {
                    partial.extend_from_slice(piece);
                    bytes = &bytes[piece.len()..];
                    if partial.len() == MAX_LINE {
                        let line = whole_letters(partial);
                        self.log.add_line(output, line);
                        self.stderr.push(output, line);
                        partial.drain(..line.len());
                    }
                }
            }
        }
    }

    /// Ends the output of a process and returns the reason for its end, from its standard error. May be
    /// empty.
    pub(crate) fn end(mut self) -> String {
        self.flush();
        self.stderr.reason()
    }

    /// Writes the unfinished lines.
    fn flush(&mut self) {
        for output in [Output::Stdout, Output::Stderr] {
            let unfinished = std::mem::take(&mut self.partial[output as usize]);
            if !unfinished.is_empty() {
                self.log.add_line(output, &unfinished);
                self.stderr.push(output, &unfinished);
            }
        }
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        self.flush();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn log() -> MachineLog {
        MachineLog::new("a".parse().unwrap(), MachineId::from_bits(1), "iad".parse().unwrap())
    }

    fn texts(log: &MachineLog) -> Vec<String> {
        log.lines_after(0).into_iter().map(|line| line.line).collect()
    }

    #[test]
    fn long_line_is_split_between_letters() {
        for before in MAX_LINE - 4..MAX_LINE {
            let log = log();
            let line = "a".repeat(before) + "😀é😀";
            log.writer().write(Output::Stdout, line.as_bytes());
            assert_eq!((texts(&log).len(), texts(&log).concat()), (2, line));
        }
    }

    #[test]
    fn long_lines_are_split_and_the_oldest_lines_are_dropped() {
        let log = log();
        log.writer().write(Output::Stdout, &vec![b'x'; MAX_LINE * 2 + 1]);
        assert_eq!(texts(&log).iter().map(String::len).collect::<Vec<_>>(), [MAX_LINE, MAX_LINE, 1]);
        let mut writer = log.writer();
        for number in 0..KEPT_LINES {
            writer.write(Output::Stderr, format!("{number}\n").as_bytes());
        }
        let lines = log.lines_after(0);
        assert_eq!(lines.len(), KEPT_LINES);
        assert_eq!(log.lines_after(lines[KEPT_LINES - 3].number), lines[KEPT_LINES - 2..]);
        assert_eq!((lines[0].line.as_str(), lines[0].stream.as_str()), ("0", "stderr"));
        writer.write(Output::Stdout, &vec![b'x'; KEPT_BYTES * 2]);
        let kept: usize = texts(&log).iter().map(String::len).sum();
        assert!((KEPT_BYTES - MAX_LINE..=KEPT_BYTES).contains(&kept), "{kept}");
    }

    #[test]
    fn lines_above_the_limit_are_not_written_to_the_nodes_log() {
        let mut limit = LogLimit::default();
        let actions: Vec<LogAction> = (0..KEPT_LINES + 3).map(|_| limit.count(5_000, 10)).collect();
        assert!(actions[..KEPT_LINES].iter().all(|action| *action == LogAction::Write));
        assert_eq!(actions[KEPT_LINES..], [LogAction::Warn, LogAction::Skip, LogAction::Skip]);
        assert_eq!(limit.count(6_000, KEPT_BYTES), LogAction::Write, "a new second");
        assert_eq!(limit.count(6_999, 1), LogAction::Warn);
        assert_eq!((0..30_000).filter(|_| limit.count(7_000, 1) == LogAction::Drop).count(), 10_000);
    }

    proptest! {
        #[test]
        fn lines_do_not_depend_on_how_output_is_split(
            lines in proptest::collection::vec("[a-z]{0,9}", 1..8), cut in 1usize..7,
        ) {
            let log = log();
            let text = lines.iter().map(|line| format!("{line}\n")).collect::<String>();
            let mut writer = log.writer();
            for piece in text.as_bytes().chunks(cut) { writer.write(Output::Stdout, piece); }
            prop_assert_eq!(texts(&log), lines);
        }
    }
}
