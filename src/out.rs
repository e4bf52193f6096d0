//! The output of the command line: data on stdout, messages for users on stderr. The commands print through this
//! module, except `skein top`, which draws its own screen. It makes all text safe for a terminal, except the output of
//! other programs.

use std::io::{self, BufRead, ErrorKind, IsTerminal, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, Once, OnceLock, PoisonError};

use anyhow::Context as _;
use serde::Serialize;
use skein_telemetry::journal;

use super::printable::{Colours, escape_json, printable, single_line};

/// Writes a line of data, unless output is [`MuteGuard`]. A closed pipe (`| head`) is not an error.
pub(crate) fn data(line: &str) -> anyhow::Result<()> {
    write_data(&printable(line, Colours::Keep))
}

fn write_data(line: &str) -> anyhow::Result<()> {
    if is_muted() {
        return Ok(());
    }
    ignore_closed_pipe(writeln!(io::stdout().lock(), "{line}"))
}

/// Writes one of several lines of data. Returns `false` once the reader has closed the pipe.
pub(crate) fn data_of_many(line: &str) -> anyhow::Result<bool> {
    write_of_many(&printable(line, Colours::Keep))
}

/// Writes one of several values, each as a line of JSON. Returns `false` once the reader has closed the pipe.
pub(crate) fn json_of_many(value: &impl Serialize) -> anyhow::Result<bool> {
    write_of_many(&escape_json(&serde_json::to_string(value).context("write JSON")?))
}

fn write_of_many(line: &str) -> anyhow::Result<bool> {
    match writeln!(io::stdout().lock(), "{line}") {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        result => result.map(|()| true).context("write to stdout"),
    }
}

pub(crate) fn json(value: &(impl Serialize + ?Sized)) -> anyhow::Result<()> {
    write_data(&escape_json(&serde_json::to_string_pretty(value).context("write JSON")?))
}

/// Writes the output of another program unchanged.
pub(crate) fn relay(stdout: &[u8], stderr: &[u8]) -> anyhow::Result<()> {
    // The error is ignored, because stderr may be closed.
    io::stderr().lock().write_all(stderr).unwrap_or_default();
    let mut out = io::stdout().lock();
    ignore_closed_pipe(out.write_all(stdout).and_then(|()| out.flush()))
}

/// A further receiver of the messages that [`note`] writes.
static NOTE_LISTENER: OnceLock<Listener> = OnceLock::new();

type Listener = Box<dyn Fn(&str) + Send + Sync>;

/// Sets a function that also receives each message for users. Only the first call has an effect.
pub(crate) fn set_note_listener(listener: impl Fn(&str) + Send + Sync + 'static) {
    // An error means that a listener is already set.
    let _already_set = NOTE_LISTENER.set(Box::new(listener));
}

/// Whether the user reads messages through a listener, and not on stderr.
pub(crate) fn has_note_listener() -> bool {
    NOTE_LISTENER.get().is_some()
}

/// The number of [`MuteGuard`] guards.
static MUTED: AtomicUsize = AtomicUsize::new(0);

/// Hides the output of [`data`], [`json`] and [`note`] until it is dropped. Used by commands that run other commands.
#[derive(Debug)]
pub(crate) struct MuteGuard(());

/// Hides output until the returned value is dropped.
pub(crate) fn mute() -> MuteGuard {
    MUTED.fetch_add(1, Ordering::Relaxed);
    MuteGuard(())
}

impl Drop for MuteGuard {
    fn drop(&mut self) {
        MUTED.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(crate) fn is_muted() -> bool {
    MUTED.load(Ordering::Relaxed) > 0
}

/// Writes a message for users, unless output is [`MuteGuard`]. Errors are ignored, because stderr may be closed.
pub(crate) fn note(message: &str) {
    if !is_muted() {
        announce(message);
    }
}

/// Writes a message for users, also while other output is [`MuteGuard`].
pub(crate) fn announce(message: &str) {
    if let Some(listener) = NOTE_LISTENER.get() {
        listener(message);
    }
    writeln!(io::stderr().lock(), "{}", printable(message, Colours::Keep)).unwrap_or_default();
}

/// The servers that the command applies to, until they were announced.
static TARGET: Mutex<Option<String>> = Mutex::new(None);

/// Sets what [`announce_target`] writes. Only the first call has an effect.
pub(crate) fn set_target(target: String) {
    static FIRST: Once = Once::new();
    FIRST.call_once(|| *TARGET.lock().unwrap_or_else(PoisonError::into_inner) = Some(target));
}

/// Tells the user once that the command is about to change something on servers, and on which.
pub(crate) fn announce_target() {
    let target = TARGET.lock().unwrap_or_else(PoisonError::into_inner).take();
    target.iter().for_each(|target| announce(&format!("target: {target}")));
}

/// Writes an error with its causes, one line each.
pub(crate) fn error(error: &anyhow::Error) {
    let text = format!("error: {}", error_with_causes(error));
    announce(&if journal::is_connected() {
        journal::with_priority(tracing::Level::ERROR, &text)
    } else {
        text
    });
}

/// The option `--yes` of commands that can interrupt running apps or delete data.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct Confirmed {
    /// Skips the confirmation prompt
    #[arg(short, long, alias = "auto-confirm")]
    yes: bool,
}

impl Confirmed {
    pub(crate) const YES: Self = Self { yes: true };

    pub(crate) fn is_given(self) -> bool {
        self.yes
    }

    /// Asks for confirmation at a terminal. Scripts continue without a question.
    ///
    /// # Errors
    /// When the user's answer can't be read.
    pub(crate) fn confirm(self, consequence: &str) -> anyhow::Result<bool> {
        announce_target();
        let input = io::stdin();
        let output = io::stderr();
        if self.yes || !input.is_terminal() || !output.is_terminal() {
            return Ok(true);
        }
        ask(consequence, &mut input.lock(), &mut output.lock()).context("ask for confirmation")
    }

    /// Offers a further step at a terminal. Scripts, and users who passed `--yes`, go on without it.
    ///
    /// # Errors
    /// When the user's answer can't be read.
    pub(crate) fn offer(self, step: &str) -> anyhow::Result<bool> {
        Ok(!self.yes && io::stdin().is_terminal() && io::stderr().is_terminal() && self.confirm(step)?)
    }

    /// Asks for confirmation of a step that can't be undone. Scripts must pass `--yes`.
    ///
    /// # Errors
    /// When a script does not pass `--yes`, or the user's answer can't be read.
    pub(crate) fn confirm_irreversible(self, consequence: &str) -> anyhow::Result<bool> {
        let can_ask = io::stdin().is_terminal() && io::stderr().is_terminal();
        if !self.yes && !can_ask {
            announce_target();
            anyhow::bail!("{consequence} Repeat the command with --yes to confirm");
        }
        self.confirm(consequence)
    }
}

fn ask(consequence: &str, input: &mut impl BufRead, output: &mut impl Write) -> io::Result<bool> {
    write!(output, "{consequence} Go on? [y/N] ")?;
    output.flush()?;
    let mut answer = String::new();
    input.read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

fn error_with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        // Some errors already include the text of their cause.
        if !text.ends_with(&cause) {
            text = format!("{text}\n  because: {cause}");
        }
    }
    text
}

fn ignore_closed_pipe(result: io::Result<()>) -> anyhow::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        other => other.context("write to stdout"),
    }
}

/// A table with headings. Each column is as wide as its longest cell.
#[derive(Debug, Clone)]
pub(crate) struct Table {
    headings: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table without rows.
    pub(crate) fn new(headings: &[&'static str]) -> Self {
        Self { headings: headings.to_vec(), rows: Vec::new() }
    }

    /// Adds a row. Missing cells are empty. Each cell becomes a single line without colours.
    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = impl Into<String>>) {
        self.rows.push(cells.into_iter().map(|cell| single_line(&cell.into())).collect());
    }

    /// The formatted lines, headings first.
    pub(crate) fn lines(&self) -> Vec<String> {
        let headings: Vec<String> = self.headings.iter().map(|heading| (*heading).to_owned()).collect();
        let all: Vec<&Vec<String>> = std::iter::once(&headings).chain(&self.rows).collect();
        let cell = |row: &Vec<String>, column: usize| row.get(column).map_or("", String::as_str).to_owned();
        let width = |column| all.iter().map(|row| cell(row, column).chars().count()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..headings.len()).map(width).collect();
        let line = |row: &&Vec<String>| {
            let cells =
                widths.iter().enumerate().map(|(column, &width)| format!("{:width$}", cell(row, column)));
            cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
        };
        all.iter().map(line).collect()
    }

    /// Writes the table to stdout.
    pub(crate) fn print(&self) -> anyhow::Result<()> {
        data(&self.lines().join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_columns_are_aligned_without_trailing_blanks() {
        let mut table = Table::new(&["NODE", "REGION", "STATE"]);
        table.row(["iad-1", "iad", "alive"]);
        table.row(["a-much-longer-name", "lhr"]);
        assert_eq!(
            table.lines(),
            [
                "NODE                REGION  STATE",
                "iad-1               iad     alive",
                "a-much-longer-name  lhr",
            ]
        );
    }

    #[test]
    fn table_cells_cannot_break_the_table() {
        let mut table = Table::new(&["OUTPUT", "STATE"]);
        table.row(["a\nb\u{1b}[31m\u{1b}[2J", "passing"]);
        assert_eq!(table.lines(), ["OUTPUT   STATE", "a b�[2J  passing"]);
    }

    #[test]
    fn column_width_counts_characters_and_not_bytes() {
        let mut table = Table::new(&["CITY", "CODE"]);
        table.row(["São Paulo", "gru"]);
        assert_eq!(table.lines(), ["CITY       CODE", "São Paulo  gru"]);
    }

    #[test]
    fn confirmation_shows_the_consequences_and_needs_a_yes() {
        for (answer, is_confirmed) in
            [("y\n", true), ("YES\n", true), ("n\n", false), ("\n", false), ("", false)]
        {
            let mut output = Vec::new();
            assert_eq!(
                ask("It ends.", &mut answer.as_bytes(), &mut output).unwrap(),
                is_confirmed,
                "{answer:?}"
            );
            assert_eq!(output, b"It ends. Go on? [y/N] ");
        }
    }

    #[test]
    fn error_lists_each_cause_once() {
        let error = anyhow::anyhow!("connection refused").context("call http://127.0.0.1:1/v1/apps");
        assert_eq!(
            error_with_causes(&error),
            "call http://127.0.0.1:1/v1/apps\n  because: connection refused"
        );
        let repeated = anyhow::anyhow!("refused").context("call: refused");
        assert_eq!(error_with_causes(&repeated), "call: refused");
    }
}
