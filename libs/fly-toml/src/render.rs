//! Prints diagnostics with the lines that they are about, as a compiler does.

use annotate_snippets::{AnnotationKind, Group, Level, Renderer, Snippet};

use crate::diagnostic::{Diagnostic, Severity};

/// The maximum number of characters of a line that are shown.
const MAX_LINE_CHARS: usize = 100;
/// The maximum number of characters that are shown before the position.
const MAX_CHARS_BEFORE: usize = 60;

/// All diagnostics of a file as text for a terminal. The last line counts them. The text is empty when there are none.
///
/// `file` is the name to show. `text` is the text that was loaded, or a lossy copy of it when it is not
/// UTF-8.
///
/// ```text
/// fly.toml:2:18: error: kill_timeout: expected a duration such as "15s" or "1m30s", …
///   |
/// 2 |   kill_timeout = "1 minute"
///   |                  ^^^^^^^^^^
/// fly.toml: 1 error
/// ```
pub fn render(file: &str, text: &str, diagnostics: &[Diagnostic]) -> String {
    let mut output = String::new();
    // Diagnostics are in the order of the text, so one pass over the lines finds the line of each.
    let mut lines = text.lines().enumerate().peekable();
    for diagnostic in diagnostics {
        while lines.peek().is_some_and(|(index, _)| index + 1 < diagnostic.line) {
            lines.next();
        }
        let line = lines.peek().filter(|(index, _)| index + 1 == diagnostic.line);
        output.push_str(&render_with_line(diagnostic, file, text, line.map(|(_, line)| *line)));
        output.push('\n');
    }
    let counts = [
        (Severity::Error, "error", "errors"),
        (Severity::Warning, "warning", "warnings"),
        (Severity::Note, "note", "notes"),
    ];
    let totals: Vec<String> = counts
        .into_iter()
        .filter_map(|(severity, one, many)| {
            let count = diagnostics.iter().filter(|d| d.severity == severity).count();
            (count > 0).then(|| format!("{count} {}", if count == 1 { one } else { many }))
        })
        .collect();
    if !totals.is_empty() {
        output.push_str(&format!("{file}: {}\n", totals.join(", ")));
    }
    output
}

impl Diagnostic {
    /// The diagnostic as text for a terminal: the position and message, then the line of `text` with the
    /// position marked. `file` and `text` are those of [`render`].
    pub fn render(&self, file: &str, text: &str) -> String {
        render_with_line(self, file, text, text.lines().nth(self.line - 1))
    }
}

fn render_with_line(diagnostic: &Diagnostic, file: &str, text: &str, line: Option<&str>) -> String {
    let message = format!("{file}:{diagnostic}");
    let Some(line) = line else { return message };
    // A line can have a million characters, and the renderer would measure all of them.
    let first = diagnostic.column.saturating_sub(MAX_CHARS_BEFORE);
    let mut excerpt = String::from(if first > 0 { "…" } else { "" });
    let mut rest = line.chars().skip(first).map(printable);
    excerpt.extend(rest.by_ref().take(diagnostic.column - 1 - first));
    let start = excerpt.len();
    let mut rest = rest.take(MAX_LINE_CHARS + first + 1 - diagnostic.column);
    let marked = text.get(diagnostic.span.clone()).and_then(|span| span.lines().next()).unwrap_or_default();
    excerpt.extend(marked.chars().zip(rest.by_ref()).map(|(_, shown)| shown));
    let marks = AnnotationKind::Primary.span(start..excerpt.len());
    excerpt.extend(rest.chain(line.chars().nth(first + MAX_LINE_CHARS).map(|_| '…')));
    let snippet = Snippet::source(excerpt).line_start(diagnostic.line).annotation(marks);
    // A character is at most two columns wide, so the renderer does not shorten the line again.
    let renderer = Renderer::plain().term_width(3 * MAX_LINE_CHARS);
    format!("{message}\n{}", renderer.render(&[Group::with_level(Level::ERROR).element(snippet)]))
}

/// The character as it is printed. Control characters, invisible characters and changes of the writing direction are
/// replaced: with them a file could forge the output.
fn printable(c: char) -> char {
    match c {
        '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{200b}'..='\u{200f}' | '\u{feff}' => {
            '\u{fffd}'
        }
        _ if c.is_control() => ' ',
        _ => c,
    }
}
